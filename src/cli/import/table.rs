//! A table from `metrolith export` as the sources of an import: its rollups, and each day of its raw samples.
//!
//! *Invariants:* the series are those that a query of the table reads, so a copy of any bucket with one table will do.
//!
//! *Not here:* writing the table (`cli::export::table`), reading it (`cli::reader`).

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, anyhow, bail, ensure};
use tokio::runtime::Runtime;

use super::Args;
use super::blocks::BlockUploader;
use super::naming::Naming;
use super::source::{EachSeries, ImportSource, SourceSummary, Tally, id_of};
use crate::cli::bucket::BucketTables;
use crate::cli::export::METADATA_FILE;
use crate::cli::reader::Reader;
use metrolith_catalog::store::catalog::TableSnapshot;
use metrolith_catalog::store::layout::{self, HOURLY, RAW, date_of};
use metrolith_config::yaml::read_text;
use metrolith_env::work::WaitFor;
use metrolith_ingest::import::{MetadataByFamily, NewNames};
use metrolith_model::time::DAY_MS;
use metrolith_model::{Labels, METRIC_NAME, Matcher, TimeRange};
use metrolith_query::Resolution;
use metrolith_query::evaluation::offline::TableSource;
use metrolith_query::lookups::export::scan::WholeSeries;
use metrolith_storage::block::RollupSeries;
use metrolith_transfer::Series;
use metrolith_transfer::tsdb::Subset;

struct Table<'a> {
    name: String,
    id: String,
    snapshot: std::sync::Arc<TableSnapshot>,
    reader: Reader<'a>,
    metadata: MetadataByFamily,
    naming: Naming,
}

struct TablePart<'a> {
    table: Rc<Table<'a>>,
    /// `None` stands for the rollups.
    day: Option<TimeRange>,
}

pub(super) fn is_table(path: &Path) -> bool {
    path.join(layout::TABLES).is_dir()
}

pub(super) fn sources<'a>(
    args: &Args,
    path: &Path,
    runtime: &'a Runtime,
) -> anyhow::Result<Vec<Box<dyn ImportSource + 'a>>> {
    let name = path.display().to_string();
    let tables = BucketTables::new(
        url::Url::from_directory_path(std::path::absolute(path)?).map_err(|()| anyhow!("not a path"))?.as_str(),
    )?;
    let [dir] = &runtime.wait_for(tables.all())?[..] else {
        bail!("it has the tables of several tenants: export one of them with `metrolith export --bucket`");
    };
    let snapshot = runtime.wait_for(tables.latest(dir))?;
    let Some(version) = snapshot.version() else {
        bail!("its table has no log, so the export did not finish: export again")
    };
    ensure!(!snapshot.blocks().is_empty(), "its table is empty: the export has selected no samples");
    let source = TableSource::new(runtime.wait_for(tables.cached_store())?, snapshot.clone(), Resolution::Raw);
    let metadata = read_metadata(&path.join(METADATA_FILE)).context(METADATA_FILE)?;
    let (id, naming) = (format!("{} {version}", snapshot.table_id()), args.naming());
    let spans = snapshot.blocks_in(RAW, TimeRange::all()).map(|block| block.tags.range);
    let days = BTreeSet::from_iter(spans.flat_map(|span| span.start.div_euclid(DAY_MS)..=span.end.div_euclid(DAY_MS)));
    let days = days.into_iter().map(|day| Some(TimeRange::new(day * DAY_MS, (day + 1) * DAY_MS - 1)));
    // Rollups come first: raw samples can join a stored hour, but a rollup cannot join stored samples.
    let rollups = snapshot.blocks().iter().any(|block| block.is_rollup()).then_some(None);
    let table =
        Rc::new(Table { name, id, snapshot, reader: Reader::Table(Box::new(source), runtime), metadata, naming });
    Ok(rollups.into_iter().chain(days).map(|day| Box::new(TablePart { table: Rc::clone(&table), day }) as _).collect())
}

fn read_metadata(file: &Path) -> anyhow::Result<MetadataByFamily> {
    match std::fs::File::open(file) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(MetadataByFamily::default()),
        opened => Ok(serde_json::from_str(&read_text(opened?)?)?),
    }
}

