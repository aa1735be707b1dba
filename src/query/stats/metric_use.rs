//! When each metric was last read, by whom, and for which labels.
//!
//! *Terms:* a *key* is a metric's name, or a *pattern*: the text of a selector that lists no names.
//!
//! *Invariants:* records merge in any order, so nodes need no consensus. A tenant's record is complete from
//! [`MetricUse::since_ms`] on. Beyond [`MAX_BYTES`] the largest tenant forgets its older half, which moves that time.
//!
//! *Not here:* exchanging and saving records (`api::shared_use`), their format (`format.md`).

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::reads::{MAX_LABELS, Read};
use super::reduction::Reduction;
use crate::frontend::Queries;
use crate::reader::Reader;
use metrolith_model::cold::{CollectTree, Tree};
use metrolith_model::{LabelFilter, METRIC_NAME, Matcher, TenantId};
use metrolith_promql::ast::AggregateOp;

const MAX_BYTES: usize = 64 << 20;
/// Of one tenant. Each may need a look-up before advice is given.
const MAX_PATTERNS: usize = 500;
const MAX_READERS: usize = 5;
/// Of one metric. Each is evaluated twice before advice is given.
const MAX_REDUCTIONS: usize = 16;
const MAX_NAME_BYTES: usize = 128;
/// A longer key stands for all metrics.
const MAX_KEY_BYTES: usize = 4096;
/// Times that are closer are no news for other nodes.
const PRECISION_MS: i64 = 60_000;
/// As a key, and as a tenant for all of them: the time up to which reads are forgotten.
const HORIZON: &str = "";
/// As a label: all of them.
pub const ALL_LABELS: &str = "";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Use {
    pub last_ms: i64,
    /// Like `labels`, each with the time of its last read.
    pub readers: BTreeMap<String, i64>,
    pub labels: BTreeMap<String, i64>,
    /// All reads after `unknown_ms`, unless it `is_irreducible`.
    #[serde(default)]
    pub reductions: BTreeSet<Reduction>,
    /// Some read is no reduction.
    #[serde(default)]
    pub is_irreducible: bool,
    /// The last read that a release without reductions has recorded. Merging caps it at `last_ms`.
    #[serde(default = "end_of_time")]
    pub unknown_ms: i64,
    /// This node's count of changes at the last one of this record.
    #[serde(skip)]
    version: u64,
}

fn end_of_time() -> i64 {
    i64::MAX
}

/// Tenant, key and use.
pub type Record = (String, String, Use);

/// Returns whether that is news.
fn advance(time: &mut i64, to: i64) -> bool {
    std::mem::replace(time, to.max(*time)) / PRECISION_MS < to / PRECISION_MS
}

impl Use {
    pub fn of(read: &Read<'_>, reader: Option<&str>, now_ms: i64) -> Self {
        Self::restricted(read, reader, None, now_ms)
    }

    /// A read that may need anything, and that has not happened yet.
    pub fn of_template() -> Self {
        Self::of(&Read { matchers: &[], labels: None, reduction: None }, None, 0)
    }

    /// The labels of a reader's filter are needed like those of its query.
    fn restricted(read: &Read<'_>, reader: Option<&str>, filter: Option<&LabelFilter>, now_ms: i64) -> Self {
        let granting = filter.into_iter().flat_map(LabelFilter::parts).flatten().map(|matcher| &*matcher.name);
        let granting = BTreeSet::of(granting);
        let reduction = read.reduction.clone().and_then(|mut reduction| {
            reduction.labels.extend(granting.iter().map(|name| (*name).to_owned()));
            // A rule's result has another name.
            let are_kept = reduction.labels.iter().all(|name| name != METRIC_NAME && name.len() <= MAX_NAME_BYTES);
            (are_kept && reduction.labels.len() <= MAX_LABELS).then_some(reduction)
        });
        let names = read
            .labels
            .as_deref()
            .unwrap_or(&[ALL_LABELS])
            .iter()
            .copied()
            .chain(read.matchers.iter().map(|m| &*m.name))
            .chain(granting);
        let names = names
            .filter(|name| *name != METRIC_NAME)
            .map(|name| if name.len() > MAX_NAME_BYTES { ALL_LABELS } else { name });
        let reader = reader.map(|name| (name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned(), now_ms));
        Self {
            last_ms: now_ms,
            readers: reader.into_iter().collect_tree(),
            labels: names.map(|name| (name.to_owned(), now_ms)).collect_tree(),
            is_irreducible: reduction.is_none(),
            reductions: reduction.into_iter().collect_tree(),
            unknown_ms: 0,
            version: 0,
        }
    }

