//! Forwards rows to a shard's remote leader by series id. A node tries this first if it has a replica of the shard.
//!
//! Series that the replica knows are sent by id, as a ready log section, so the leader does not parse their labels.
//! Rows of new series, with their labels, and metadata travel in the same message as an *attachment*. The whole *part*
//! (a request's rows for one shard) then takes one round trip.
//!
//! *Invariants:* every row is either counted in the outcome or returned for resending with its labels.

use super::attempt::decode_outcome;
use super::rows::{MAX_PAYLOAD_BYTES, ShardRows};
use crate::outcome::WriteOutcome;
use crate::shard::ingester::{IngestRequest, KnownRows, Shard};
use crate::shard::reply::read_append_reply;
use metrolith_formats::proto::v1::{AppendReply, AppendRequest, AttachedRows};

/// A part, split by whether the local replica has ids for its series.
pub(super) struct PartById {
    known: KnownRows,
    unknown: ShardRows,
}

impl PartById {
    /// Returns `None` if no row can be sent by id.
    pub(super) fn split(request: IngestRequest<'_>, local: &Shard, part: &ShardRows) -> Option<Self> {
        // `series_out_of_order_ms` is an out-of-order limit per series. The leader needs the labels to check it.
        if request.series_out_of_order_ms.is_some() {
            return None;
        }
        let (known, rows) = local.known_rows(request, part.keyed())?;
        Some(Self { known, unknown: ShardRows { rows, keys: Vec::new(), metadata: part.metadata.clone(), ..*part } })
    }

    /// Encodes the message. If the attachment does not fit, it is left out, and [`Self::read_reply`] returns its rows.
    pub(super) fn message(&self, request: IngestRequest<'_>, local: &Shard, shards: u32) -> AppendRequest {
        let (group, section) = (local.group.id(), self.known.section.clone());
        let packed = (!self.unknown.is_empty()).then(|| self.unknown.pack(request, group).ok()).flatten();
        let attached = packed
            .filter(|packed| section.len() + packed.bytes.len() <= MAX_PAYLOAD_BYTES)
            .map(|packed| AttachedRows { rows: packed.bytes, uncompressed_bytes: packed.uncompressed });
        AppendRequest { section, attached, ..self.unknown.envelope(request, group, shards) }
    }

    /// Returns the outcome of the stored rows, and the rows to resend with their labels. Returns `None` if the leader
    /// did not accept the section; the entire part must then be resent.
    pub(super) fn read_reply(
        self,
        request: IngestRequest<'_>,
        reply: &AppendReply,
    ) -> Option<(WriteOutcome, ShardRows)> {
        if reply.failure.is_some() {
            return None;
        }
        let section_reply = read_append_reply(&reply.section_reply, 1).ok()?.pop()?;
        let mut outcome = WriteOutcome::default();
        // The leader may have removed a series from its head meanwhile. Its id is then unknown, so it needs its labels.
        let retired = self.known.tally_reply(request, &section_reply, &mut outcome);
        // A failure of the attachment is not classified here. If it persists, resending the rows reports it.
        let attached = reply.attached.as_deref().filter(|attached| attached.failure.is_none());
        let mut rest = match attached.and_then(|attached| decode_outcome(attached).ok()) {
            Some(stored) => {
                outcome.merge(&stored);
                ShardRows { kind: self.unknown.kind, priority: self.unknown.priority, ..ShardRows::default() }
            }
            None => self.unknown,
        };
        rest.rows.extend(retired);
        Some((outcome, rest))
    }
}
