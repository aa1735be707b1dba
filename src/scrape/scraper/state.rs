//! What a scraper remembers, and the step from one scrape to the next.
//!
//! *Invariants:* there is no I/O and no clock. A failed scrape marks the live series once, and keeps cache and metadata
//! for the target's return.
//!
//! *Not here:* timeouts and threads (`scraper`).

use std::sync::Arc;
use std::time::Duration;

use super::body::{Body, FetchError, size_limit};
use super::cache::{SeriesList, TargetLabels};
use super::interner::Interner;
use super::metadata::{Families, SharedMetadata};
use super::metrics::Metrics;
use super::report::{self, Report};
use super::room::Room;
use super::samples::{Known, Parsed, Reader, Scrape};
use super::stale::IndexedBatch;
use crate::job::Job;
use metrolith_env::memory::Memory;
use metrolith_formats::exposition::Format;
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, BatchBuilder, Labels, MetadataRow, SampleRow};

pub(crate) struct Scraped {
    /// Stale markers, samples, and the report last. It has metadata only if that is due.
    pub batch: Batch,
    pub bounds: LabelBounds,
    pub status: Status,
}

#[derive(Debug, Clone)]
pub(crate) struct Status {
    pub tick_ms: i64,
    pub duration: Duration,
    /// Why the target is down.
    pub error: Option<String>,
    pub is_unanswered: bool,
    pub lacks_memory: bool,
    /// Before relabelling.
    pub samples: usize,
    pub metadata: Arc<[MetadataRow]>,
}

/// What the targets of a node share.
#[derive(Default)]
pub(super) struct Shared {
    pub lists: Interner<SeriesList>,
    pub metadata: SharedMetadata,
    pub metrics: Metrics,
    pub memory: Memory,
}

#[derive(Default)]
pub(super) struct State {
    /// Of the last successful scrape.
    pub list: Arc<SeriesList>,
    /// Of the series in `list`. They depend on the target, so the list cannot hold them.
    hashes: Vec<u64>,
    /// The format for which `list` is a valid cache.
    cached_format: Option<Format>,
    has_duplicates: bool,
    families: Families,
    sent_exemplars: Vec<u64>,
    // The rest describes the last scrape.
    is_up: bool,
    target: Labels,
    pub body_bytes: usize,
    rows: usize,
    label_bytes: usize,
}

impl State {
    pub(super) fn advance(&mut self, shared: &Shared, scrape: Scrape<'_>, body: Result<Body, FetchError>) -> Scraped {
        let Scrape { job, target, tick_ms, duration } = scrape;
        let mut report = Report::default();
        let (mut parsed, error) = match body.and_then(|body| self.parse(shared, scrape, &body, &mut report)) {
            Ok(parsed) => (parsed, None),
            Err(error) => (Parsed::new(job, Batch::default()), Some(error)),
        };
        (report.is_up, self.body_bytes) = (error.is_none(), report.body_bytes as usize);
        if let Some(FetchError::TooLarge(limit)) = error {
            (report.body_bytes, self.body_bytes) = (-1, limit);
            shared.metrics.over_body_size_limit.inc();
        }
        for (labels, v) in report.samples(scrape) {
            parsed
                .rows
                .float(SampleRow { t: tick_ms, v, start: 0 })
                .end_counted_series(labels.canonical(), labels.len());
        }
        (self.rows, self.label_bytes) = (parsed.rows.batch.series.len(), parsed.rows.batch.labels.len());
        let is_unchanged = self.is_up && report.is_up && parsed.series.is_none();
        if !is_unchanged || self.has_duplicates {
            self.compare(&mut parsed.rows, tick_ms, &shared.metrics);
        }
        if let Some(mut list) = parsed.series {
            list.shrink_to_fit();
            self.list = shared.lists.intern(Arc::new(list));
        }
        if report.is_up {
            parsed.rows.batch.metadata = self.families.update(parsed.metadata, tick_ms, &shared.metadata).to_vec();
            self.sent_exemplars = parsed.exemplars;
        } else {
            shared.metrics.failed.inc();
        }
        shared.metrics.scrapes.inc();
        (self.is_up, self.target) = (report.is_up, target.labels.clone());
        let is_unanswered = matches!(error, Some(FetchError::Unanswered(_)));
        let lacks_memory = matches!(error, Some(FetchError::NoMemory(_)));
        shared.metrics.over_memory_limit.inc_by(u64::from(lacks_memory));
        let (error, samples) = (error.map(|error| error.to_string()), report.counts.scraped);
        let status =
            Status { tick_ms, duration, error, is_unanswered, lacks_memory, samples, metadata: self.families.listed() };
        let (batch, bounds) = parsed.rows.finish();
        // A series without a name has failed the scrape.
        Scraped { batch, bounds: LabelBounds { may_lack_metric_name: false, ..bounds }, status }
    }

