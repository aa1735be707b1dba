//! Applies a tenant's `metric_relabel_configs` and `drop_labels` to pushed series.
//!
//! The rules run once for a series. Their result is kept as an *edit*, which most series share with many others.
//!
//! *Invariants:* rules run once on a batch, because they need not be idempotent. Two series that become equal are reported
//! if they are sent side by side, but not if one succeeds the other, as pods do. Nor are deltas, which add up.
//!
//! *Not here:* the rules (`relabel`), pushed groups (`scrape::internal`), other nodes' series (`arrivals`),
//! the series that the rules give to other tenants (`moves`).

mod arrivals;
mod moves;
mod new_tenants;

use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Duration;

use foldhash::fast::RandomState;
use hashbrown::{HashMap, HashSet};
use indexmap::IndexMap;
use parking_lot::{Mutex, RwLock};

use crate::deltas::split::is_delta;
use crate::limits::admit::describe;
use crate::outcome::{Reason, WriteOutcome};
use crate::pipeline::Ingest;
use crate::relabel::Relabeller;
use metrolith_config::Limits;
use metrolith_env::memory::{Memory, Need};
use metrolith_env::problems::kinds;
use metrolith_model::labels::{LabelBounds, LabelIter, SeriesHasher, push_canonical};
use metrolith_model::{Batch, Labels, NodeId, SeriesRow, TenantId};
pub use moves::{MovedSeries, Rights};
use new_tenants::NewTenants;

/// A series that is not sent between two sweeps is forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// So many series of a tenant are remembered, or twice its limit. Further ones are relabelled each time.
const MIN_CAPACITY: usize = 7_000_000;
/// What the tables take for each remembered series when they double.
const GROWTH_BYTES: usize = 176;
const MAX_EXTRA_BYTES: usize = 64 << 20;
/// Keeps what [`Pass::DropLabels`] makes of a series apart from what all rules make of it.
const DROP_LABELS_SALT: u64 = 0x9E37_79B9_7F4A_7C15;

type Map<K, V> = HashMap<K, V, RandomState>;

/// Which of a tenant's rules run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    All,
    /// For series that come from a tenant with the same `metric_relabel_configs`.
    DropLabels,
}

impl Pass {
    fn salt(self) -> u64 {
        if self == Self::All { 0 } else { DROP_LABELS_SALT }
    }
}

#[derive(PartialEq, Eq, Hash)]
enum Edit {
    Drop,
    /// The labels to set, by name. An empty value removes one.
    Set(Vec<(String, String)>),
}

struct Known {
    /// `None` if the series stays as it is.
    edit: Option<Arc<Edit>>,
    /// The hash of the relabelled series.
    result: u64,
    /// When it was first sent. Made unique, so that it also is a position in [`Results::by_hash`].
    first_us: i64,
    last_us: AtomicI64,
    is_used: AtomicBool,
    /// A series that came later has the same result.
    has_rival: AtomicBool,
    is_delta: bool,
}

#[derive(Default)]
struct Results {
    /// In the order in which the series were first sent.
    by_hash: IndexMap<u64, Known, RandomState>,
    /// By the hash of a changed series, its hash as it was sent.
    sources: Map<u64, u64>,
    edits: HashSet<Arc<Edit>, RandomState>,
    /// The greatest [`Known::first_us`] so far.
    newest_us: i64,
}

impl Results {
    /// The memory that the tables may take at once for `new` more series.
    fn growth_bytes(&self, new: usize) -> usize {
        [(self.by_hash.len(), self.by_hash.capacity()), (self.sources.len(), self.sources.capacity())]
            .into_iter()
            .find(|(known, slots)| known + new > *slots)
            .map_or(0, |(known, _)| known * GROWTH_BYTES)
    }

    /// The series besides `sent` that become `result`: the newest that is changed, and the one that is sent like that.
    fn rivals(&self, sent: u64, result: u64) -> impl Iterator<Item = &Known> {
        let hashes = self.sources.get(&result).copied().into_iter().chain([result]).filter(move |hash| *hash != sent);
        hashes.filter_map(|hash| self.by_hash.get(&hash)).filter(move |known| known.result == result)
    }

