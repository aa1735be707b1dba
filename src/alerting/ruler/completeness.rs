//! Decides whether the input of rules is complete at a time, from what their sources say of themselves.
//!
//! *Invariants:* no clock and no state is read. No source delays a time by more than [`MAX_LAG_MS`].
//!
//! *Not here:* the sources, which are senders and scraping nodes (`waits`), the import (`awaited_history`) and other
//! rules (`write_queue`); which alerts are kept (`silence`).

use metrolith_ingest::lag::MAX_LAG_MS;
use metrolith_model::TimeRange;

/// Something that delivers samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Source {
    /// Its samples before this time may still come. Nothing waits for them.
    pub since_ms: i64,
    /// Its samples up to this time are stored.
    pub complete_ms: i64,
    /// How long rules wait for a later time.
    pub patience_ms: i64,
    /// It is further behind than usual, and may have stopped.
    pub is_overdue: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Evaluate,
    /// Evaluate, and keep the alerts that depend on the missing samples.
    Keep,
    /// Wait, unless that would delay a page.
    WaitForOverdue,
    Wait,
}

impl Source {
    /// One that rules wait for as long as they may.
    pub(super) fn until(complete_ms: i64) -> Self {
        Self { since_ms: i64::MIN, complete_ms, patience_ms: MAX_LAG_MS, is_overdue: false }
    }

    /// One that rules do not wait for.
    pub(super) fn stopped_at(complete_ms: i64) -> Self {
        Self { patience_ms: 0, is_overdue: true, ..Self::until(complete_ms) }
    }

    /// One that delivers its newest samples first.
    pub(super) fn since(since_ms: i64) -> Self {
        Self { since_ms, ..Self::stopped_at(i64::MAX) }
    }

    fn evaluable_until_ms(&self, now_ms: i64) -> i64 {
        self.complete_ms.max(now_ms - self.patience_ms.clamp(0, MAX_LAG_MS))
    }
}

/// What to do at `now_ms` with rules that read the times `read` of `sources`.
pub(super) fn judge(sources: &[Source], read: TimeRange, now_ms: i64) -> Verdict {
    let of_source = |source: &Source| match read.end > source.evaluable_until_ms(now_ms) {
        true if source.is_overdue => Verdict::WaitForOverdue,
        true => Verdict::Wait,
        false if read.start < source.since_ms || read.end > source.complete_ms => Verdict::Keep,
        false => Verdict::Evaluate,
    };
    sources.iter().map(of_source).max().unwrap_or(Verdict::Evaluate)
}

/// The newest time for which [`judge`] does not wait. It may jump, in either direction.
pub(super) fn evaluable_until_ms<'a>(sources: impl IntoIterator<Item = &'a Source>, now_ms: i64) -> i64 {
    sources.into_iter().map(|source| source.evaluable_until_ms(now_ms)).fold(now_ms, i64::min)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: i64 = 1_000_000;
    const RANGE_MS: i64 = 60_000;

    fn sources() -> impl Strategy<Value = Vec<Source>> {
        let since = prop_oneof![Just(i64::MIN), NOW - 400_000..NOW];
        let source = (since, NOW - 200_000..NOW + 5000, prop_oneof![Just(0), 0..100_000_i64], any::<bool>());
        let source = source.prop_map(|(since_ms, complete_ms, patience_ms, is_overdue)| Source {
            since_ms,
            complete_ms,
            patience_ms,
            is_overdue,
        });
        prop::collection::vec(source, 0..5)
    }

    /// For a rule at `t` that reads a range.
    fn judge(sources: &[Source], t: i64, now_ms: i64) -> Verdict {
        super::judge(sources, TimeRange::new(t - RANGE_MS, t), now_ms)
    }

    proptest! {
        #[test]
        fn incomplete_input_is_never_trusted_and_never_awaited_for_long(all in sources(), t in NOW - 100_000..=NOW) {
            let verdict = judge(&all, t, NOW);
            prop_assert_eq!(verdict == Verdict::Evaluate, all.iter().all(|one| one.since_ms <= t - RANGE_MS && t <= one.complete_ms));
            prop_assert_eq!(verdict <= Verdict::Keep, t <= evaluable_until_ms(&all, NOW));
            prop_assert!(judge(&all, t, t + MAX_LAG_MS) <= Verdict::Keep);
            let punctual = all.iter().filter(|source| !source.is_overdue);
            prop_assert_eq!(verdict == Verdict::Wait, t > evaluable_until_ms(punctual, NOW));
        }

        #[test]
        fn time_and_samples_only_help(all in sources(), t in NOW - 100_000..=NOW, more_ms in 0..100_000_i64) {
            let verdict = judge(&all, t, NOW);
            let advanced = Vec::from_iter(all.iter().map(|one| Source {
                since_ms: one.since_ms.saturating_sub(more_ms),
                complete_ms: one.complete_ms + more_ms,
                ..*one
            }));
            prop_assert!(judge(&advanced, t, NOW) <= verdict);
            prop_assert!(judge(&all, t, NOW + more_ms) <= verdict);
            prop_assert!(judge(&all, t - more_ms, NOW) <= verdict.max(Verdict::Keep));
            prop_assert!(judge(all.get(1..).unwrap_or_default(), t, NOW) <= verdict);
        }
    }
}
