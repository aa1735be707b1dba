//! Files of samples as sources of an import.
//!
//! *Invariants:* samples may come in any order. They are buffered up to a limit and then written as blocks, so memory
//! use does not grow with the file. For a repeated timestamp, the first sample in the buffer wins.
//!
//! *Not here:* the formats (`transfer::dump`).

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufRead, Read};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use xxhash_rust::xxh3::Xxh3;

use super::blocks::BlockUploader;
use super::naming::Naming;
use super::source::{EachSeries, ImportSource, SourceSummary, Tally, id_of};
use super::{Args, FileFormat};
use crate::cli::units;
use metrolith_model::time::LOOKBACK_MS;
use metrolith_model::{Columns, Labels, TimeRange};
use metrolith_storage::block::order;
use metrolith_transfer::dump::{self, CsvFormat, Format, Options};
use metrolith_transfer::tsdb::Subset;
use metrolith_transfer::{Series, decompressed};

/// The buffer is written once it takes about this much memory.
const MAX_BUFFER_BYTES: usize = 512 << 20;
/// How many bytes from the start and from the end of a file are used to detect its format.
const START_BYTES: usize = 64 << 10;
const END_BYTES: usize = 256;

pub(super) struct DumpFile {
    path: PathBuf,
    size: u64,
    format: Format,
    naming: Naming,
    id: String,
}

/// Counts the bytes read from a file.
pub(super) struct CountedFile<'a>(pub File, pub &'a Cell<u64>);

impl Read for CountedFile<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out).inspect(|n| self.1.set(self.1.get() + *n as u64))
    }
}

/// Reads a file once. Returns a hash of its decompressed content, and its first and last bytes.
pub(super) fn scan(path: &Path) -> io::Result<(u128, Vec<u8>, Vec<u8>)> {
    let (mut input, mut hash, mut start, mut end) =
        (decompressed(File::open(path)?)?, Xxh3::new(), Vec::new(), Vec::new());
    loop {
        let chunk = input.fill_buf()?;
        let len = chunk.len();
        if len == 0 {
            return Ok((hash.digest128(), start, end));
        }
        hash.update(chunk);
        start.extend_from_slice(&chunk[..len.min(START_BYTES - start.len())]);
        end.extend_from_slice(&chunk[len.saturating_sub(END_BYTES)..]);
        end.drain(..end.len().saturating_sub(END_BYTES));
        input.consume(len);
    }
}

impl DumpFile {
    pub(super) fn open(args: &Args, path: &Path) -> anyhow::Result<Self> {
        let metadata = std::fs::metadata(path).context("open the source")?;
        ensure!(metadata.is_file(), "a source is read twice, so it must be a file; pipe to /api/v1/import instead");
        let (hash, start, end) = scan(path).context("read the file")?;
        ensure!(!start.is_empty(), "the file is empty");
        ensure!(
            !(start.starts_with(b"PAR1") && end.ends_with(b"PAR1")),
            "Parquet cannot be imported; export as tsdb or openmetrics instead"
        );
        let name = path.to_string_lossy();
        let format = match (&args.csv_format, args.format) {
            (Some(columns), _) => Format::Csv(CsvFormat::parse(columns).context("--csv-format")?),
            (None, Some(FileFormat::Openmetrics)) => Format::OpenMetrics,
            (None, Some(FileFormat::Prometheus)) => Format::PrometheusText,
            (None, Some(FileFormat::Json)) => Format::JsonLines,
            (None, Some(FileFormat::Native)) => Format::Native,
            (None, None) => {
                let name = name.trim_end_matches(".gz").trim_end_matches(".zst");
                let detected = Format::detect(name, &start, end.trim_ascii_end().ends_with(b"# EOF"));
                detected
                    .context("cannot tell the file's format or the unit of its times: set --format, or --csv-format")?
            }
        };
        let kind = match &format {
            Format::OpenMetrics => "openmetrics",
            Format::PrometheusText => "prometheus",
            Format::JsonLines => "json",
            Format::Native => "native",
            Format::Csv(_) => args.csv_format.as_deref().unwrap_or_default(),
        };
        let naming = args.naming();
        let id = id_of(&["file", &format!("{hash:032x}"), kind, &naming.id()]);
        Ok(Self { path: path.to_owned(), size: metadata.len(), format, naming, id })
    }