    fn parse(
        &mut self,
        Shared { metrics, memory, .. }: &Shared,
        scrape: Scrape<'_>,
        body: &Body,
        report: &mut Report,
    ) -> Result<Parsed, FetchError> {
        let bytes = body.decompressed(size_limit(scrape.job), memory)?;
        report.body_bytes = bytes.len() as i64;
        // An empty body is valid, whatever its type.
        let format =
            if bytes.is_empty() { Format::Text } else { body.format(scrape.job).map_err(FetchError::Failed)? };
        let is_cached = self.cached_format == Some(format);
        let known = match is_cached {
            true => Known { series: &self.list, hashes: &self.hashes, metadata: &self.families.fields },
            false => Known::NOTHING,
        };
        let batch = Batch {
            labels: String::with_capacity(self.label_bytes),
            series: Vec::with_capacity(self.rows),
            samples: Vec::with_capacity(self.rows),
            ..Batch::default()
        };
        let room = Room::new(memory, self.list.len());
        let reader = Reader::new(scrape, known, &self.sent_exemplars, batch, metrics, room);
        let mut parsed = reader.read(format, &bytes, &mut report.counts)?;
        if !is_cached {
            // Even a body without series replaces the old list.
            parsed.series.get_or_insert_default();
            parsed.metadata.get_or_insert_default();
            self.cached_format = Some(format);
        }
        if parsed.series.is_some() {
            self.hashes = parsed.rows.batch.series.iter().map(|row| row.hash).collect();
        }
        Ok(parsed)
    }

    /// Removes duplicates, and adds markers for the series that were live and are not in the batch.
    fn compare(&mut self, rows: &mut BatchBuilder, tick_ms: i64, metrics: &Metrics) {
        let (mut indexed, duplicates) = IndexedBatch::without_duplicates(rows);
        metrics.duplicates.inc_by(duplicates as u64);
        self.has_duplicates = duplicates > 0;
        let mut markers = 0;
        self.visit_live(&mut |labels| markers += usize::from(indexed.mark_if_absent(labels, tick_ms)));
        rows.batch.series.rotate_right(markers);
    }

    /// Calls `visit` with the labels of each series that gets a marker if it vanishes.
    fn visit_live(&self, visit: &mut dyn FnMut(&str)) {
        if !self.is_up {
            return;
        }
        let (target, mut labels) = (TargetLabels::new(&self.target), String::new());
        for line in self.list.tracked_lines() {
            labels.clear();
            line.write_labels(&target, &mut labels);
            visit(&labels);
        }
    }

    pub(super) fn invalidate_cache(&mut self) {
        self.cached_format = None;
    }

    pub(super) fn forget_sent(&mut self) {
        self.families.sent_at_ms = None;
        self.sent_exemplars.clear();
    }

    pub(super) fn series(&self, job: &Job) -> Vec<Labels> {
        let mut series = Vec::new();
        self.visit_live(&mut |labels| series.extend(Labels::from_canonical(labels)));
        series.extend(report::series(job, &self.target).filter(|_| self.rows > 0));
        series
    }
}
