//! What the queries of each tenant have cost the cluster on each day (UTC), for the usage report.
//!
//! *Terms:* an *entry* holds the load that one *source*, a process, has counted on one day. Two days later, a day's
//! entries are *folded* into one without a source.
//!
//! *Invariants:* figures only grow, and merging takes the larger. So entries merge in any order and any number of
//! times, nodes need no consensus, and no load counts twice.
//!
//! *Not here:* counting (`tenant_load`), exchanging and saving entries (`api::shared_use`), their format (`format.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::tenant_load::{Load, TenantMeters};
use metrolith_model::TimeRange;
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::time::DAY_MS;

/// Enough to compare a month with the same month a year ago.
const MAX_DAYS: usize = 400;
/// The source of a folded day.
const FOLDED: &str = "";

/// By the name of the tenant.
pub type Loads = BTreeMap<String, Load>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    day_ms: i64,
    source: String,
    pub tenants: Loads,
}

impl Entry {
    fn of((day_ms, source): &(i64, String), tenants: &Loads) -> Self {
        Self { day_ms: *day_ms, source: source.clone(), tenants: tenants.clone() }
    }

    pub fn is_folded(&self) -> bool {
        self.source == FOLDED
    }
}

/// Entries in the order in which they have changed on a node.
#[derive(Default, Serialize, Deserialize)]
pub struct LoadChanges {
    pub entries: Vec<Entry>,
    /// Where the next ones follow.
    pub version: u64,
}

pub struct DailyLoad {
    node_name: String,
    meters: Arc<TenantMeters>,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    /// By day and source, each with this node's count of changes at its last one.
    entries: BTreeMap<(i64, String), (Loads, u64)>,
    version: u64,
    /// When this process began its current entry, and its totals at that time.
    own_since_ms: i64,
    own_before: Loads,
}

impl DailyLoad {
    pub(crate) fn new(node_name: String, meters: Arc<TenantMeters>, now_ms: i64) -> Self {
        Self { node_name, meters, record: Mutex::new(Record { own_since_ms: now_ms, ..Record::default() }) }
    }

    /// Enters what this process has counted since the last call. It counts on the day of the earlier call.
    pub fn update(&self, now_ms: i64) {
        let mut record = self.record.lock();
        let totals = self.meters.totals();
        let since = |(tenant, total): (&String, &Load)| {
            let before = record.own_before.get(tenant).copied().unwrap_or_default();
            (tenant.clone(), total.combine(before, u64::saturating_sub))
        };
        let own = totals.iter().map(since).collect_tree();
        let day_ms = day_of(record.own_since_ms);
        let source = format!("{} {}", self.node_name, record.own_since_ms);
        record.raise(day_ms, &source, &own);
        if day_of(now_ms) != day_ms {
            record.own_since_ms = now_ms;
            record.own_before = totals;
        }
        record.fold(now_ms);
    }

    pub fn merge(&self, entries: &[Entry], now_ms: i64) {
        let mut record = self.record.lock();
        for entry in entries {
            record.raise(entry.day_ms, &entry.source, &entry.tenants);
        }
        // Otherwise two nodes would send each other the entries that both have folded.
        record.fold(now_ms);
    }

    /// The entries that have changed after a version. They end with the one that reaches `max_tenants` in all.
    pub fn changes(&self, after: u64, max_tenants: usize) -> LoadChanges {
        let record = self.record.lock();
        let mut changed = Vec::from_iter(record.entries.iter().filter(|(_, (_, version))| *version > after));
        changed.cold_sort_by_key(|(_, (_, version))| *version);
        let mut entries = Vec::new();
        let mut listed = 0;
        for (key, (tenants, version)) in changed {
            if listed >= max_tenants {
                return LoadChanges { entries, version: version - 1 };
            }
            listed += tenants.len();
            entries.push(Entry::of(key, tenants));
        }
        LoadChanges { entries, version: record.version }
    }

    /// All entries that are folded, or all others.
    pub fn entries(&self, is_folded: bool) -> Vec<Entry> {
        let record = self.record.lock();
        let chosen = record.entries.iter().filter(|((_, source), _)| (source == FOLDED) == is_folded);
        chosen.map(|(key, (tenants, _))| Entry::of(key, tenants)).collect()
    }

    /// The load of the chosen tenants on each day that overlaps `range`, by the start of the day. A range that ends
    /// at midnight leaves the day that begins then to the next range.
    pub fn days(&self, range: TimeRange, is_chosen: &dyn Fn(&str) -> bool) -> BTreeMap<i64, Loads> {
        let record = self.record.lock();
        let days = record.days().into_iter().filter(|day_ms| (day_of(range.start)..range.end).contains(day_ms));
        let totals = days.map(|day_ms| (day_ms, record.total(day_ms, is_chosen)));
        totals.filter(|(_, loads)| !loads.is_empty()).collect_tree()
    }
}

impl Record {
    fn raise(&mut self, day_ms: i64, source: &str, tenants: &Loads) {
        let key = (day_ms, source.to_owned());
        let (mut loads, mut version) = self.entries.remove(&key).unwrap_or_default();
        if raise_all(&mut loads, tenants) {
            self.version += 1;
            version = self.version;
        }
        if !loads.is_empty() {
            self.entries.insert(key, (loads, version));
        }
    }

    fn days(&self) -> BTreeSet<i64> {
        self.entries.keys().map(|(day_ms, _)| *day_ms).collect_tree()
    }