    /// Senders repeat their series in the same order, which spares most of them the cache misses of the hash table.
    fn find_all(&self, rows: &[SeriesRow]) -> Vec<Option<&Known>> {
        let mut next = 0;
        let find = |row: &SeriesRow| {
            let is_guessed = self.by_hash.get_index(next).is_some_and(|(hash, _)| *hash == row.hash);
            let at = if is_guessed { next } else { self.by_hash.get_index_of(&row.hash)? };
            next = at + 1;
            Some(&self.by_hash[at])
        };
        rows.iter().map(find).collect()
    }
}

/// What bounds the remembered series during one write.
struct Room {
    /// Falls to the number of those known if `memory` refuses more.
    series: usize,
    memory: Memory,
}

struct Shaper {
    limits: Arc<Limits>,
    rules: Relabeller,
    /// The last of `rules`.
    drop_labels: Relabeller,
    hasher: SeriesHasher,
    results: RwLock<Results>,
    /// Rules that only drop series make none equal.
    changes_labels: bool,
    /// Where the next arrivals of each other node begin.
    positions: Mutex<Map<NodeId, i64>>,
}

#[derive(Default)]
pub struct Shaping {
    tenants: Mutex<Map<TenantId, Arc<Shaper>>>,
    swept_at: Mutex<Duration>,
    new_tenants: NewTenants,
}

impl Shaping {
    fn shaper(&self, tenant: &TenantId, limits: Arc<Limits>) -> Result<Arc<Shaper>, String> {
        let is_current = |own: &Limits| {
            own.metric_relabel_configs == limits.metric_relabel_configs && own.drop_labels == limits.drop_labels
        };
        let mut tenants = self.tenants.lock();
        if let Some(shaper) = tenants.get(tenant).filter(|shaper| is_current(&shaper.limits)) {
            return Ok(Arc::clone(shaper));
        }
        let (rules, hasher) = (Relabeller::new(&limits.moving_rules(tenant))?, SeriesHasher::new(tenant.as_str()));
        let changes_labels = limits.shaping_rules(tenant).iter().any(|rule| rule.changes_labels());
        let drop_labels = Relabeller::new(&limits.dropping_rules())?;
        let (results, positions) = (RwLock::default(), Mutex::default());
        let shaper = Arc::new(Shaper { limits, rules, drop_labels, hasher, results, changes_labels, positions });
        tenants.insert(tenant.clone(), Arc::clone(&shaper));
        Ok(shaper)
    }

    /// Forgets the series and tenants that are no longer sent, if that is due.
    pub fn sweep(&self, now: Duration) {
        if now.saturating_sub(*self.swept_at.lock()) < SWEEP_INTERVAL {
            return;
        }
        *self.swept_at.lock() = now;
        self.new_tenants.sweep(now);
        let all = self.tenants.lock().clone();
        for (tenant, shaper) in all {
            let Results { by_hash, sources, edits, .. } = &mut *shaper.results.write();
            // A series with a rival is examined anew, in case the rival has gone.
            by_hash.retain(|_, known| std::mem::take(known.is_used.get_mut()) && !*known.has_rival.get_mut());
            sources.retain(|_, source| by_hash.contains_key(source));
            edits.retain(|edit| Arc::strong_count(edit) > 1);
            if by_hash.is_empty() {
                self.tenants.lock().remove(&tenant);
            }
        }
    }
}

