//! One pass of a rename over a period: compares the old series with the new ones, and may copy what these lack.
//!
//! *Invariants:* only one batch of old series is in memory at a time. A pass writes all its copies to one import, and
//! either commits that import or ends it empty.
//!
//! *Not here:* the order of the passes (`rename`), judging a series (`successor`).

use std::collections::HashMap;

use anyhow::{anyhow, bail};
use reqwest::Method;

use super::Renaming;
use super::successor::{MARGIN_MS, compare};
use crate::cli::import::blocks::{BlockUploader, ImportCounts};
use crate::cli::import::retention::Retention;
use metrolith_ingest::import::NewNames;
use metrolith_model::labels::Quoted;
use metrolith_model::matcher::all_match;
use metrolith_model::regexp::MAX_PATTERN_BYTES;
use metrolith_model::{Columns, Exemplar, Labels, Matcher, TimeRange};
use metrolith_query::lookups::export::scan::WholeSeries;
use metrolith_storage::block::RollupSeries;
use metrolith_storage::block::rollup_line::with_hours;

/// One request reads the new series of a batch.
const BATCH_SERIES: usize = 2048;
const BATCH_BYTES: usize = 32 << 20;

/// What passes have found of the old series.
#[derive(Default)]
pub(super) struct Findings {
    pub samples: u64,
    /// Samples and exemplars that the new series lack.
    pub missing: u64,
    pub superseded: u64,
    /// Samples and hours that the retention of the old series keeps, and that of the new ones does not.
    pub refused: u64,
    /// The hours of which only rollups are left.
    pub hours: u64,
    pub names: NewNames,
}

pub(super) struct Pass<'a> {
    renaming: &'a Renaming<'a>,
    copies: bool,
    /// Begins with the first copy, so that a finished period costs no commit.
    uploader: Option<BlockUploader<'a>>,
    found: &'a mut Findings,
}

