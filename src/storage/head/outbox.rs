//! The replicated queues of samples that are yet to be sent on, one for each tenant.
//!
//! *Terms:* a *parcel* is a numbered run of log sections. A *position* is the first parcel that a destination lacks.
//!
//! *Invariants:*
//! - A sealed parcel never changes, so every leader makes the same requests of it. Only the last parcel can be open.
//! - The labels of a parcel in memory stay known, even if its series leave the head.
//! - A position follows its entry of `remote_write` through edits, whatever the entry's place in the file.
//! - A queue has its own clock, so neither a downtime nor a wrong wall clock expires anything.
//!
//! *Not here:* filling and storing the queues (`ingest::shard::outbox`), sending (`sending`).

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use super::core::Head;
use super::ooo::OooValue;
use super::series::MemSeries;
use crate::head::messages::update::Change;
use crate::head::messages::{Parcel, Position, Queue, Queues, Record, Retired, Span, Update};
use metrolith_model::{Histogram, SeriesId, TenantId};

/// A parcel is sealed at this size.
const PARCEL_BYTES: u64 = 1 << 20;
/// How long parcels wait for a destination that their leader does not have. Nodes get a new file one after the other.
const ORPHAN_MS: u64 = 3_600_000;

#[derive(Debug, Default)]
pub struct Outbox {
    pub queues: Queues,
    /// What the current entry has made of deltas, which its sections do not tell.
    pub totals: Vec<NewTotal>,
}

#[derive(Debug)]
pub struct NewTotal {
    pub tenant: TenantId,
    pub series: SeriesId,
    pub t: i64,
    pub float: f64,
    /// Takes the place of `float`.
    pub histogram: Option<Arc<Histogram>>,
}

impl Outbox {
    pub fn queue(&self, tenant: &str) -> Option<&Queue> {
        self.queues.by_tenant.get(tenant)
    }

    pub fn queue_mut(&mut self, tenant: &str) -> &mut Queue {
        self.queues.by_tenant.entry(tenant.to_owned()).or_default()
    }

    pub fn is_empty(&self) -> bool {
        self.queues.by_tenant.values().all(|queue| queue.parcels.is_empty())
    }

    /// The samples that some destination lacks.
    pub fn samples(&self) -> u64 {
        self.queues.by_tenant.values().flat_map(|queue| &queue.parcels).map(|parcel| parcel.samples).sum()
    }

    pub(super) fn note_total(&mut self, tenant: &TenantId, series: SeriesId, t: i64, value: &OooValue) {
        if self.queue(tenant.as_str()).is_some_and(|queue| queue.is_mirrored) {
            let (float, histogram) = match value {
                OooValue::Float(v) => (*v, None),
                OooValue::Histogram(h) => (0.0, Some(Arc::clone(h))),
            };
            self.totals.push(NewTotal { tenant: tenant.clone(), series, t, float, histogram });
        }
    }
}

impl Queue {
    pub fn end(&self) -> u64 {
        self.first + self.parcels.len() as u64
    }

    /// The parcels from `number` on, with their numbers.
    #[inline]
    pub fn since(&self, number: u64) -> impl Iterator<Item = (u64, &Parcel)> {
        (number.max(self.first)..).zip(&self.parcels[self.places(Span { first: number, end: u64::MAX })])
    }

    /// The parcels that a destination lacks. One without a position lacks all.
    pub fn unsent(&self, destination: &str) -> impl Iterator<Item = (u64, &Parcel)> {
        let next = self.positions.get(destination).map_or(0, |position| position.next);
        self.since(next).filter(|(_, parcel)| !parcel.is_dropped())
    }

    pub fn age_ms(&self, parcel: &Parcel) -> u64 {
        self.clock_ms.saturating_sub(parcel.opened_ms)
    }

    pub fn memory_bytes(&self) -> u64 {
        self.since(self.spilled_until).map(|(_, parcel)| parcel.bytes).sum()
    }

    pub fn push(&mut self, record: Record, samples: u64) {
        let open = self.parcels.pop_if(|last| !last.is_sealed);
        let mut parcel = open.unwrap_or(Parcel { opened_ms: self.clock_ms, ..Parcel::default() });
        parcel.samples += samples;
        parcel.own_samples += if record.is_own { samples } else { 0 };
        // The same on every platform, unlike `size_of`.
        let numbers = record.new_ids.len() + record.skipped_rows.len() + record.late_rows.len();
        parcel.bytes += (128 + record.section.len() + 4 * numbers) as u64;
        parcel.is_sealed = parcel.bytes >= PARCEL_BYTES;
        parcel.records.push(record);
        self.parcels.push(parcel);
    }

