//! Turns a parcel into the requests for one destination.
//!
//! *Invariants:* where requests are cut depends only on the parcel and the settings. Requests of one round share no
//! series, so they can be sent at once. Late samples, old samples and native histograms have requests of their own:
//! a receiver may refuse them, and Prometheus might not have sent them at all.
//!
//! *Not here:* protobuf (`wire`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_128;

use super::destination::Destination;
use super::rows::{self, LabelSource, Row, Value};
use super::run::{Run, samples_in};
use metrolith_env::LongLock;
use metrolith_model::Labels;
use metrolith_model::labels::LabelIter;
use metrolith_query::lookups::external::with_external;
use metrolith_storage::head::messages::Parcel;

/// Outcomes of relabelling are forgotten after this long, and those of ended series with them.
const MEMORY_MS: i64 = 3_600_000;
/// The first class of ages. Each further one is twice as wide, so one begins at an hour, which receivers often refuse.
const AGE_CLASS_MS: u64 = 240_000;

/// Requests that share no series.
pub(super) type Round = Vec<Vec<Run>>;

#[derive(Default)]
pub(super) struct Requests {
    pub rounds: Vec<Round>,
    /// The samples that the settings leave out.
    pub dropped: u64,
}

/// Serves one shard, because it remembers series by their ids.
pub(super) struct Encoder {
    to: Arc<Destination>,
    relabelled: Relabelled,
    text: String,
}

#[derive(Default)]
struct Relabelled {
    since_ms: i64,
    dropped: RoaringBitmap,
    unchanged: RoaringBitmap,
    changed: HashMap<u32, Labels>,
}

/// The rows of a parcel, and how to cut them into runs.
struct Cutter {
    rows: Arc<Vec<Row>>,
    newest_ms: i64,
    /// Older samples are left out.
    oldest_ms: i64,
    limit: usize,
}

/// Runs share a request only if their first rows have the same class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    age: u32,
    is_histogram: bool,
}

impl Cutter {
    fn class(&self, row: &Row) -> Class {
        let age = (1 + self.newest_ms.abs_diff(row.t()) / AGE_CLASS_MS).ilog2();
        Class { age, is_histogram: matches!(row.value, Value::Histogram(_)) }
    }

    /// Takes the next run from the rows of a series. The last one has the exemplars.
    fn cut(&self, series: &mut Range<usize>) -> (Class, Range<usize>) {
        let (start, rows) = (series.start, &self.rows[series.clone()]);
        let class = self.class(&rows[0]);
        // Floats may follow histograms, or a series that alternates would take a round for each sample.
        let fits = |next: Class| next.age == class.age && (class.is_histogram || !next.is_histogram);
        let belongs = |(at, row): &(usize, &Row)| row.is_exemplar() || (*at < self.limit && fits(self.class(row)));
        series.start += rows.iter().enumerate().take_while(belongs).count();
        (class, start..series.start)
    }
}

impl Encoder {
    pub(super) fn new(to: &Arc<Destination>) -> Self {
        Self { to: Arc::clone(to), relabelled: Relabelled::default(), text: String::new() }
    }