impl Renaming<'_> {
    /// Runs `work`, and commits what it has copied.
    pub(super) fn pass(
        &self,
        copies: bool,
        found: &mut Findings,
        work: impl FnOnce(&mut Pass<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<ImportCounts> {
        let mut pass = Pass { renaming: self, copies, uploader: None, found };
        match (work(&mut pass), pass.uploader) {
            (Ok(()), Some(uploader)) => uploader.commit(),
            (Err(e), Some(_)) => {
                // Deletes wait for an open import.
                if let Err(e) =
                    self.target.send(Method::POST, &format!("admin/imports/{}/commit", self.id), "[]".into())
                {
                    eprintln!("warning: the unfinished copy stays open until you run this again: {e}");
                }
                Err(e)
            }
            (outcome, None) => outcome.map(|()| ImportCounts::default()),
        }
    }

    /// The new labels of a series, unless deleting the selector would lose it or its copy.
    fn labels_for(&self, old: &Labels) -> anyhow::Result<Labels> {
        let (new, mut faults) = (self.naming.apply(old), ImportCounts::default());
        self.naming.rules.iter().for_each(|rules| rules.report(&mut faults));
        if let Some(fault) = faults.problems.first() {
            bail!("{fault}: correct the rules, or rename these series one after the other");
        }
        let new = new.ok_or_else(|| anyhow!("the rules drop {old}: use a selector that leaves it out"))?;
        if !self.stays_in_tenant || !all_match(&self.selector, new.canonical()) {
            return Ok(new);
        }
        let Some((name, _)) = old.iter().chain(new.iter()).find(|(name, _)| old.get(name) != new.get(name)) else {
            bail!("the rules do not change {old}: use a selector that leaves it out");
        };
        let matcher = format!("{name}!={}", Quoted(new.get(name)));
        bail!("the selector also matches the new series {new}, and would delete it: add a matcher such as {matcher}")
    }
}

impl<'a> Pass<'a> {
    fn uploader(&mut self) -> anyhow::Result<&mut BlockUploader<'a>> {
        let Renaming { target, id, .. } = self.renaming;
        Ok(match &mut self.uploader {
            Some(uploader) => uploader,
            none => {
                let registration = target.data(Method::POST, &format!("admin/imports/{id}?again=true"))?;
                let uploader = none.insert(BlockUploader::new(target, id.clone(), registration)?);
                // Such samples belong to hours that the rollups have brought, or that a successor has.
                uploader.finds_doubtful = false;
                uploader
            }
        })
    }

    /// Copies the hours of which only rollups are left. The node tells which of them the new series have.
    pub(super) fn rollups(&mut self, show: &mut dyn FnMut(i64)) -> anyhow::Result<()> {
        let Renaming { old, selector, range, .. } = self.renaming;
        let [_, retention] = self.renaming.retentions()?;
        old.for_each_rollups(std::slice::from_ref(selector), *range, |page| {
            show(page.from_ms);
            for line in page.lines {
                let series = line.into_series().map_err(|reason| anyhow!("a rollup is invalid: {reason}"))?;
                let labels = self.renaming.labels_for(&series.labels)?;
                self.found.names.add(series.labels.metric(), labels.metric());
                let (kept, all) = (retention.times_of(&labels), series.hours.len());
                let series = with_hours(&series, |hour| kept.contains(hour.last_t));
                self.found.hours += series.hours.len() as u64;
                self.found.refused += (all - series.hours.len()) as u64;
                if self.copies && !series.hours.is_empty() {
                    self.uploader()?.push_rollup(&RollupSeries { labels, ..series })?;
                }
            }
            Ok(())
        })?;
        self.uploader.as_mut().map_or(Ok(()), BlockUploader::end_rollups)
    }

    /// `show` gets the number of samples so far.
    pub(super) fn samples(&mut self, period: TimeRange, show: &mut dyn FnMut(u64)) -> anyhow::Result<()> {
        let (retentions, read) =
            (self.renaming.retentions()?, TimeRange::new(period.start - MARGIN_MS, period.end + MARGIN_MS));
        let (mut batch, mut bytes) = (Vec::new(), 0);
        self.renaming.old.for_each_series(&self.renaming.selector, read, &mut |series| {
            let is_in_period = series.samples.timestamps.iter().any(|t| period.contains(*t))
                || series.exemplars.iter().any(|exemplar| period.contains(exemplar.t));
            if is_in_period {
                bytes += series.bytes();
                batch.push((self.renaming.labels_for(&series.labels)?, series));
            }
            if batch.len() == BATCH_SERIES || bytes >= BATCH_BYTES {
                bytes = 0;
                self.batch(std::mem::take(&mut batch), (period, read), &retentions)?;
            }
            show(self.found.samples);
            Ok(())
        })?;
        self.batch(batch, (period, read), &retentions)?;
        self.uploader.as_mut().map_or(Ok(()), BlockUploader::end_unsorted)
    }

    /// Each old series comes with its new labels.
    fn batch(
        &mut self,
        batch: Vec<(Labels, WholeSeries)>,
        (period, read): (TimeRange, TimeRange),
        retentions: &[Retention; 2],
    ) -> anyhow::Result<()> {
        let Some(mut matchers) = Matcher::covering(batch.iter().map(|(labels, _)| labels)) else { return Ok(()) };
        // Without it, the node only sends more series.
        matchers.retain(|matcher| matcher.value.len() <= MAX_PATTERN_BYTES / 4);
        let (mut stored, positions) =
            (vec![None; batch.len()], HashMap::<_, _>::from_iter(batch.iter().map(|it| &it.0).zip(0..)));
        self.renaming.new.for_each_series(&matchers, read, &mut |series| {
            if let Some(&at) = positions.get(&series.labels) {
                stored[at] = Some((series.samples, series.exemplars));
            }
            Ok(())
        })?;
        for ((labels, old), stored) in batch.into_iter().zip(stored) {
            let missing = self.missing(labels, old, &stored.unwrap_or_default(), period, retentions);
            self.found.missing += (missing.samples.len() + missing.exemplars.len()) as u64;
            if self.copies && !(missing.samples.is_empty() && missing.exemplars.is_empty()) {
                self.uploader()?.push_unsorted(missing)?;
            }
        }
        Ok(())
    }

    /// What the series with the new `labels` lacks of `old`.
    fn missing(
        &mut self,
        labels: Labels,
        mut old: WholeSeries,
        (samples, exemplars): &(Columns, Vec<Exemplar>),
        period: TimeRange,
        [of_old, of_new]: &[Retention; 2],
    ) -> WholeSeries {
        let (was_kept, is_kept) = (of_old.times_of(&old.labels), of_new.times_of(&labels));
        let mut comparison = compare(&old.samples, samples, period);
        self.found.names.add(old.labels.metric(), labels.metric());
        self.found.samples += old.samples.timestamps.iter().filter(|t| period.contains(**t)).count() as u64;
        self.found.superseded += comparison.superseded;
        // Samples outlive their retention until their block expires. Those are no loss.
        let refused = comparison.missing.extract_if(.., |t| !is_kept.contains(*t));
        self.found.refused += refused.filter(|t| was_kept.contains(*t)).count() as u64;
        if comparison.missing.len() < old.samples.len() {
            let all = std::mem::take(&mut old.samples);
            old.samples.append_where(&all, |t| comparison.missing.binary_search(&t).is_ok());
        }
        let has = |old: &Exemplar| {
            let later = &exemplars[exemplars.partition_point(|new| new.t < old.t)..];
            later.iter().take_while(|new| new.t == old.t).any(|new| new.labels == old.labels)
        };
        old.exemplars.retain(|it| period.contains(it.t) && is_kept.contains(it.t) && !has(it));
        WholeSeries { labels, ..old }
    }
}