    /// Decodes the file, calling `each` with a series' labels, some of its samples and the fraction of the file read so
    /// far. Returns a description of the invalid lines.
    fn decode(
        &self,
        mut each: impl FnMut(&Labels, &[(i64, f64)], f64) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<String>> {
        let (read, mut failure) = (Cell::new(0), None);
        let mut input = decompressed(CountedFile(File::open(&self.path)?, &read))?;
        let options = Options::default();
        let report = dump::decode(&self.format, &self.name(), &mut input, &options, &mut |labels, samples| {
            let done = read.get() as f64 / self.size as f64;
            failure = self.naming.apply(labels).and_then(|labels| each(&labels, samples, done).err());
            if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        failure.map_or(Ok(()), Err)?;
        let invalid =
            format!("{} of {} lines are invalid: {}", report.skipped_lines, report.lines, report.examples.join("; "));
        match (report.skipped_lines, report.samples) {
            (0, _) => Ok(Vec::new()),
            (_, 0) => bail!("the file has no valid sample; {invalid}"),
            _ => Ok(vec![format!("{}: {invalid}", self.name())]),
        }
    }
}

impl ImportSource for DumpFile {
    fn name(&self) -> String {
        self.path.display().to_string()
    }

    fn id(&self) -> String {
        self.id.clone()
    }

    fn weight(&self) -> u64 {
        // A rough number of samples, for the progress bar.
        self.size / 16
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let mut tally = Tally::default();
        let problems = self.decode(|labels, points, _| {
            let times = || points.iter().map(|(t, _)| *t);
            if let Some((first, last)) = times().min().zip(times().max()) {
                tally.add(labels, TimeRange::new(first, last), points.len() as u64);
            }
            Ok(())
        })?;
        Ok(tally.into_summary(self.size, problems))
    }

    fn peek(&self, subset: &Subset<'_>, range: TimeRange, each: &mut EachSeries<'_>) -> anyhow::Result<()> {
        let (mut buffer, mut bytes) = (BTreeMap::<Labels, Vec<(i64, f64)>>::new(), 0_usize);
        self.decode(|labels, points, _| {
            if subset.takes.is_none_or(|takes| takes(labels)) {
                buffer.entry(labels.clone()).or_default().extend(points.iter().filter(|(t, _)| range.contains(*t)));
                bytes += 2 * size_of_val(points);
            }
            if bytes >= MAX_BUFFER_BYTES {
                pass_scraped(std::mem::take(&mut buffer), each);
                bytes = 0;
            }
            Ok(())
        })?;
        pass_scraped(buffer, each);
        Ok(())
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        let (mut buffer, mut bytes) = (HashMap::<Labels, Vec<(i64, f64)>>::new(), 0);
        let problems = self.decode(|labels, points, done| {
            match buffer.get_mut(labels) {
                Some(samples) => samples.extend_from_slice(points),
                None => {
                    buffer.insert(labels.clone(), points.to_vec());
                    bytes += labels.heap_bytes() + size_of::<(Labels, Vec<()>)>();
                }
            }
            // A vector may have twice the capacity that it needs.
            bytes += 2 * size_of_val(points);
            if bytes >= MAX_BUFFER_BYTES {
                write(std::mem::take(&mut buffer), uploader)?;
                bytes = 0;
            }
            report(done);
            Ok(())
        })?;
        uploader.counts.is_incomplete |= !problems.is_empty();
        uploader.counts.problems.extend(problems);
        write(buffer, uploader)
    }
}

/// Leaves out series of isolated samples, as in a file that patches gaps: their distance is no scrape interval.
fn pass_scraped(buffer: BTreeMap<Labels, Vec<(i64, f64)>>, each: &mut EachSeries<'_>) {
    for (labels, mut points) in buffer {
        points.sort_by_key(|(t, _)| *t);
        points.dedup_by_key(|(t, _)| *t);
        let is_scraped = points.windows(2).any(|pair| pair[1].0.saturating_sub(pair[0].0) <= LOOKBACK_MS);
        let (timestamps, values) = points.into_iter().unzip();
        let samples = Columns { timestamps, values, ..Columns::default() };
        if is_scraped && each(Series { labels, samples }).is_break() {
            return;
        }
    }
}

/// Writes buffered samples as one block for each period.
fn write(buffer: HashMap<Labels, Vec<(i64, f64)>>, uploader: &mut BlockUploader<'_>) -> anyhow::Result<()> {
    let mut series: Vec<(Labels, Vec<(i64, f64)>)> = buffer.into_iter().collect();
    series.sort_by(|a, b| order::compare(&a.0, &b.0));
    for (labels, samples) in &mut series {
        samples.sort_by_key(|(t, _)| *t);
        samples.dedup_by(|(t, v), (first_t, first)| {
            if t == first_t && v.to_bits() != first.to_bits() {
                if uploader.counts.conflicting == 0 {
                    let time = units::time(*t);
                    uploader
                        .counts
                        .problems
                        .push(format!("{labels} is both {first} and {v} at {time}; the first stays"));
                }
                uploader.counts.conflicting += 1;
            }
            t == first_t
        });
    }
    let mut periods = BTreeMap::<i64, Vec<_>>::new();
    for (labels, samples) in &series {
        for part in samples.chunk_by(|a, b| a.0.div_euclid(uploader.period_ms) == b.0.div_euclid(uploader.period_ms)) {
            periods.entry(part[0].0.div_euclid(uploader.period_ms)).or_default().push((labels, part));
        }
    }
    for parts in periods.into_values() {
        for (labels, part) in parts {
            let (timestamps, values) = part.iter().copied().unzip();
            uploader.push(labels, Columns { timestamps, values, ..Columns::default() })?;
        }
        uploader.end_block()?;
    }
    Ok(())
}