    /// Returns whether `other` had news.
    pub fn merge(&mut self, other: &Self) -> bool {
        let mut is_news = advance(&mut self.last_ms, other.last_ms);
        is_news |= advance(&mut self.unknown_ms, other.unknown_ms.min(other.last_ms));
        for (name, time) in &other.labels {
            let name = if self.labels.len() < MAX_LABELS || self.labels.contains_key(name) { name } else { ALL_LABELS };
            is_news |= advance(self.labels.entry(name.to_owned()).or_default(), *time);
        }
        for (name, time) in &other.readers {
            let is_later = advance(self.readers.entry(name.clone()).or_default(), *time);
            let oldest =
                self.readers.iter().min_by_key(|(_, time)| **time).filter(|_| self.readers.len() > MAX_READERS);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                self.readers.remove(&oldest);
            }
            is_news |= is_later && self.readers.contains_key(name);
        }
        let known = (self.is_irreducible, self.reductions.len());
        self.reductions.extend(other.reductions.iter().cloned());
        self.is_irreducible |= other.is_irreducible || self.reductions.len() > MAX_REDUCTIONS;
        if self.is_irreducible {
            self.reductions.clear();
        }
        is_news || known != (self.is_irreducible, self.reductions.len())
    }

    fn bytes(&self, key: &str) -> usize {
        let grouped = self.reductions.iter().flat_map(|reduction| &reduction.labels);
        let names = self.readers.keys().chain(self.labels.keys()).chain(grouped);
        // Most of it is the nodes of the maps and sets.
        900 * (1 + self.reductions.len()) + key.len() + names.map(|name| 32 + name.len()).sum::<usize>()
    }
}

pub fn keys_of(read: &Read<'_>) -> Vec<String> {
    let pattern = || {
        let has_name = read
            .name_matchers()
            .any(|matcher| !matches!(&*matcher.value, "" | ".+" | ".*") && !matcher.op.is_negative());
        // The other matchers often hold a dashboard's variables, and would make many keys.
        let kept = read.matchers.iter().filter(|matcher| !has_name || *matcher.name == *METRIC_NAME);
        vec![format!("{{{}}}", Vec::from_iter(kept.map(Matcher::to_string)).join(","))]
    };
    let names = read.name_matchers().find_map(Matcher::literals).filter(|names| !names.contains(&HORIZON));
    let keys = names.map_or_else(pattern, |names| names.into_iter().map(str::to_owned).collect());
    keys.into_iter()
        .map(|key| if key.len() > MAX_KEY_BYTES { format!("{{{METRIC_NAME}!=\"\"}}") } else { key })
        .collect()
}

type Uses = BTreeMap<String, Use>;

pub fn patterns(uses: &Uses) -> impl Iterator<Item = (&String, &Use)> {
    uses.range("{".to_owned().."|".to_owned())
}

#[derive(Default)]
struct Records {
    tenants: BTreeMap<String, Uses>,
    bytes: usize,
    version: u64,
    /// When the first node began to watch.
    started_ms: i64,
}

/// Records in the order in which they have changed on a node.
#[derive(Default, Serialize, Deserialize)]
pub struct Changes {
    pub records: Vec<Record>,
    /// Where the next ones follow.
    pub version: u64,
    started_ms: Option<i64>,
}

pub struct MetricUse {
    records: Mutex<Records>,
    /// Tells the versions of this process from those of another.
    pub process: i64,
}

