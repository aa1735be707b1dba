//! Exports the history of which only rollups are left, to a file of its own.
//!
//! *Invariants:* the file is created only if there is such history. It is read after the raw samples, so an hour that
//! expires during the export is in at least one of the two.
//!
//! *Not here:* the format (`transfer::rollups`).

use std::fs::File;
use std::io::{BufWriter, Seek, SeekFrom, Write};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use xxhash_rust::xxh3::xxh3_64;

use super::reader::Reader;
use super::{Args, ExportFormat, PartialFile, is_replaceable};
use crate::block::rollup_line::RollupLine;
use crate::cli::progress::Progress;
use crate::cli::units;
use crate::model::matcher::all_match;
use crate::model::{Matcher, TimeRange};
use crate::query::lookups::export::Position;
use crate::transfer::rollups::FILE_SUFFIX;

/// Where the rollups go; `None` if the output is a stream and no file is named.
pub(super) fn target(args: &Args, range: TimeRange) -> anyhow::Result<Option<PathBuf>> {
    let target = match (&args.rollups, args.output()) {
        (Some(path), _) => path.clone(),
        (None, Some(dir)) if args.format == Some(ExportFormat::Tsdb) => {
            // Several exports may share the directory.
            let export = format!("{:?}", (&args.server.url, &args.bucket, &args.server.tenant, &args.selectors, range));
            dir.join(format!("{:016x}.{FILE_SUFFIX}", xxh3_64(export.as_bytes())))
        }
        (None, Some(file)) if is_replaceable(file) => file.with_added_extension(FILE_SUFFIX),
        (None, _) => return Ok(None),
    };
    let is_own_file = is_replaceable(&target) && target.as_os_str() != "-" && Some(&*target) != args.output();
    ensure!(is_own_file, "the rollups need a regular file of their own, and {} is none (--rollups)", target.display());
    Ok(Some(target))
}

/// Returns a description of the loss if there are rollups, but no `target`.
pub(super) fn copy(
    reader: &Reader<'_>,
    selectors: &[Vec<Matcher>],
    range: TimeRange,
    mut target: Option<RollupFile>,
) -> anyhow::Result<Option<String>> {
    let mut progress = Progress::new();
    for (at, matchers) in selectors.iter().enumerate() {
        let mut next = Some(Position::at(range.start));
        while let Some(from) = next {
            let mut page = reader.rollups(matchers, range, from).context("reading rollups")?;
            next = page.next;
            page.series
                .retain(|line| !selectors[..at].iter().any(|earlier| all_match(earlier, line.labels().canonical())));
            let Some(file) = &mut target else {
                if page.series.is_empty() {
                    continue;
                }
                return Ok(Some("left out history of which only rollups remain (--rollups FILE writes them)".into()));
            };
            let ends_period = next.is_none_or(|next| next.from_ms != from.from_ms);
            let written = file.write(&page.series, page.is_restart, ends_period);
            written.with_context(|| format!("write {}", file.partial.target.display()))?;
            progress.update(None, || format!("rollups from {}, {} hours", units::time(from.from_ms), file.hours));
        }
    }
    progress.clear();
    // A file from an earlier export to this path is replaced even by an empty one, or an import would pick it up.
    if let Some(RollupFile { partial, hours, .. }) =
        target.filter(|file| file.hours > 0 || file.partial.target.exists())
    {
        let path = partial.target.clone();
        partial.complete()?;
        eprintln!("exported {hours} hourly rollups, whose raw samples have expired, to {}", path.display());
    }
    Ok(None)
}

pub(super) struct RollupFile {
    partial: PartialFile,
    file: File,
    hours: usize,
    /// The length of the file and its hours before the current period.
    checkpoint: (u64, usize),
}

impl RollupFile {
    pub(super) fn create(target: PathBuf) -> anyhow::Result<Self> {
        let partial = PartialFile::new(&target);
        let file = File::create(&partial.temporary).with_context(|| format!("create {}", target.display()))?;
        Ok(Self { partial, file, hours: 0, checkpoint: (0, 0) })
    }

    /// Each page is a gzip member of its own, so that the pages of a period can be taken back.
    fn write(&mut self, lines: &[RollupLine], is_restart: bool, ends_period: bool) -> std::io::Result<()> {
        if is_restart {
            self.file.set_len(self.checkpoint.0)?;
            self.file.seek(SeekFrom::End(0))?;
            self.hours = self.checkpoint.1;
        }
        if !lines.is_empty() {
            let mut out = BufWriter::new(GzEncoder::new(&self.file, Compression::new(3)));
            for line in lines {
                serde_json::to_writer(&mut out, line)?;
                out.write_all(b"\n")?;
                self.hours += line.hour_count();
            }
            out.into_inner()?.finish()?;
        }
        if ends_period {
            self.checkpoint = (self.file.stream_position()?, self.hours);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;

    use super::*;
    use crate::block::RollupSeries;
    use crate::model::hours::Summary;
    use crate::model::{Columns, Labels};
    use crate::transfer::decompressed;
    use crate::transfer::rollups::parse_line;

    #[test]
    fn a_restart_takes_back_the_pages_of_its_period() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = RollupFile::create(dir.path().join("rollups")).unwrap();
        for (name, is_restart, ends_period) in
            [("a", false, true), ("b", false, false), ("c", true, false), ("d", false, true)]
        {
            let (labels, hours) = (Labels::from_pairs([("__name__", name)]), vec![Summary::default()]);
            let line = RollupLine::of(&RollupSeries { labels, tails: Columns::default(), hours });
            file.write(&[line], is_restart, ends_period).unwrap();
        }
        let lines = decompressed(File::open(&file.partial.temporary).unwrap()).unwrap().split(b'\n');
        let names: String =
            lines.map(|line| parse_line(&line.unwrap()).unwrap().unwrap().labels.metric().to_owned()).collect();
        assert_eq!((names.as_str(), file.hours), ("acd", 3));
    }
}
