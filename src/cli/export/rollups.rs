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

use super::{Args, Counts, ExportFormat, PartialFile, Selection, is_replaceable};
use crate::cli::progress::Progress;
use crate::cli::reader::Rollups;
use crate::cli::units;
use metrolith_model::TimeRange;
use metrolith_storage::block::rollup_line::RollupLine;
use metrolith_transfer::rollups::FILE_SUFFIX;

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
    Selection { reader, selectors, range }: &Selection<'_>,
    mut target: Option<RollupFile>,
    counts: &mut Counts,
) -> anyhow::Result<Option<String>> {
    let (mut progress, mut before_period) = (Progress::new(), 0);
    reader.for_each_rollups(selectors, *range, |Rollups { lines, from_ms, is_restart, ends_period }| {
        counts.hours = if is_restart { before_period } else { counts.hours };
        for line in &lines {
            counts.add_name(line.labels().metric());
            counts.hours += line.hour_count();
        }
        before_period = if ends_period { counts.hours } else { before_period };
        progress.update(None, || format!("rollups from {}, {} hours", units::time(from_ms), counts.hours));
        let Some(file) = &mut target else { return Ok(()) };
        file.write(&lines, is_restart, ends_period).with_context(|| format!("write {}", file.partial.target.display()))
    })?;
    let hours = counts.hours;
    if target.is_none() && hours > 0 {
        return Ok(Some(format!("left out {hours} hours of which only rollups remain (--rollups FILE writes them)")));
    }
    progress.clear();
    // A file from an earlier export to this path is replaced even by an empty one, or an import would pick it up.
    if let Some(RollupFile { partial, .. }) = target.filter(|file| hours > 0 || file.partial.target.exists()) {
        let path = partial.target.clone();
        partial.complete()?;
        eprintln!("exported {hours} hourly rollups, whose raw samples have expired, to {}", path.display());
    }
    Ok(None)
}

pub(super) struct RollupFile {
    partial: PartialFile,
    file: File,
    /// The length of the file before the current period.
    checkpoint: u64,
}

impl RollupFile {
    pub(super) fn create(target: PathBuf) -> anyhow::Result<Self> {
        let partial = PartialFile::new(&target);
        let file = File::create(&partial.temporary).with_context(|| format!("create {}", target.display()))?;
        Ok(Self { partial, file, checkpoint: 0 })
    }

    /// Each page is a gzip member of its own, so that the pages of a period can be taken back.
    fn write(&mut self, lines: &[RollupLine], is_restart: bool, ends_period: bool) -> std::io::Result<()> {
        if is_restart {
            self.file.set_len(self.checkpoint)?;
            self.file.seek(SeekFrom::End(0))?;
        }
        if !lines.is_empty() {
            let mut out = BufWriter::new(GzEncoder::new(&self.file, Compression::new(3)));
            for line in lines {
                serde_json::to_writer(&mut out, line)?;
                out.write_all(b"\n")?;
            }
            out.into_inner()?.finish()?;
        }
        if ends_period {
            self.checkpoint = self.file.stream_position()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;

    use super::*;
    use metrolith_model::hours::Summary;
    use metrolith_model::{Columns, Labels};
    use metrolith_storage::block::RollupSeries;
    use metrolith_transfer::decompressed;
    use metrolith_transfer::rollups::parse_line;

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
        assert_eq!(names, "acd");
    }
}