impl Queries {
    /// Records a read other than PromQL, of one label or of all.
    pub fn record_use<'a>(
        &self,
        reader: &Reader,
        tenant: &TenantId,
        selectors: impl IntoIterator<Item = &'a Vec<Matcher>>,
        label: Option<&'a str>,
    ) {
        let reads = selectors.into_iter().map(|matchers| Read {
            matchers,
            labels: label.map(|label| vec![label]),
            reduction: label.and_then(|label| Reduction::new(AggregateOp::Group, std::iter::once(label), matchers)),
        });
        // Any metric can give the values of a label.
        let reads = reads
            .filter(|read| label.is_none_or(|label| label != METRIC_NAME && read.name_matchers().next().is_some()));
        self.metric_use.record(tenant, &Vec::from_iter(reads), reader, self.now_ms());
    }
}

impl MetricUse {
    pub(crate) fn new(now_ms: i64) -> Self {
        Self { records: Mutex::new(Records { started_ms: now_ms, ..Records::default() }), process: now_ms }
    }

    pub(crate) fn record(&self, tenant: &TenantId, reads: &[Read<'_>], reader: &Reader, now_ms: i64) {
        let members = tenant.members();
        for read in reads {
            let used = Use::restricted(read, reader.name.as_deref(), reader.filter.as_deref(), now_ms);
            for key in keys_of(read) {
                members.iter().for_each(|member| self.records.lock().add(member.as_str(), &key, &used));
            }
        }
    }

    /// The uses of `names`, and of all patterns.
    pub fn of(&self, tenant: &TenantId, names: &[&str]) -> Uses {
        let (records, mut all) = (self.records.lock(), Uses::new());
        for uses in tenant.members().iter().filter_map(|member| records.tenants.get(member.as_str())) {
            for (key, used) in names.iter().filter_map(|name| uses.get_key_value(*name)).chain(patterns(uses)) {
                all.entry(key.clone()).or_default().merge(used);
            }
        }
        all
    }

    pub fn since_ms(&self, tenant: &TenantId) -> i64 {
        let records = self.records.lock();
        tenant.members().iter().map(|member| records.horizon(member.as_str())).fold(records.started_ms, i64::max)
    }

    /// Notes that reads up to now may be unknown.
    pub fn record_gap(&self, now_ms: i64) {
        self.records.lock().merge(HORIZON, HORIZON, &Use { last_ms: now_ms, ..Use::default() });
    }

    pub fn version(&self) -> u64 {
        self.records.lock().version
    }

    pub fn changes(&self, after: u64, max: usize) -> Changes {
        let all = self.records.lock();
        let tenants = all.tenants.iter().take_while(|_| all.version > after);
        let changed = tenants.flat_map(|(tenant, uses)| uses.iter().map(move |(key, used)| (tenant, key, used)));
        let mut changed = Vec::from_iter(changed.filter(|(.., used)| used.version > after));
        changed.sort_unstable_by_key(|(.., used)| used.version);
        let version = changed.get(max).map_or(all.version, |(.., next)| next.version - 1);
        let records =
            changed.into_iter().take(max).map(|(tenant, key, used)| (tenant.clone(), key.clone(), used.clone()));
        Changes { records: records.collect(), version, started_ms: Some(all.started_ms) }
    }

    pub fn merge(&self, changes: &Changes) {
        changes.records.iter().for_each(|(tenant, key, used)| self.records.lock().add(tenant, key, used));
        let mut records = self.records.lock();
        records.started_ms = records.started_ms.min(changes.started_ms.unwrap_or(i64::MAX));
    }
}

impl Records {
    fn horizon(&self, tenant: &str) -> i64 {
        [tenant, HORIZON]
            .iter()
            .filter_map(|tenant| self.tenants.get(*tenant)?.get(HORIZON))
            .map(|used| used.last_ms)
            .fold(0, i64::max)
    }

    fn merge(&mut self, tenant: &str, key: &str, used: &Use) {
        let own = self.tenants.entry(tenant.to_owned()).or_default().entry(key.to_owned()).or_default();
        self.bytes -= if own.version == 0 { 0 } else { own.bytes(key) };
        if own.merge(used) || own.version == 0 {
            self.version += 1;
            own.version = self.version;
        }
        self.bytes += own.bytes(key);
    }

