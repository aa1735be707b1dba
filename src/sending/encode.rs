//! Turns a parcel into the requests for one destination.
//!
//! *Invariants:* where requests are cut depends only on the parcel and the settings. Requests of one round share no
//! series, so they can be sent at once. Late samples have a round of their own, because a receiver may refuse them.
//!
//! *Not here:* protobuf (`wire`).

use std::sync::Arc;

use foldhash::HashMap;
use roaring::RoaringBitmap;

use super::destination::Destination;
use super::rows::{self, LabelSource, Row, Value};
use super::wire::{Body, Writer};
use crate::model::Labels;
use crate::model::labels::{LabelIter, push_canonical};
use crate::proto::outbox::Parcel;

/// Outcomes of relabelling are forgotten after this long, and those of ended series with them.
const MEMORY_MS: i64 = 3_600_000;

#[derive(Default)]
pub(super) struct Requests {
    pub rounds: Vec<Vec<Body>>,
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
        let (histograms, exemplars) = (config.sends_histograms(), config.sends_exemplars());
        rows.retain(|row| match row.value {
            _ if self.relabelled.dropped.contains(row.series) => false,
            Value::Float(_) => true,
            Value::Histogram(_) => histograms,
            Value::Exemplar(_) => exemplars,
        });
        let oldest_ms = match config.queue_config.sample_age_limit.as_millis() as i64 {
            0 => i64::MIN,
            limit => now_ms.saturating_sub(limit),
        };
        let (limit, mut rounds) = (config.queue_config.max_samples_per_send.max(1), Vec::new());
        let length = |rows: &[Row]| if rows.get(limit).is_none_or(Row::is_exemplar) { rows.len() } else { limit };
        for rows in rows.chunk_by(|a, b| a.is_late == b.is_late) {
            // A series that is longer than a request goes on in the next round.
            let mut series = Vec::from_iter(rows.chunk_by(|a, b| a.series == b.series));
            while !series.is_empty() {
                rounds.push(self.round(series.iter().map(|rows| &rows[..length(rows)]), source, oldest_ms)?);
                series.retain_mut(|rows| rows.split_off(..length(rows)).is_some() && !rows.is_empty());
            }
        }
        let kept = rounds.iter().flatten().map(|body| body.samples).sum();
        Ok(Requests { rounds, dropped: self.to.samples_in(parcel).saturating_sub(kept) })
    }

    fn round<'a>(
        &mut self,
        mut series: impl Iterator<Item = &'a [Row]> + Clone,
        source: LabelSource<'_>,
        oldest_ms: i64,
    ) -> Result<Vec<Body>, String> {
        let ids = Vec::from_iter(series.clone().map(|rows| rows[0].series));
        let (metadata, limit) = (self.to.metadata.load_full(), self.to.config.queue_config.max_samples_per_send);
        let (mut writer, mut bodies, mut count) = (Writer::new(self.to.config.is_v2(), &metadata), Vec::new(), 0);
        source.visit(&ids, |id, canonical| {
            let rows = series.next().unwrap_or_default();
            let (samples, exemplars) = rows.split_at(rows.partition_point(|row| !row.is_exemplar()));
            if canonical.is_none() && !samples.is_empty() {
                bodies.push(Err(format!("the parcel has left memory, and the labels of series {id} with it")));
            }
            let Some(labels) = canonical.and_then(|canonical| self.labels_of(id, canonical)) else { return };
            if count + samples.len() > limit {
                bodies.extend(writer.finish());
                count = 0;
            }
            count += samples.len();
            writer.series(labels, &samples[samples.partition_point(|row| row.t() < oldest_ms)..], exemplars);
        });
        bodies.into_iter().chain(writer.finish()).collect()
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

/// A label of the series wins.
fn with_external<'a>(stored: &'a str, external: &Labels, out: &'a mut String) -> &'a str {
    if external.is_empty() {
        return stored;
    }
    out.clear();
    let mut own = LabelIter::over(stored);
    for (name, value) in external.iter() {
        let (before, mut ahead) = (own.rest(), own.clone());
        while ahead.next().is_some_and(|(next, _)| next < name) {
            own = ahead.clone();
        }
        out.push_str(&before[..before.len() - own.rest().len()]);
        if own.clone().next().is_none_or(|(next, _)| next != name) {
            push_canonical(out, name, value);
        }
    }
    out.push_str(own.rest());
    out
}
