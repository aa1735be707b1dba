//! Removes a time range from series.
//!
//! *Invariants:* afterwards the head behaves as if it had never received the removed samples: their timestamps can be
//! written again, a series without samples is retired, and a generation without samples is no longer listed, unless
//! an exemplar outside the range needs them (`carriers`).
//!
//! *Not here:* resolving selectors and ordering deletes (`ingest::delete`).

use roaring::RoaringBitmap;

use super::core::Head;
use super::exemplars::ExemplarEntry;
use super::flush::Generations;
use super::ooo::OooBuffer;
use super::reader::HeadReader;
use super::series::MemSeries;
use super::trash::{BagId, BagWriter};
use super::window::{HeadWindows, window_of};
use metrolith_model::chunk::Chunk;
use metrolith_model::{Columns, Matcher, TenantId, TimeRange};

impl HeadReader<'_> {
    /// The ids of the series that match all matchers.
    #[inline]
    pub fn series_ids(&mut self, matchers: &[Matcher]) -> RoaringBitmap {
        self.matching(matchers)
    }
}

impl Head {
    /// Removes the samples and exemplars in `range` from those of the tenant's series that are in `ids`.
    pub fn delete(&mut self, tenant: &TenantId, ids: &RoaringBitmap, range: TimeRange) {
        self.delete_to_trash(tenant, ids, range, None);
    }

    /// Like [`Self::delete`]. With the version of a delete, puts what it removes into the trash.
    pub fn delete_to_trash(&mut self, name: &TenantId, ids: &RoaringBitmap, range: TimeRange, version: Option<u64>) {
        let Some(tenant) = self.tenant(name) else { return };
        let (mut empty_slots, mut bags) = (Vec::new(), BagWriter::default());
        for slot in ids.iter().filter_map(|id| self.ids.get(id)) {
            let Some(series) = self.slab.get_mut(slot).filter(|series| series.tenant == tenant.0) else { continue };
            let removed =
                series.counted((&mut self.series_bytes, &mut self.tenants), |it| it.delete(range, &mut self.windows));
            if series.is_empty() {
                empty_slots.push(slot);
            }
            if let Some(series) = self.slab.get(slot).filter(|_| version.is_some() && !removed.is_empty()) {
                bags.push(&self.labels_of(series), &removed, &[]);
            }
        }
        if let Some(delete) = version {
            let is_unflushed = |entry: &ExemplarEntry| {
                let (window, generation) = entry.carrier();
                ids.contains(entry.series) && self.windows.contains(window, generation)
            };
            for series in self.exemplars_where(&self.tenants[tenant.0 as usize], range, is_unflushed) {
                bags.push(&series.labels, &[], &series.exemplars);
            }
            self.trash.extend((0..).map(|number| BagId { tenant: name.clone(), delete, number }).zip(bags.finish()));
        }
        let exemplars = &mut self.tenants[tenant.0 as usize].exemplars;
        exemplars.retain(|entry| !(ids.contains(entry.series) && range.contains(entry.exemplar.t)));
        if self.windows.list().iter().any(|window| window.samples == 0) {
            let carriers = self.carried_exemplars().map(|entry| entry.carrier()).collect();
            self.windows.remove_empty(&carriers);
        }
        self.retire(&empty_slots, &Generations::default());
        self.shrink();
    }
}

impl MemSeries {
    /// Returns the removed samples.
    fn delete(&mut self, range: TimeRange, windows: &mut HeadWindows) -> Vec<Chunk> {
        self.seal_overlapping(range);
        let (mut decoded, mut removed) = (Columns::default(), Vec::new());
        for sealed in std::mem::take(&mut self.sealed) {
            let (chunk, generation) = (&sealed.chunk, sealed.generation);
            let Some(window) = window_of(chunk.first_t()).filter(|_| range.overlaps(&chunk.range())) else {
                self.push_sealed(sealed.chunk, generation);
                continue;
            };
            if range.contains(chunk.first_t()) && range.contains(chunk.last_t()) {
                windows.subtract(window, generation, chunk.len() as u64);
                removed.push(sealed.chunk);
                continue;
            }
            decoded.clear();
            let result = chunk.decode(&mut decoded);
            assert!(result.is_ok(), "BUG: a chunk in memory was encoded here or verified on restore: {result:?}");
            // An out-of-order buffer serves here only to encode samples as chunks.
            let [inside, outside] = [true, false].map(|is_inside| {
                let (mut samples, mut buffer) = (Columns::default(), OooBuffer::new(window, generation));
                samples.append_where(&decoded, |t| range.contains(t) == is_inside);
                buffer.add_columns(&samples);
                buffer
            });
            windows.subtract(window, generation, inside.len() as u64);
            removed.extend(inside.pack());
            outside.pack().into_iter().for_each(|chunk| self.push_sealed(chunk, generation));
        }
        if !self.is_open() {
            // Lower the newest timestamp to that of the remaining samples, so that the deleted range can be written
            // again in order.
            let buffered = self.extra.iter().flat_map(|extra| &extra.ooo).map(|buffer| buffer.range().end);
            let newest = self.sealed.iter().map(|sealed| sealed.chunk.last_t()).chain(buffered).max();
            self.floats.set_last_t(newest.unwrap_or(i64::MIN));
        }
        removed
    }