    fn add(&mut self, tenant: &str, key: &str, used: &Use) {
        self.merge(tenant, key, used);
        if key.starts_with('{') && self.tenants.get(tenant).is_some_and(|uses| patterns(uses).count() > MAX_PATTERNS) {
            self.forget_half(tenant, "{");
        }
        if self.bytes > MAX_BYTES {
            // Clients can invent tenants too, of which none is large.
            let largest =
                self.tenants.iter().max_by_key(|(_, uses)| uses.len()).filter(|(_, uses)| uses.len() > MAX_PATTERNS);
            self.forget_half(&largest.map(|(tenant, _)| tenant.clone()).unwrap_or_default(), "");
        }
    }

    /// Forgets the older half of the keys that begin with `prefix`.
    fn forget_half(&mut self, tenant: &str, prefix: &str) {
        let mut chosen = Vec::from_iter(
            self.tenants.iter_mut().filter(|(name, _)| tenant == HORIZON || *name == tenant).map(|(_, uses)| uses),
        );
        let keys = chosen.iter().flat_map(|uses| uses.iter()).filter(|(key, _)| key.starts_with(prefix));
        let mut times = Vec::from_iter(keys.map(|(_, used)| used.last_ms));
        times.sort_unstable();
        let Some(&last_ms) = times.get(times.len() / 2) else { return };
        for uses in &mut chosen {
            let forgotten = uses.extract_if(.., |key, used| key.starts_with(prefix) && used.last_ms <= last_ms);
            self.bytes -= forgotten.map(|(key, used)| used.bytes(&key)).sum::<usize>();
        }
        self.tenants.retain(|_, uses| !uses.is_empty());
        self.merge(tenant, HORIZON, &Use { last_ms, ..Use::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(all: &MetricUse, tenant: &str, metric: &str, now_ms: i64) {
        let reads = [Read { matchers: &[Matcher::equal(METRIC_NAME, metric)], labels: None, reduction: None }];
        all.record(&TenantId::new(tenant).unwrap(), &reads, &Reader::UNRESTRICTED, now_ms);
    }

    #[test]
    fn reductions_are_saved_and_bounded_and_their_absence_is_dated() {
        let by = |label: usize| {
            let matchers = [Matcher::equal(METRIC_NAME, "m"), Matcher::equal(&label.to_string(), "v")];
            let reduction = Reduction::new(AggregateOp::Min, std::iter::empty(), &matchers);
            let used = Use::of(&Read { matchers: &matchers, labels: Some(Vec::new()), reduction }, None, 1);
            serde_json::from_value::<Use>(serde_json::json!(used)).unwrap()
        };
        let mut all = Use::default();
        assert!((0..MAX_REDUCTIONS).all(|label| all.merge(&by(label))) && !all.merge(&by(0)) && !all.is_irreducible);
        assert!(all.merge(&by(MAX_REDUCTIONS)) && all.is_irreducible && !all.merge(&by(0)));
        assert_eq!(all.unknown_ms, 0);
        all.merge(&serde_json::from_str::<Use>(r#"{"last_ms":7,"readers":{},"labels":{}}"#).unwrap());
        assert_eq!(all.unknown_ms, 7);
    }

    #[test]
    fn a_tenant_that_invents_names_forgets_only_its_own_and_says_so() {
        let (all, [quiet, loud]) = (MetricUse::new(1), ["quiet", "loud"].map(|name| TenantId::new(name).unwrap()));
        read(&all, "quiet", "m", 2);
        (3..30_000).for_each(|n| read(&all, "loud", &format!("{n:3000}"), n));
        assert!(all.records.lock().bytes <= MAX_BYTES);
        assert_eq!((all.since_ms(&quiet), all.of(&quiet, &["m"])["m"].last_ms), (1, 2));
        let is_known = |n: i64| !all.of(&loud, &[&format!("{n:3000}")]).is_empty();
        assert!(!is_known(all.since_ms(&loud)) && is_known(all.since_ms(&loud) + 1));
    }

    #[test]
    fn pages_carry_all_records_and_their_echo_is_no_news() {
        let (old, new, mut after) = (MetricUse::new(1), MetricUse::new(9), 0);
        (0..7).for_each(|n| read(&old, "anonymous", &format!("m{n}"), 100_000));
        for _ in 0..3 {
            let page = old.changes(after, 3);
            new.merge(&page);
            after = page.version;
        }
        old.merge(&new.changes(0, 100));
        assert_eq!((new.version(), old.version(), new.since_ms(&TenantId::anonymous())), (7, 7, 1));
    }
}