impl Ingest {
    /// Returns what the rules have dropped. It counts as written, so that the sender sees no error. A series that they
    /// move has its new tenant in a label.
    fn relabel(&self, tenant: &TenantId, pass: Pass, batch: &mut Batch, bounds: &mut LabelBounds) -> WriteOutcome {
        let limits = self.config.limits_of(tenant);
        let capacity = MIN_CAPACITY.max(limits.max_global_series_per_user.saturating_mul(2) as usize);
        let shaper = match limits.has_shaping().then(|| self.shaping.shaper(tenant, limits)) {
            None => return WriteOutcome::default(),
            Some(Ok(shaper)) => shaper,
            Some(Err(reason)) => {
                let mut outcome = WriteOutcome::default();
                outcome.rejected.add(Reason::LabelInvalid, batch.times().count() as u64, || {
                    format!("limits.metric_relabel_configs: {reason}")
                });
                batch.clear();
                return outcome;
            }
        };
        let mut room = Room { series: capacity, memory: self.config.memory().clone() };
        let (dropped, suspect) = shaper.shape(pass, batch, bounds, &mut room, self.clock.now_ms().saturating_mul(1000));
        if let Some((labels, is_certain)) = suspect {
            let (series, compared) = (describe(labels.canonical()), room.series);
            let limit = if compared < capacity { "memory_limit_bytes" } else { "limits.max_global_series_per_user" };
            let text = match is_certain {
                true => format!("relabelling makes {series} equal to another series"),
                false => format!(
                    "relabelling may make {series} equal to another series: only {compared} are compared. Send fewer, \
                     or raise {limit}"
                ),
            };
            self.flusher.bucket.problems.report_write(&kinds::SERIES_MERGED, tenant, labels.metric(), &text);
        }
        dropped
    }
}

impl Shaper {
    /// Also returns a series that may have become equal to another, and whether that is certain.
    fn shape(
        &self,
        pass: Pass,
        batch: &mut Batch,
        bounds: &mut LabelBounds,
        room: &mut Room,
        now_us: i64,
    ) -> (WriteOutcome, Option<(Labels, bool)>) {
        if pass != Pass::All {
            batch.series.iter_mut().for_each(|row| row.hash ^= pass.salt());
        }
        let (mut results, mut surplus) = (self.results.read(), Map::default());
        let mut known = results.find_all(&batch.series);
        if known.iter().any(Option::is_none) {
            let new =
                Vec::from_iter(batch.series.iter().zip(known).filter(|(_, known)| known.is_none()).map(|(row, _)| row));
            drop(results);
            surplus = self.learn(pass, batch, new, room, now_us);
            results = self.results.read();
            known = results.find_all(&batch.series);
        }
        let (mut dropped, mut merged, mut known) = (WriteOutcome::default(), None, known.into_iter());
        let (Batch { labels, series, samples, histograms, .. }, max_labels, mut edited) =
            (batch, bounds.max_labels, String::new());
        series.retain_mut(|row| {
            let (sent, computed) = (&labels[row.labels.start as usize..row.labels.end as usize], &mut None);
            let edit = match known.next().flatten() {
                Some(known) => {
                    known.is_used.store(true, Relaxed);
                    known.last_us.store(now_us, Relaxed);
                    if known.has_rival.load(Relaxed) && merged.is_none() {
                        merged = Labels::from_canonical(sent).zip(Some(true));
                    }
                    known.edit.as_deref()
                }
                None => {
                    let edit = surplus.remove(&row.hash).unwrap_or_else(|| self.relabel(pass, sent).0);
                    let is_uncompared = matches!(edit, Some(Edit::Set(_))) && results.by_hash.len() >= room.series;
                    if is_uncompared && merged.is_none() && !is_delta((samples, histograms), row) {
                        merged = Labels::from_canonical(sent).zip(Some(false));
                    }
                    computed.insert(edit).as_ref()
                }
            };
            match edit {
                None => row.hash ^= pass.salt(),
                Some(Edit::Drop) => {
                    dropped.samples += row.samples.len() as u64;
                    dropped.histograms += row.histograms.len() as u64;
                    dropped.exemplars += row.exemplars.len() as u64;
                    return false;
                }
                Some(Edit::Set(changes)) => {
                    apply(sent, changes, &mut edited);
                    bounds.include(&edited, max_labels.saturating_add(changes.len()));
                    replace_labels(row, labels, &edited, &self.hasher);
                }
            }
            true
        });
        (dropped, merged)
    }

