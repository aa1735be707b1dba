//! Tells whether a sample comes from a second sender of its series, which only its start timestamp reveals.
//!
//! *Terms:* the *holder* of a series is the sender of its newest sample.
//!
//! *Invariants:* a sender that has started later takes the series over, because a restart looks the same. The answer
//! depends only on the open chunk, which is equal on all replicas. Without one, the series has no holder.
//!
//! *Not here:* which samples are checked (`ingest::shard::row_kind`), labels for senders (`ingest::decode`).

use super::core::Head;
use metrolith_model::SeriesId;

/// A holder that is silent for this long has ended, as its series has for a query.
const SILENCE_MS: i64 = 300_000;

impl Head {
    /// Whether a sample at `t` with this start timestamp would mix with those of the series' holder.
    #[inline]
    pub fn is_of_second_sender(&self, id: SeriesId, t: i64, start: i64) -> bool {
        let Some(series) = self.ids.get(id.0).and_then(|slot| self.slab.get(slot)) else { return false };
        let held_since = series.extra.as_ref().map_or(0, |extra| extra.starts.last());
        if start == held_since || start == 0 || held_since == 0 || is_wavering(start, held_since) {
            return false;
        }
        let newest_t = series.floats.last_t();
        if t > newest_t {
            start < held_since && t.saturating_sub(newest_t) < SILENCE_MS
        } else {
            // What precedes the holder's start is the backlog of its predecessor.
            t > held_since
        }
    }
}

/// Linux tells its boot time in whole seconds, so a start that is computed from it can differ by one between two reads.
fn is_wavering(a: i64, b: i64) -> bool {
    (999..=1001).contains(&a.abs_diff(b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::HeadOptions;
    use metrolith_model::labels::series_hash;
    use metrolith_model::{Labels, TenantId};

    #[test]
    fn only_a_sender_that_runs_beside_the_holder_is_a_second_one() {
        let (mut head, labels) = (Head::new(HeadOptions::default(), 0), Labels::from_pairs([("__name__", "m")]));
        let tenant = TenantId::anonymous();
        let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
        assert!(!head.is_of_second_sender(id, 90_000, 10_000), "a new series");
        head.append_float(id, 100_000, 1.0, 50_000, i64::MAX);
        for (t, start, is_second, case) in [
            (110_000, 10_000, true, "an older replica"),
            (110_000, 49_990, true, "a replica of the same rollout"),
            (100_000, 10_000, true, "an older replica, at the same time"),
            (90_000, 10_000, true, "an older replica, late"),
            (90_000, 60_000, true, "a younger replica, late"),
            (110_000, 50_000, false, "the holder"),
            (90_000, 50_000, false, "the holder, late"),
            (110_000, 49_000, false, "the holder, with another boot time"),
            (110_000, 105_000, false, "a restart"),
            (110_000, 60_000, false, "a rollout"),
            (40_000, 10_000, false, "the backlog of a predecessor"),
            (400_000, 10_000, false, "an older replica that has outlived the holder"),
            (110_000, 0, false, "no start"),
        ] {
            assert_eq!(head.is_of_second_sender(id, t, start), is_second, "{case}");
        }
    }
}
