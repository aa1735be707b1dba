//! Turns a body into the rows of a batch, one for each sample that relabelling keeps.
//!
//! *Invariants:* a float of a known series costs no allocation. The last scrape's list is copied only once the body
//! departs from it. Memory is bounded, however many labels the target adds to however short lines.
//!
//! *Not here:* duplicates and markers (`stale`), what a failure leaves behind (`state`).

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::FixedState;

use super::body::{FetchError, size_limit};
use super::cache::{Line, LineBuffer, SeriesList, TargetLabels};
use super::histogram::fit;
use super::labels::{check, stored_labels};
use super::metadata::Fields;
use super::metrics::Metrics;
use super::room::Room;
use crate::job::Job;
use crate::target::Target;
use metrolith_formats::exposition::{self, Format, Metadata, Options, Sample, Series, Visitor};
use metrolith_formats::known::TextIndex;
use metrolith_ingest::limits::admit::describe;
use metrolith_model::{Batch, BatchBuilder, ExemplarRow, HistogramRow, MetricType, SampleRow, SeriesRow};

/// A scrape's rows may take four times the body's size limit, within these bounds. The upper one keeps the offsets of
/// samples and markers together within 32 bits.
const MAX_DECODED_BYTES: [usize; 2] = [512 << 20, 2000 << 20];
/// In the names and values of one exemplar's labels (OpenMetrics 1.0).
const MAX_EXEMPLAR_CHARS: usize = 128;

#[derive(Clone, Copy)]
pub(super) struct Scrape<'a> {
    pub job: &'a Job,
    pub target: &'a Target,
    pub tick_ms: i64,
    /// Until the last byte of the body.
    pub duration: Duration,
}

/// Samples as far as parsing came.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub scraped: usize,
    /// After relabelling.
    pub kept: usize,
    /// Kept, and not in the cache.
    pub added: usize,
}

pub(super) struct Parsed {
    pub rows: BatchBuilder,
    /// `None` if the body has exactly the lines of the cache.
    pub series: Option<SeriesList>,
    /// `None` if it has exactly the known metadata.
    pub metadata: Option<Fields>,
    /// Sorted hashes of the body's exemplars. A target repeats each until it has a newer one.
    pub exemplars: Vec<u64>,
}

impl Parsed {
    pub(super) fn new(job: &Job, batch: Batch) -> Self {
        let rows = BatchBuilder::extending(&job.tenant, batch);
        Self { rows, series: None, metadata: None, exemplars: Vec::new() }
    }
}

/// What the last body had.
#[derive(Clone, Copy)]
pub(super) struct Known<'a> {
    pub series: &'a SeriesList,
    /// Of the series that were not dropped.
    pub hashes: &'a [u64],
    pub metadata: &'a Fields,
}

impl Known<'_> {
    pub(super) const NOTHING: Self = Self { series: SeriesList::EMPTY, hashes: &[], metadata: Fields::EMPTY };
}

pub(super) struct Reader<'a> {
    known: Known<'a>,
    /// How many of the known fields of metadata the body has repeated.
    repeated_fields: usize,
    index: Option<TextIndex<u32>>,
    /// The line of the cache that is expected next.
    next: usize,
    new_line: LineBuffer,
    counts: Counts,
    rows: Rows<'a>,
    room: Room<'a>,
}

impl<'a> Reader<'a> {
    /// `batch` is empty. `sent_exemplars` are those of the last scrape.
    pub(super) fn new(
        scrape: Scrape<'a>,
        known: Known<'a>,
        sent_exemplars: &'a [u64],
        batch: Batch,
        metrics: &'a Metrics,
        room: Room<'a>,
    ) -> Self {
        let rows = Rows {
            scrape,
            target: TargetLabels::new(&scrape.target.labels),
            sent_exemplars,
            metrics,
            bytes: 0,
            max_bytes: size_limit(scrape.job).saturating_mul(4).clamp(MAX_DECODED_BYTES[0], MAX_DECODED_BYTES[1]),
            out: Parsed::new(scrape.job, batch),
        };
        Self {
            known,
            repeated_fields: 0,
            index: None,
            next: 0,
            new_line: LineBuffer::default(),
            counts: Counts::default(),
            rows,
            room,
        }
    }

    /// Sets `counts` even if it fails.
    pub(super) fn read(mut self, format: Format, body: &[u8], counts: &mut Counts) -> Result<Parsed, FetchError> {
        let Scrape { job, target, .. } = self.rows.scrape;
        let options = Options {
            ignore_native_histograms: !target.native_histograms,
            always_classic: target.always_classic,
            convert_to_nhcb: target.convert_to_nhcb,
            start_timestamps: job.keeps_start_timestamps,
            ..Options::default()
        };
        let result = exposition::parse(format, body, options, &mut self);
        *counts = self.counts;
        result.map_err(if self.room.is_exhausted { FetchError::NoMemory } else { FetchError::Failed })?;
        if exceeds_sample_limit(job, counts.kept) {
            self.rows.metrics.over_sample_limit.inc();
            let limit = job.config.sample_limit;
            let reason = format!("{} samples after relabelling, the limit is {limit} (sample_limit)", counts.kept);
            return Err(FetchError::Failed(reason));
        }
        let mut parsed = self.rows.out;
        if parsed.series.is_none() && counts.scraped < self.known.series.len() {
            parsed.series = Some(self.known.series.prefix(counts.scraped));
        }
        if parsed.metadata.is_none() && self.repeated_fields < self.known.metadata.len() {
            parsed.metadata = Some(self.known.metadata.prefix(self.repeated_fields));
        }
        parsed.exemplars.sort_unstable();
        Ok(parsed)
    }