    /// Turns the open chunk and the out-of-order buffers into sealed chunks, if they overlap `range`.
    fn seal_overlapping(&mut self, range: TimeRange) {
        if self.open_chunk().is_some_and(|chunk| range.overlaps(&chunk.range())) {
            self.seal();
        }
        let Some(extra) = &mut self.extra else { return };
        let buffers: Vec<OooBuffer> = extra.ooo.extract_if(.., |buffer| range.overlaps(&buffer.range())).collect();
        for buffer in buffers {
            buffer.pack().into_iter().for_each(|chunk| self.push_sealed(chunk, buffer.generation));
        }
        self.drop_unused_extra();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::head::{HeadOptions, Verdict};
    use metrolith_model::Labels;
    use metrolith_model::time::WINDOW_MS;

    /// Timestamps are multiples of this, so that 60 of them span three windows.
    const STEP_MS: i64 = WINDOW_MS / 20;

    fn samples_of(head: &Head, series: i64) -> Vec<(i64, f64)> {
        let matchers = [Matcher::equal("n", &series.to_string())];
        let (mut samples, mut chunk) = (Vec::new(), Columns::default());
        for series in head.select(&TenantId::anonymous(), &matchers, TimeRange::all()) {
            let mut cursor = series.into_cursor();
            while cursor.next(&mut chunk).unwrap() {
                samples.extend(chunk.timestamps.iter().copied().zip(chunk.values.iter().copied()));
            }
        }
        samples
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_head_with_deletes_behaves_as_a_map(steps in prop::collection::vec((0..10, 0..2i64, 0..60i64, 0..40i64), 0..80)) {
            let (tenant, mut head) = (TenantId::anonymous(), Head::new(HeadOptions::default(), 1));
            let mut expected: [BTreeMap<i64, f64>; 2] = Default::default();
            for (value, (action, series, from, length)) in steps.into_iter().enumerate() {
                let (t, value, expected) = (from * STEP_MS, value as f64, &mut expected[series as usize]);
                match action {
                    0 => drop(head.close(metrolith_model::time::window_start(t))),
                    1 | 2 => {
                        let matchers = [Matcher::equal("n", &series.to_string())];
                        let ids = HeadReader::new(&mut &head, &tenant).series_ids(&matchers);
                        let range = TimeRange::new(t, t + length * STEP_MS);
                        head.delete(&tenant, &ids, range);
                        expected.retain(|t, _| !range.contains(*t));
                    }
                    _ => {
                        let labels = Labels::from_pairs([("n", series.to_string())]);
                        let id = head.get_or_create(&tenant, series as u64, labels.canonical());
                        let verdict = if expected.contains_key(&t) { Verdict::Conflict } else { Verdict::Accepted };
                        prop_assert_eq!(head.append_float(id, t, value, 0, i64::MAX), verdict);
                        expected.entry(t).or_insert(value);
                    }
                }
                head.check_invariants();
                prop_assert_eq!(samples_of(&head, series), expected.clone().into_iter().collect::<Vec<_>>());
            }
            prop_assert_eq!(head.stats().series, expected.iter().filter(|samples| !samples.is_empty()).count());
            let mut snapshot = Vec::new();
            head.snapshot().write(&mut snapshot).unwrap();
            let restored = Head::restore(&mut &snapshot[..], 2).unwrap();
            prop_assert_eq!([0, 1].map(|n| samples_of(&restored, n)), [0, 1].map(|n| samples_of(&head, n)));
        }
    }
}