    pub(super) fn encode(&mut self, parcel: &Parcel, source: LabelSource<'_>, now_ms: i64) -> Result<Requests, String> {
        if (now_ms - self.relabelled.since_ms).abs() > MEMORY_MS {
            self.relabelled = Relabelled { since_ms: now_ms, ..Relabelled::default() };
        }
        let config = &self.to.config;
        let mut rows = rows::of(parcel, config.mirror).map_err(|e| e.to_string())?;
        let newest_ms = rows.iter().filter(|row| !row.is_exemplar()).map(Row::t).max().unwrap_or(0);
        let (histograms, exemplars) = (config.sends_histograms(), config.sends_exemplars());
        rows.retain(|row| match row.value {
            _ if self.relabelled.dropped.contains(row.series) => false,
            Value::Float(_) => true,
            Value::Histogram(_) => histograms,
            Value::Exemplar(_) => exemplars,
        });
        // A series that leaves the head and returns gets a new id. As two series, its samples would overtake each other.
        let may_have_returned = match source {
            LabelSource::Head(shard, tenant) => {
                shard.lock_read().head.outbox.queue(tenant).is_some_and(|queue| !queue.retired.is_empty())
            }
            LabelSource::Spill(_) => true,
        };
        if may_have_returned {
            let ids: RoaringBitmap = rows.iter().map(|row| row.series).collect();
            let (mut newest, mut successors) = (HashMap::<u128, u32>::default(), HashMap::<u32, u32>::default());
            source.visit(&Vec::from_iter(ids.iter().rev()), |id, canonical| {
                let Some(canonical) = canonical else { return };
                let successor = *newest.entry(xxh3_128(canonical.as_bytes())).or_insert(id);
                if successor != id {
                    successors.insert(id, successor);
                }
            });
            for row in &mut rows {
                row.series = successors.get(&row.series).copied().unwrap_or(row.series);
            }
            rows.sort_by_key(|row| (row.is_late, row.series, row.is_exemplar(), row.t()));
        }
        let oldest_ms = match config.queue_config.sample_age_limit.as_millis() as i64 {
            0 => i64::MIN,
            limit => now_ms.saturating_sub(limit),
        };
        let limit = config.queue_config.max_samples_per_send.max(1);
        let (cutter, mut rounds, mut end) =
            (Cutter { rows: Arc::new(rows), newest_ms, oldest_ms, limit }, Vec::new(), 0);
        for rows in cutter.rows.chunk_by(|a, b| a.is_late == b.is_late) {
            let mut series = Vec::from_iter(rows.chunk_by(|a, b| a.series == b.series).map(|rows| {
                end += rows.len();
                end - rows.len()..end
            }));
            // A series with several runs goes on in the next round.
            while !series.is_empty() {
                let (mut classes, mut round) = (BTreeMap::<Class, Vec<_>>::new(), Round::new());
                for (class, run) in series.iter_mut().map(|series| cutter.cut(series)) {
                    classes.entry(class).or_default().push(run);
                }
                for runs in classes.into_values().rev() {
                    round.extend(self.requests(&cutter, runs, source)?);
                }
                rounds.push(round);
                series.retain(|rest| !rest.is_empty());
            }
        }
        let kept = rounds.iter().flatten().map(|runs| samples_in(runs)).sum();
        Ok(Requests { rounds, dropped: self.to.samples_in(parcel).saturating_sub(kept) })
    }

    fn requests(&mut self, cutter: &Cutter, runs: Vec<Range<usize>>, source: LabelSource<'_>) -> Result<Round, String> {
        let (rows, is_v2) = (&cutter.rows, self.to.config.is_v2());
        let ids = Vec::from_iter(runs.iter().map(|run| rows[run.start].series));
        let (mut runs, mut unknown) = (runs.into_iter(), None);
        let (mut requests, mut request, mut count) = (Round::new(), Vec::new(), 0);
        source.visit(&ids, |series, canonical| {
            let Range { start, end } = runs.next().unwrap_or_default();
            let length = rows[start..end].partition_point(|row| !row.is_exemplar());
            if canonical.is_none() && length > 0 {
                unknown = Some(series);
            }
            let Some(labels) = canonical.and_then(|canonical| self.labels_of(series, canonical)) else { return };
            if count + length > cutter.limit {
                requests.push(std::mem::take(&mut request));
                count = 0;
            }
            count += length;
            let expired = rows[start..start + length].partition_point(|row| row.t() < cutter.oldest_ms);
            let (samples, exemplars) = (start + expired..start + length, start + length..end);
            // Version 2.0 forbids exemplars without a sample.
            if !(samples.is_empty() && (is_v2 || exemplars.is_empty())) {
                request.push(Run { series, labels: labels.into(), rows: Arc::clone(rows), samples, exemplars });
            }
        });
        match unknown {
            Some(id) => Err(format!("the parcel has left memory, and the labels of series {id} with it")),
            None => Ok(requests.into_iter().chain([request]).filter(|runs| !runs.is_empty()).collect()),
        }
    }

    /// Adds the external labels, and then relabels, as Prometheus does. `None` drops the series.
    fn labels_of<'a>(&'a mut self, id: u32, stored: &'a str) -> Option<&'a str> {
        let (to, known) = (&self.to, &mut self.relabelled);
        if !known.changed.contains_key(&id) {
            let canonical = with_external(stored, &to.external_labels, &mut self.text);
            if to.relabeller.is_empty() || known.unchanged.contains(id) {
                return Some(canonical);
            }
            let mut builder = Labels::from_sorted(LabelIter::over(canonical)).to_builder();
            match to.relabeller.apply(&mut builder).then(|| builder.build()).filter(|labels| !labels.is_empty()) {
                Some(labels) if labels.canonical() == canonical => {
                    known.unchanged.insert(id);
                    return Some(canonical);
                }
                Some(labels) => _ = known.changed.insert(id, labels),
                None => _ = known.dropped.insert(id),
            }
        }
        known.changed.get(&id).map(Labels::canonical)
    }
}