    /// Relabels new series. Returns the edits for which there is no room.
    fn learn(
        &self,
        pass: Pass,
        batch: &Batch,
        new: Vec<&SeriesRow>,
        room: &mut Room,
        now_us: i64,
    ) -> Map<u64, Option<Edit>> {
        let new = Vec::from_iter(new.into_iter().map(|row| (row, self.relabel(pass, batch.labels_of(row)))));
        let (results, mut surplus) = (&mut *self.results.write(), Map::default());
        // Asked under the lock: writes that each fit into the tables can double them together.
        if room.memory.admit(results.growth_bytes(new.len()), Need::Growth).is_err() {
            room.series = room.series.min(results.by_hash.len());
        }
        for (row, (edit, result)) in new {
            let (hash, is_delta) = (row.hash, is_delta((&batch.samples, &batch.histograms), row));
            if results.by_hash.len() >= room.series || results.by_hash.contains_key(&hash) {
                surplus.insert(hash, edit);
                continue;
            }
            if !matches!(edit, Some(Edit::Drop)) {
                let rivals = results.rivals(hash, result).filter(|rival| !(is_delta && rival.is_delta));
                rivals.for_each(|rival| rival.has_rival.store(true, Relaxed));
            }
            if !matches!(edit, Some(Edit::Drop)) && result != hash {
                results.sources.insert(result, hash);
            }
            let edit = edit.map(|edit| Arc::clone(results.edits.get_or_insert(Arc::new(edit))));
            results.newest_us = now_us.max(results.newest_us + 1);
            let (first_us, last_us) = (results.newest_us, AtomicI64::new(now_us));
            let [is_used, has_rival] = [true, false].map(AtomicBool::new);
            results.by_hash.insert(hash, Known { edit, result, first_us, last_us, is_used, has_rival, is_delta });
        }
        surplus
    }

    /// The edit, and the hash of the result.
    fn relabel(&self, pass: Pass, canonical: &str) -> (Option<Edit>, u64) {
        let sent = Labels::from_sorted(LabelIter::over(canonical));
        let rules = if pass == Pass::All { &self.rules } else { &self.drop_labels };
        let Some(result) = rules.result(&sent) else { return (Some(Edit::Drop), 0) };
        let removed = sent.iter().filter(|(name, _)| !result.has(name)).map(|(name, _)| (name, ""));
        let set = result.iter().filter(|(name, value)| sent.get(name) != *value);
        let mut changes = Vec::from_iter(removed.chain(set).map(|(name, value)| (name.to_owned(), value.to_owned())));
        changes.sort_unstable();
        ((!changes.is_empty()).then_some(Edit::Set(changes)), self.hasher.hash(result.canonical()))
    }
}

/// Sets labels on every series, as `extra_label` asks.
pub fn set_labels(
    tenant: &TenantId,
    (batch, bounds): (&mut Batch, &mut LabelBounds),
    extra: &Labels,
) -> Result<(), String> {
    if batch.series.len() * extra.canonical().len() > MAX_EXTRA_BYTES {
        return Err(format!("extra_label adds more than {MAX_EXTRA_BYTES} bytes to this request"));
    }
    let changes = Vec::from_iter(extra.iter().map(|(name, value)| (name.to_owned(), value.to_owned())));
    let (Batch { labels, series, .. }, hasher, mut edited) = (batch, SeriesHasher::new(tenant.as_str()), String::new());
    for row in series {
        apply(&labels[row.labels.start as usize..row.labels.end as usize], &changes, &mut edited);
        replace_labels(row, labels, &edited, &hasher);
    }
    *bounds = LabelBounds::UNKNOWN;
    Ok(())
}

pub(crate) fn replace_labels(row: &mut SeriesRow, arena: &mut String, labels: &str, hasher: &SeriesHasher) {
    (row.hash, row.labels) = (hasher.hash(labels), arena.len() as u32..(arena.len() + labels.len()) as u32);
    arena.push_str(labels);
}