impl Table<'_> {
    /// The labels under which a series is imported, unless it is left out.
    fn rename(&self, labels: &Labels, names: &mut NewNames) -> Option<Labels> {
        let renamed = self.naming.apply(labels)?;
        names.add(labels.metric(), renamed.metric());
        Some(renamed)
    }

    fn for_each_series(
        &self,
        range: TimeRange,
        names: &mut NewNames,
        mut each: impl FnMut(WholeSeries) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.reader.for_each_series(&[], range, &mut |series| {
            self.rename(&series.labels, names).map_or(Ok(()), |labels| each(WholeSeries { labels, ..series }))
        })
    }

    fn for_each_rollup(
        &self,
        names: &mut NewNames,
        mut each: impl FnMut(RollupSeries) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.reader.for_each_rollups(&[Vec::new()], TimeRange::all(), |page| {
            page.lines.into_iter().try_for_each(|line| {
                let series = line.into_series().map_err(|reason| anyhow!("a rollup is invalid: {reason}"))?;
                self.rename(&series.labels, names).map_or(Ok(()), |labels| each(RollupSeries { labels, ..series }))
            })
        })
    }
}

impl TablePart<'_> {
    /// The samples and bytes of its blocks.
    fn size(&self) -> (u64, u64) {
        let (resolution, range) = self.day.map_or((HOURLY, TimeRange::all()), |day| (RAW, day));
        let blocks = self.table.snapshot.blocks_in(resolution, range);
        blocks.fold((0, 0), |(samples, bytes), block| (samples + block.tags.samples, bytes + block.bytes()))
    }
}

impl ImportSource for TablePart<'_> {
    fn name(&self) -> String {
        format!("{} ({})", self.table.name, self.day.map_or("rollups".to_owned(), |day| date_of(day.start)))
    }

    fn id(&self) -> String {
        id_of(&[
            "table",
            &self.table.id,
            &self.day.map(|day| day.start.to_string()).unwrap_or_default(),
            &self.table.naming.id(),
        ])
    }

    fn weight(&self) -> u64 {
        self.size().0
    }

    fn newest_ms(&self) -> i64 {
        self.day.map_or(i64::MAX, |day| day.end)
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let (mut tally, names) = (Tally::default(), &mut NewNames::default());
        match self.day {
            Some(day) => self.table.for_each_series(day, names, |WholeSeries { labels, samples, .. }| {
                if let Some((first, last)) = samples.timestamps.first().zip(samples.timestamps.last()) {
                    tally.add(&labels, TimeRange::new(*first, *last), samples.len() as u64);
                }
                Ok(())
            })?,
            None => self.table.for_each_rollup(names, |RollupSeries { labels, hours, .. }| {
                hours.iter().for_each(|hour| tally.add(&labels, hour.span(), hour.samples().into()));
                Ok(())
            })?,
        }
        Ok(tally.into_summary(self.size().1, Vec::new()))
    }

    /// Only `up` is read, which is all that the search for an overlap takes.
    fn peek(&self, subset: &Subset<'_>, range: TimeRange, each: &mut EachSeries<'_>) -> anyhow::Result<()> {
        let Some(range) = self.day.and_then(|day| day.intersection(range)) else { return Ok(()) };
        let mut flow = ControlFlow::Continue(());
        self.table.reader.for_each_series(&[Matcher::equal(METRIC_NAME, "up")], range, &mut |series| {
            let is_taken = |labels: &Labels| flow.is_continue() && subset.takes.is_none_or(|takes| takes(labels));
            if let Some(labels) = self.table.naming.apply(&series.labels).filter(is_taken) {
                flow = each(Series { labels, samples: series.samples });
            }
            Ok(())
        })
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        let (mut names, mut samples, all) = (NewNames::default(), 0, self.weight().max(1));
        let mut count = |more: usize| {
            samples += more;
            report(samples as f64 / all as f64);
        };
        let Some(day) = self.day else {
            self.table.for_each_rollup(&mut names, |series| {
                count(series.tails.len());
                uploader.push_rollup(&series)
            })?;
            uploader.end_rollups()?;
            return uploader.add_metadata(&self.table.metadata.renamed(&names));
        };
        for start in (day.start..=day.end).step_by(uploader.period_ms as usize) {
            self.table.for_each_series(uploader.period_of(start), &mut names, |series| {
                count(series.samples.len());
                uploader.push_unsorted(series)
            })?;
            uploader.end_unsorted()?;
        }
        uploader.add_metadata(&self.table.metadata.renamed(&names))
    }
}
