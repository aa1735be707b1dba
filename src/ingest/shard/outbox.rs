//! Puts what a shard stores into its outbox, and applies the entries that move its positions.
//!
//! *Invariants:* a sample is queued only when it is stored for the first time. So neither a retry nor a circle of
//! mirrors sends it again.
//!
//! *Not here:* the queues (`head::outbox`), sending (`sending`).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use super::entry::{RowKind, Section, SectionBuilder, SeriesRef, UPDATE_OUTBOX, VERSION};
use super::machine::ShardState;
use metrolith_model::codec::Malformed;
use metrolith_model::{HistogramRow, SampleRow, SeriesId, TenantId};
use metrolith_storage::head::messages::update::Change;
use metrolith_storage::head::messages::{Record, Sent, Update};

/// The reply to [`Change::Ask`] or [`Change::AskBefore`] once the shard has sent all that was asked about.
pub const FINISHED: &[u8] = &[1];

pub fn update_entry(update: &Update) -> Bytes {
    [vec![VERSION, UPDATE_OUTBOX], update.encode_to_vec()].concat().into()
}

/// Returns `None` for an entry of another kind.
pub(super) fn decode_update(entry: &[u8]) -> Option<Result<Update, Malformed>> {
    let message = entry.strip_prefix(&[VERSION, UPDATE_OUTBOX])?;
    Some(Update::decode(message).map_err(|_| Malformed { what: "update of an outbox", at: 2 }))
}

/// Applies arbitrary bytes as an update of a queue that has parcels, for the fuzz target. Returns whether they are one.
#[cfg(any(test, feature = "testkit"))]
pub fn apply_arbitrary_update(entry: &[u8]) -> bool {
    let Some(Ok(update)) = decode_update(entry) else { return false };
    let mut state = ShardState::new(metrolith_storage::head::Head::new(Default::default(), 0));
    for pushed in 1..=3 {
        state.head.outbox.queue_mut(&update.tenant).push(Record::default(), 1);
        state.update_outbox(update.clone());
        let unsent = state.head.outbox.queue_mut(&update.tenant).unsent("").map(|(_, parcel)| parcel.samples);
        assert!(unsent.sum::<u64>() <= pushed, "BUG: an update has added samples");
    }
    true
}

impl ShardState {
    pub(super) fn update_outbox(&mut self, update: Update) -> Bytes {
        let outbox = &mut self.head.outbox;
        if let Some(Change::Ask(name)) = &update.change {
            let has_more = outbox.queue(&update.tenant).is_some_and(|queue| queue.unsent(name).next().is_some());
            return Bytes::from_static(if self.ledger.sealed && !has_more { FINISHED } else { &[0] });
        }
        if let Some(Change::AskBefore(Sent { destination, parcel })) = &update.change {
            let next = outbox.queue(&update.tenant).and_then(|queue| queue.unsent(destination).next());
            return Bytes::from_static(if next.is_none_or(|(next, _)| next >= *parcel) { FINISHED } else { &[0] });
        }
        outbox.queue_mut(&update.tenant).update(update);
        Bytes::new()
    }

    /// Queues an applied section of samples, if its kind says so. `verdicts` has its skipped and late rows.
    pub(super) fn queue_samples(&mut self, section: &Section<'_>, new_ids: &[SeriesId], mut verdicts: Record) {
        let samples = section.rows() - verdicts.skipped_rows.len();
        if !section.kind.is_sent_on() || (samples == 0 && (section.rows() > 0 || !section.has_exemplars())) {
            return;
        }
        verdicts.skipped_rows.sort_unstable();
        verdicts.late_rows.sort_unstable();
        let record = Record {
            section: Bytes::copy_from_slice(section.bytes),
            is_own: section.kind == RowKind::OwnSamples,
            new_ids: new_ids.iter().map(|id| id.0).collect(),
            ..verdicts
        };
        self.head.outbox.queue_mut(section.tenant).push(record, samples as u64);
    }

    /// Queues the samples that the head has made of deltas since the last call.
    pub(super) fn queue_totals(&mut self) {
        let mut sections = BTreeMap::<TenantId, SectionBuilder>::new();
        for total in std::mem::take(&mut self.head.outbox.totals) {
            let (section, series, t) =
                (sections.entry(total.tenant).or_default(), SeriesRef::Known(total.series.0), total.t);
            match total.histogram {
                Some(h) => section.histogram(series, &HistogramRow { t, h, start: 0 }),
                None => section.float(series, &SampleRow { t, v: total.float, start: 0 }),
            }
        }
        for (tenant, section) in sections {
            let (samples, section) = (section.rows(), section.finish(tenant.as_str(), 0).into());
            self.head.outbox.queue_mut(tenant.as_str()).push(Record { section, ..Record::default() }, samples);
        }
    }
}