    pub fn update(&mut self, Update { destinations, is_mirrored, change, .. }: Update) {
        self.is_mirrored = is_mirrored;
        if let Some(Change::ElapsedMs(ms)) = change {
            self.clock_ms = self.clock_ms.saturating_add(ms);
        }
        self.follow_edits(&destinations);
        for name in destinations {
            self.positions.entry(name).or_insert(Position { next: self.first, named_ms: 0 }).named_ms = self.clock_ms;
        }
        match change {
            Some(Change::Seal(first)) => {
                let places = self.places(Span { first, end: first.saturating_add(1) });
                self.parcels[places].iter_mut().for_each(|parcel| parcel.is_sealed = true);
            }
            Some(Change::Sent(sent)) if sent.parcel < self.end() => {
                self.positions.entry(sent.destination).and_modify(|at| at.next = at.next.max(sent.parcel + 1));
            }
            Some(Change::Spilled(span)) => {
                let places = self.places(span);
                for parcel in self.parcels[places].iter_mut().filter(|parcel| !parcel.records.is_empty()) {
                    (parcel.records, parcel.bytes, parcel.spill) = (Vec::new(), 0, Some(span));
                }
                self.spilled_until = self.spilled_until.max(span.end);
            }
            Some(Change::Dropped(span)) => {
                let places = self.places(span);
                for parcel in &mut self.parcels[places] {
                    *parcel = Parcel { opened_ms: parcel.opened_ms, is_sealed: true, ..Parcel::default() };
                }
            }
            Some(Change::ElapsedMs(_) | Change::Sent(_) | Change::Ask(_) | Change::AskBefore(_)) | None => {}
        }
        self.trim();
    }

    /// Gives each new key the position of the most similar key that is gone (`sending/format.md`).
    fn follow_edits(&mut self, keys: &[String]) {
        let mut pairs = Vec::new();
        for new in keys.iter().filter(|key| !self.positions.contains_key(*key)) {
            for (old, position) in self.positions.iter().filter(|(old, _)| !keys.contains(old)) {
                // Level 12 has only names, and its entries must keep their effect.
                if new.contains('\0') || old.contains('\0') {
                    pairs.push((Reverse(likeness(old, new)), position.next, old.clone(), new));
                }
            }
        }
        pairs.sort();
        for (Reverse(likeness), _, old, new) in pairs {
            if let Some(position) = self.positions.get(&old).copied().filter(|_| !self.positions.contains_key(new)) {
                self.positions.insert(new.clone(), position);
                // An unlike key may be a corrected URL or another receiver, so the old entry can still return.
                if likeness.is_some() {
                    self.positions.remove(&old);
                }
            }
        }
    }

    fn places(&self, Span { first, end }: Span) -> Range<usize> {
        let place = |number: u64| (number.clamp(self.first, self.end()) - self.first) as usize;
        place(first)..place(end.max(first))
    }

    fn trim(&mut self) {
        self.positions.retain(|_, position| self.clock_ms.saturating_sub(position.named_ms) < ORPHAN_MS);
        let slowest = self.positions.values().map(|position| position.next).min();
        let is_done = |(number, parcel): &(u64, &Parcel)| {
            parcel.is_dropped() || slowest.map_or(self.age_ms(parcel) >= ORPHAN_MS, |next| *number < next)
        };
        let done = self.since(0).take_while(is_done).count();
        self.parcels.drain(..done);
        self.first += done as u64;
        let in_memory = self.since(self.spilled_until).find(|(_, parcel)| !parcel.records.is_empty());
        let oldest = in_memory.map_or(u64::MAX, |(number, _)| number);
        self.retired.retain(|retired| retired.until > oldest);
    }
}

/// Which parts of two keys are equal, the weightiest first. `None` unless they share the name or the receiver.
fn likeness(old: &str, new: &str) -> Option<[bool; 4]> {
    let mut parts = old.split('\0').zip(new.split('\0'));
    let [name, url, account, selection] = [(); 4].map(|()| parts.next().is_some_and(|(old, new)| old == new));
    (name || (url && account)).then_some([url, account, selection, name])
}

impl Parcel {
    fn is_dropped(&self) -> bool {
        self.records.is_empty() && self.spill.is_none()
    }
}

impl Head {
    /// Appends the canonical labels of a series in a tenant's parcels. Returns `false` if no parcel in memory has it.
    pub fn write_queued_labels(&self, tenant: &str, id: u32, out: &mut String) -> bool {
        if let Some(series) = self.series_by_id(id) {
            let list = self.labels.get(series.labels_at, series.label_count);
            self.tenants[series.tenant as usize].index.write_canonical(list, out);
            return true;
        }
        let mut retired = self.outbox.queue(tenant).into_iter().flat_map(|queue| &queue.retired);
        retired.find_map(|retired| retired.labels.get(&id)).map(|labels| out.push_str(labels)).is_some()
    }

    /// Call it while the index still has the labels of the retired series.
    pub(super) fn keep_queued_labels(&mut self, series: &MemSeries) {
        let tenant = &self.tenants[series.tenant as usize];
        let queue = self.outbox.queues.by_tenant.get_mut(tenant.id.as_str());
        let Some(queue) = queue.filter(|queue| !queue.parcels.is_empty()) else { return };
        let (until, mut labels) = (queue.end(), String::new());
        tenant.index.write_canonical(self.labels.get(series.labels_at, series.label_count), &mut labels);
        let mut retired =
            queue.retired.pop_if(|last| last.until == until).unwrap_or(Retired { until, ..Retired::default() });
        retired.labels.insert(series.id, labels);
        queue.retired.push(retired);
    }
}
