//! What the senders of a tenant say of their samples at one moment.
//!
//! *Invariants:* the senders that are on time count as one source, so their number costs a group nothing.
//!
//! *Not here:* the decision (`completeness`), the series of a silent sender (`silence`).

use std::collections::BTreeSet;

use super::completeness::Source;
use super::trace::Trace;
use crate::alerting::messages::Sender;
use crate::ingest::lag::MAX_LAG_MS;
use crate::model::cold::CollectTree;

/// Every group of a tenant allows for this much lag, because the jobs of a sender are known only from a sample.
const COMMON_WAIT_MS: i64 = 15_000;

pub(super) struct SenderSources {
    /// For all senders, as far as they are on time.
    common: Source,
    /// Those that are further behind, and still awaited.
    behind: Vec<(Source, Sender)>,
    /// For all senders that are silent, or have been. Nothing waits for it.
    pub missing: Source,
    pub count: usize,
    /// Programs of which a sender without a queue has ended lately. Its fellows come and go, like the pods of a
    /// deployment, and rules that waited for each would always be late.
    ending: BTreeSet<String>,
}

impl SenderSources {
    /// An ended sender counts for `tolerance_ms`.
    pub(super) fn new(senders: &[&Sender], now_ms: i64, tolerance_ms: i64, is_flapping: bool) -> Self {
        let has_ended = |sender: &&&Sender| {
            let is_recent = now_ms - sender.heard_ms() < tolerance_ms.max(2 * MAX_LAG_MS);
            sender.is_overdue(now_ms) && is_recent && !sender.has_queue() && sender.patience_ms(now_ms) == 0
        };
        let programs: BTreeSet<&str> = senders.iter().filter(has_ended).map(|sender| sender.program()).collect_tree();
        let ending = programs.into_iter().map(str::to_owned).collect_tree();
        let missing = Source { complete_ms: i64::MAX, patience_ms: 0, is_overdue: true };
        let mut all = Self { common: Source::until(now_ms), behind: Vec::new(), missing, count: senders.len(), ending };
        for sender in senders {
            let is_overdue = sender.is_overdue(now_ms);
            for (start_ms, _) in sender.silences(now_ms, tolerance_ms) {
                all.missing.complete_ms = all.missing.complete_ms.min(start_ms);
            }
            let patience_ms = all.patience_ms(sender, now_ms);
            if patience_ms == 0 {
                continue;
            }
            let complete_ms = sender.complete_ms(now_ms, is_flapping);
            let usual_ms = if is_overdue { sender.usual_wait_ms(now_ms) } else { patience_ms };
            let common_ms = complete_ms.max(now_ms - usual_ms.min(COMMON_WAIT_MS));
            all.common.complete_ms = all.common.complete_ms.min(common_ms);
            if complete_ms < common_ms {
                all.behind.push((Source { complete_ms, patience_ms, is_overdue }, (*sender).clone()));
            }
        }
        all
    }

    pub(super) fn patience_ms(&self, sender: &Sender, now_ms: i64) -> i64 {
        let is_ending = || !sender.has_queue() && self.ending.contains(sender.program());
        if sender.is_overdue(now_ms) && is_ending() { 0 } else { sender.patience_ms(now_ms) }
    }

    pub(super) fn has_laggards(&self) -> bool {
        !self.behind.is_empty()
    }

    /// The sources of rules that read `trace`, or anything. `age_ms` has passed since they were listed.
    pub(super) fn read_by(&self, trace: Option<&Trace>, age_ms: i64) -> impl Iterator<Item = Source> {
        let is_read = move |sender: &Sender| {
            trace.is_none_or(|trace| trace.selectors.values().any(|selector| sender.is_known_to_feed(selector)))
        };
        // Without senders, no time is awaited.
        let common = (self.count > 0).then_some(Source { patience_ms: COMMON_WAIT_MS + age_ms, ..self.common });
        self.behind.iter().filter(move |(_, sender)| is_read(sender)).map(|(source, _)| *source).chain(common)
    }
}