    /// A node whose clock is ahead has folded the day before this one, so both forms may exist.
    fn total(&self, day_ms: i64, is_chosen: &dyn Fn(&str) -> bool) -> Loads {
        let mut folded = Loads::new();
        let mut sum = Loads::new();
        let entries = self.entries.range((day_ms, String::new())..).take_while(|((day, _), _)| *day == day_ms);
        for ((_, source), (loads, _)) in entries {
            let total = if source == FOLDED { &mut folded } else { &mut sum };
            for (tenant, load) in loads.iter().filter(|(tenant, _)| is_chosen(tenant)) {
                total.entry(tenant.clone()).or_default().add(*load);
            }
        }
        raise_all(&mut sum, &folded);
        sum
    }

    fn fold(&mut self, now_ms: i64) {
        let is_due = |(day_ms, source): &(i64, String)| source != FOLDED && *day_ms < day_of(now_ms) - DAY_MS;
        let due: BTreeSet<i64> = self.entries.keys().filter(|key| is_due(key)).map(|key| key.0).collect_tree();
        for day_ms in due {
            self.raise(day_ms, FOLDED, &self.total(day_ms, &|_| true));
        }
        // Days are counted, not timed, so that a wrong clock erases nothing.
        let first_day = self.days().into_iter().nth_back(MAX_DAYS - 1).unwrap_or(i64::MIN);
        self.entries.retain(|key, _| key.0 >= first_day && !is_due(key));
    }
}

/// Raises each figure of `loads` to that of `other`. Returns whether any has changed.
fn raise_all(loads: &mut Loads, other: &Loads) -> bool {
    let mut has_changed = false;
    for (tenant, load) in other {
        let known = loads.get(tenant).copied().unwrap_or_default();
        let raised = known.combine(*load, u64::max);
        if raised != known {
            loads.insert(tenant.clone(), raised);
            has_changed = true;
        }
    }
    has_changed
}

fn day_of(ms: i64) -> i64 {
    ms - ms.rem_euclid(DAY_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::TenantId;

    fn process(node: &str, now_ms: i64) -> DailyLoad {
        DailyLoad::new(node.to_owned(), Arc::default(), now_ms)
    }

    fn query(process: &DailyLoad, queries: u64, now_ms: i64) {
        process.meters.of(&TenantId::new("a").unwrap(), || true).add(Load { queries, ..Load::default() });
        process.update(now_ms);
    }

    fn queries_by_day(process: &DailyLoad) -> Vec<(i64, u64)> {
        let days = process.days(TimeRange::new(0, i64::MAX), &|tenant| tenant == "a");
        days.into_iter().map(|(day_ms, loads)| (day_ms / DAY_MS, loads["a"].queries)).collect()
    }

    fn send(from: &DailyLoad, to: &DailyLoad, now_ms: i64) {
        let json = serde_json::to_vec(&from.changes(0, usize::MAX)).unwrap();
        to.merge(&serde_json::from_slice::<LoadChanges>(&json).unwrap().entries, now_ms);
    }

    #[test]
    fn nodes_and_restarts_add_up_and_nothing_counts_twice() {
        let [first, second, restarted] = [process("n1", 0), process("n2", 0), process("n1", 50)];
        query(&first, 1, 10);
        send(&first, &second, 10);
        query(&first, 2, DAY_MS);
        query(&first, 100, DAY_MS + 1);
        query(&second, 10, 20);
        send(&first, &restarted, DAY_MS);
        query(&restarted, 20, 60);
        for now_ms in [DAY_MS, 2 * DAY_MS, 9 * DAY_MS] {
            for (from, to) in [(&second, &restarted), (&first, &restarted), (&restarted, &second)] {
                send(from, to, now_ms);
            }
            assert_eq!([&second, &restarted].map(queries_by_day), [[(0, 33), (1, 100)]; 2]);
        }
        let entries = second.changes(0, usize::MAX).entries;
        assert!(entries.len() == 2 && entries.iter().all(Entry::is_folded));

        let version = second.changes(0, usize::MAX).version;
        send(&first, &second, 9 * DAY_MS);
        assert!(second.changes(version, usize::MAX).entries.is_empty(), "old news is not passed on");
    }

    #[test]
    fn the_newest_days_are_kept_and_come_in_pages() {
        let (node, newcomer, now_ms) = (process("n1", 0), process("n2", 0), 500 * DAY_MS);
        (1..=500).for_each(|day| query(&node, 1, day * DAY_MS));
        node.update(100 * now_ms);
        let mut after = 0;
        for _ in 0..MAX_DAYS.div_ceil(7) {
            let page = node.changes(after, 7);
            assert!(page.entries.len() <= 7);
            newcomer.merge(&page.entries, now_ms);
            after = page.version;
        }
        assert_eq!(queries_by_day(&newcomer), Vec::from_iter((100..500).map(|day| (day, 1))));
    }

    #[test]
    fn adjacent_periods_do_not_share_a_day() {
        let node = process("n1", DAY_MS);
        query(&node, 1, DAY_MS + 5);
        let days = |start, end| node.days(TimeRange::new(start, end), &|_| true).len();
        assert_eq!([days(0, DAY_MS), days(DAY_MS, 2 * DAY_MS), days(DAY_MS + 7, DAY_MS + 9)], [0, 1, 1]);
    }

    #[test]
    fn the_first_format_is_read() {
        let json = r#"[{"day_ms":86400000,"source":"n1 86400007","tenants":{"a":{"queries":3,"later":1}}}]"#;
        let node = process("n2", 0);
        node.merge(&serde_json::from_str::<Vec<Entry>>(json).unwrap(), DAY_MS);
        assert_eq!(queries_by_day(&node), [(1, 3)]);
    }
}