    #[inline]
    fn cached_line(&mut self, sample: &Sample<'_>) -> Option<Line<'a>> {
        let cache = self.known.series;
        if !sample.is_expected {
            self.next = cache.find(self.index.get_or_insert_with(|| cache.index()), sample.series.text)?;
        }
        let line = cache.line(self.next);
        self.next += 1;
        (line.kind == sample.series.kind).then_some(line)
    }
}

impl Visitor for Reader<'_> {
    fn expected_series(&self) -> &[u8] {
        self.known.series.text(self.next)
    }

    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        let Scrape { job, target, tick_ms, .. } = self.rows.scrape;
        self.counts.scraped += 1;
        let cached = self.cached_line(sample);
        let line = match cached {
            Some(line) => line,
            None => {
                let labels = stored_labels(job, &target.labels, sample.series.pairs()?);
                check(job, &labels, self.rows.metrics)?;
                self.new_line.line(sample.series.text, sample.series.kind, &labels, &self.rows.target)
            }
        };
        self.counts.kept += usize::from(!line.is_dropped());
        if exceeds_sample_limit(job, self.counts.kept) {
            // Go on counting, so that the report shows which limit would do.
            return Ok(());
        }
        let timestamp = sample.timestamp.filter(|_| job.config.honor_timestamps);
        let is_tracked = timestamp.is_none() || job.config.track_timestamps_staleness;
        let is_as_before = sample.is_expected && cached.is_some() && line.is_tracked == is_tracked;
        let mut list_bytes = 0;
        if !is_as_before || self.rows.out.series.is_some() {
            let list = self.rows.out.series.get_or_insert_with(|| self.known.series.prefix(self.counts.scraped - 1));
            list.push(line, is_tracked);
            list_bytes = list.bytes();
        }
        if !line.is_dropped() {
            self.counts.added += usize::from(cached.is_none());
            let hash = self.known.hashes.get(self.counts.kept - 1).filter(|_| self.rows.out.series.is_none());
            self.rows.push((line, hash.copied()), sample, timestamp.unwrap_or(tick_ms))?;
        }
        if self.rows.bytes + list_bytes > self.rows.max_bytes {
            let mebibytes = self.rows.max_bytes >> 20;
            return Err(format!("the series take more than {mebibytes} MiB: expose fewer, or raise body_size_limit"));
        }
        let lines = self.counts.scraped;
        self.room
            .grow_to(lines, self.rows.bytes + list_bytes)
            .map_err(|shortage| format!("after {lines} samples: {shortage}"))
    }

    fn metadata(&mut self, metadata: Metadata<'_>) -> Result<(), String> {
        self.rows.out.metadata.get_or_insert_with(|| self.known.metadata.prefix(self.repeated_fields)).push(metadata);
        Ok(())
    }

    fn expected_metadata(&self) -> (&[u8], Option<MetricType>) {
        if self.rows.out.metadata.is_some() { (&[], None) } else { self.known.metadata.line(self.repeated_fields) }
    }

    fn skip_metadata(&mut self) {
        self.repeated_fields += 1;
    }

    fn inconsistent_histogram(&mut self, _: Series<'_>) {
        self.rows.metrics.inconsistent_histograms.inc();
    }
}

fn exceeds_sample_limit(job: &Job, samples: usize) -> bool {
    job.config.sample_limit > 0 && samples > job.config.sample_limit
}

struct Rows<'a> {
    scrape: Scrape<'a>,
    target: TargetLabels<'a>,
    sent_exemplars: &'a [u64],
    metrics: &'a Metrics,
    /// The memory of the batch.
    bytes: usize,
    max_bytes: usize,
    out: Parsed,
}

impl Rows<'_> {
    #[inline]
    fn push(&mut self, (line, hash): (Line<'_>, Option<u64>), sample: &Sample<'_>, t: i64) -> Result<(), String> {
        let labels = &mut self.out.rows.batch.labels;
        let from = labels.len();
        line.write_labels(&self.target, labels);
        self.bytes += labels.len() - from + size_of::<SeriesRow>() + size_of::<SampleRow>();
        if let Some(exposed) = sample.histogram {
            let histogram = fit(self.scrape.job, exposed).map_err(|e| format!("{}: {e}", describe(&labels[from..])))?;
            self.bytes += histogram.heap_bytes();
            self.out.rows.histogram(HistogramRow { t, h: Arc::new(histogram), start: sample.start });
        } else {
            self.out.rows.float(SampleRow { t, v: sample.value, start: sample.start });
        }
        if !sample.exemplars.is_empty() {
            self.push_exemplars(sample, from, t);
        }
        self.out.rows.end_written_series(from, hash, line.label_count.into());
        Ok(())
    }

    fn push_exemplars(&mut self, sample: &Sample<'_>, labels_from: usize, t: i64) {
        let rows = &mut self.out.rows.batch.exemplars;
        let (first, series) = (rows.len(), &self.out.rows.batch.labels[labels_from..]);
        for exposition::Exemplar { labels, value, timestamp } in sample.exemplars {
            // A native histogram has several exemplars, which only their times put in order.
            let Some(t) = timestamp.or(sample.histogram.is_none().then_some(t)) else { continue };
            let hash = FixedState::default().hash_one((series, labels, value.to_bits(), timestamp));
            self.out.exemplars.push(hash);
            if self.sent_exemplars.binary_search(&hash).is_ok() {
                continue;
            }
            let chars: usize = labels.iter().map(|(name, value)| name.chars().count() + value.chars().count()).sum();
            if chars > MAX_EXEMPLAR_CHARS {
                self.metrics.invalid_exemplars.inc();
                continue;
            }
            self.bytes += size_of::<ExemplarRow>() + labels.heap_bytes();
            rows.push(ExemplarRow { t, v: *value, labels: labels.clone() });
        }
        rows[first..].sort_by_key(|row| row.t);
    }
}
