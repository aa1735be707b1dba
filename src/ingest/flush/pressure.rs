//! Estimates how much memory closing windows early would free on a node under memory pressure.
//!
//! *Invariants:* series that still receive samples do not count as freeable, because their next sample recreates them.
//! The estimate is approximate. A single flush may free less, so a test requires only that one of two consecutive
//! flushes frees three quarters of the estimate.
//!
//! *Not here:* closing and flushing, and how often that happens (`flush::flusher`).

use std::collections::BTreeSet;

use metrolith_model::cold::CollectTree;
use metrolith_storage::head::{Head, WindowInfo, WindowState};

/// Memory of the heads of a node.
#[derive(Debug, Default)]
pub(crate) struct HeadMemory {
    pub(crate) used: u64,
    /// Bytes that a flush of all open windows would free: their samples, and series that are not being written.
    freeable: u64,
    /// Bytes of samples in open windows.
    samples: u64,
}

impl HeadMemory {
    /// Adds a head to the totals and returns its open windows.
    pub(crate) fn add(&mut self, head: &Head) -> Vec<WindowInfo> {
        let mut open = head.windows();
        open.retain(|window| window.state == WindowState::Open);
        let (stats, samples) = (head.stats(), open.iter().map(|window| window.bytes).sum::<u64>());
        let (used, series) = (stats.bytes as u64, stats.series as u64);
        // Totals of delta points outlive a flush.
        let series_bytes = used.saturating_sub(samples + head.totals().heap_bytes() as u64);
        // Hash tables shrink in steps, so count only three quarters of a series' memory.
        let bytes_per_series = series_bytes / series.max(1) / 4 * 3;
        self.used += used;
        self.samples += samples;
        self.freeable += samples + bytes_per_series * series.saturating_sub(head.written_series());
        open
    }

    /// Bytes to free to bring the heads down to five eighths of their limit, or as near as possible. `threshold` is
    /// three quarters of the limit. Returns `None` if less than an eighth of the limit can be freed, unless less
    /// takes the heads clearly below the ten eighths at which they refuse pushed samples.
    pub(crate) fn bytes_to_free(&self, threshold: u64) -> Option<u64> {
        let eighth_of_limit = threshold / 6;
        let target_bytes = self.used.saturating_sub(eighth_of_limit * 5);
        let needed =
            self.used.checked_sub(eighth_of_limit * 10).map_or(u64::MAX, |excess| excess + eighth_of_limit / 4);
        (self.freeable >= needed.min(eighth_of_limit)).then(|| target_bytes.min(self.freeable))
    }

    /// Bytes of samples to flush in order to free `freed` bytes. This can be less, because a flush also frees series.
    pub(crate) fn sample_bytes_for(&self, freed: u64) -> u64 {
        freed / (self.freeable / self.samples.max(1)).max(1)
    }
}

/// Picks the largest windows until they add up to `target_bytes`.
pub(crate) fn largest_windows<Window: Ord>(mut windows: Vec<(u64, Window)>, target_bytes: u64) -> BTreeSet<Window> {
    windows.sort_unstable_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
    let mut sum = 0;
    let selected = windows.into_iter().take_while(|(bytes, _)| {
        let is_needed = sum < target_bytes;
        sum += bytes;
        is_needed
    });
    selected.map(|(_, window)| window).collect_tree()
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::{Rng, SeededRng};
    use metrolith_model::labels::series_hash;
    use metrolith_model::{Labels, TenantId};
    use metrolith_storage::head::HeadOptions;

    /// Writes one minute of samples. Each churning series is replaced by a new one after `lifetime_minutes`.
    fn write_minute(head: &mut Head, minute: u64, stable_series: u64, churning_series: u64, lifetime_minutes: u64) {
        let tenant = TenantId::anonymous();
        let churning_names = (0..churning_series).map(|n| format!("pod-{n}-{}", (minute + n) / lifetime_minutes));
        for name in (0..stable_series).map(|n| format!("node-{n}")).chain(churning_names) {
            let labels = Labels::from_pairs([("__name__", "m"), ("instance", name.as_str())]);
            let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
            for second in (0..60).step_by(15) {
                let t = (minute * 60 + second) as i64 * 1000;
                head.append_float(id, t, (t % 977) as f64 * 0.37, 0, i64::MAX);
            }
        }
        head.count_active(|_| 20);
    }

    #[test]
    fn single_sample_series_become_freeable_after_two_minutes() {
        let mut head = Head::new(HeadOptions::default(), 0);
        let tenant = TenantId::anonymous();
        for n in 0..2000 {
            let labels = Labels::from_pairs([("__name__", "m"), ("i", n.to_string().as_str())]);
            let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
            head.append_float(id, 1000, 0.5, 0, i64::MAX);
        }
        let mut is_freeable_next_minute = || {
            head.count_active(|_| 20);
            let mut memory = HeadMemory::default();
            memory.add(&head);
            memory.bytes_to_free(memory.used / 4 * 3).is_some()
        };
        assert_eq!(
            [is_freeable_next_minute(), is_freeable_next_minute(), is_freeable_next_minute()],
            [false, true, true]
        );
    }

    #[test]
    fn a_small_flush_is_made_only_if_it_lets_writes_resume() {
        let freed = |(used, freeable)| HeadMemory { used, freeable, samples: freeable }.bytes_to_free(600);
        assert_eq!([(990, 90), (1010, 90), (1010, 20), (1100, 90)].map(freed), [None, Some(90), None, None]);
    }

    #[test]
    fn early_flushes_free_the_estimated_memory() {
        let (mut flushes, mut skipped_flushes) = (0, 0);
        for seed in 0..6 {
            let rng = SeededRng::new(seed);
            let (stable_series, churning_series, lifetime_minutes) =
                (rng.below(400), rng.below(400), 2 + rng.below(40));
            let (threshold, mut head, mut consecutive_misses) = (300_000, Head::new(HeadOptions::default(), 0), 0);
            for minute in 0..120 {
                write_minute(&mut head, minute, stable_series, churning_series, lifetime_minutes);
                let mut memory = HeadMemory::default();
                let open = memory.add(&head);
                if memory.used <= threshold {
                    continue;
                }
                let Some(estimate) = memory.bytes_to_free(threshold) else {
                    skipped_flushes += 1;
                    continue;
                };
                let windows = open.iter().map(|window| (window.bytes, window.start)).collect();
                for start in largest_windows(windows, memory.sample_bytes_for(estimate)) {
                    let generation = head.close(start).unwrap();
                    assert!(head.mark_flushed(start, generation));
                }
                let freed = memory.used.saturating_sub(head.bytes() as u64);
                // Hash tables this small have a fixed overhead that belongs to no series.
                consecutive_misses = if freed < estimate / 4 * 3 { consecutive_misses + 1 } else { 0 };
                flushes += 1;
                assert!(
                    consecutive_misses < 2,
                    "seed {seed}, minute {minute}: {freed} bytes of {estimate}, twice in a row"
                );
            }
        }
        assert!(
            flushes > 5 && skipped_flushes > 5,
            "{flushes} flushes, {skipped_flushes} skipped because they would free too little"
        );
    }
}