fn apply(mut rest: &str, changes: &[(String, String)], out: &mut String) {
    out.clear();
    for (name, value) in changes {
        let (mut labels, mut from) = (LabelIter::over(rest), rest);
        let after = loop {
            // The first bytes nearly always differ, and need no call of `memcmp`.
            match labels.next().map(|(own, _)| own.bytes().cmp(name.bytes())) {
                Some(Ordering::Less) => from = labels.rest(),
                Some(Ordering::Equal) => break labels.rest(),
                Some(Ordering::Greater) | None => break from,
            }
        };
        out.push_str(&rest[..rest.len() - from.len()]);
        if !value.is_empty() {
            push_canonical(out, name, value);
        }
        rest = after;
    }
    out.push_str(rest);
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_config::value::SettingValue;
    use metrolith_env::memory::testing::with_room;

    pub(super) fn room_for(series: usize) -> Room {
        Room { series, memory: Memory::default() }
    }

    pub(super) fn without_pod(node: &Shaping) -> Arc<Shaper> {
        let mut limits = Limits::default();
        limits.drop_labels.set("[pod]").unwrap();
        node.shaper(&TenantId::anonymous(), Arc::new(limits)).unwrap()
    }

    /// A series for each job and pod. An empty pod is none.
    pub(super) fn batch_of(shaper: &Shaper, series: &[(&str, &str)]) -> Batch {
        let mut batch = Batch::default();
        for &(job, pod) in series {
            let mut row = SeriesRow { hash: 0, labels: 0..0, samples: 0..0, histograms: 0..0, exemplars: 0..0 };
            let labels = Labels::from_pairs([("job", job), ("pod", pod)].into_iter().filter(|pair| !pair.1.is_empty()));
            replace_labels(&mut row, &mut batch.labels, labels.canonical(), &shaper.hasher);
            batch.series.push(row);
        }
        batch
    }

    #[test]
    fn deltas_that_become_equal_are_summed_and_so_not_reported() {
        for (starts, is_reported) in [([-1, -1], false), ([-1, 0], true), ([0, 0], true)] {
            let shaper = without_pod(&Shaping::default());
            let (mut batch, mut bounds) = (batch_of(&shaper, &[("a", "1"), ("a", "2")]), LabelBounds::UNKNOWN);
            batch.samples = starts.map(|start| metrolith_model::SampleRow { t: 1, v: 1.0, start }).into();
            (batch.series[0].samples, batch.series[1].samples) = (0..1, 1..2);
            let merged = shaper.shape(Pass::All, &mut batch, &mut bounds, &mut room_for(2), 1).1;
            assert_eq!(merged.is_some(), is_reported, "{starts:?}");
        }
    }

    #[test]
    fn a_changed_series_that_cannot_be_compared_is_reported() {
        for (capacity, expected) in [(1, Some(false)), (2, None)] {
            let shaper = without_pod(&Shaping::default());
            let (mut batch, mut bounds) = (batch_of(&shaper, &[("a", "1"), ("b", "1")]), LabelBounds::UNKNOWN);
            assert_eq!(
                shaper
                    .shape(Pass::All, &mut batch, &mut bounds, &mut room_for(capacity), 1)
                    .1
                    .map(|(_, is_certain)| is_certain),
                expected
            );
            assert_eq!(batch.labels_of(&batch.series[1]), Labels::from_pairs([("job", "b")]).canonical());
        }
    }

    #[test]
    fn writes_that_began_together_grow_the_tables_only_into_free_memory() {
        for (free_bytes, may_grow) in [(0, false), (1 << 20, true)] {
            let (shaper, memory) = (without_pod(&Shaping::default()), with_room(free_bytes, Need::Growth));
            let rooms = [(); 100].map(|()| Room { series: usize::MAX, memory: memory.clone() });
            let (mut slots, mut is_reported) = (Vec::new(), false);
            for (job, mut room) in rooms.into_iter().enumerate() {
                let (job, mut bounds) = (job.to_string(), LabelBounds::UNKNOWN);
                let mut batch = batch_of(&shaper, &[(job.as_str(), "1")]);
                is_reported |= shaper.shape(Pass::All, &mut batch, &mut bounds, &mut room, 1).1.is_some();
                assert_eq!(batch.labels_of(&batch.series[0]), Labels::from_pairs([("job", job)]).canonical());
                slots.push(shaper.results.read().by_hash.capacity());
            }
            assert_eq!((slots[99] > slots[0], is_reported), (may_grow, !may_grow));
        }
    }
}
