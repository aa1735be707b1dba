//! What the cluster must hold. Every written value is unique, so a wrong one shows which write it came from.
//!
//! *Invariants:* a key has several options only where `docs/backup.md` allows a loss, or while its write is in flight.
//! The next look at the cluster decides, and from then on only that value is right.
//!
//! *Not here:* anything of the product.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::machine::START_MS;

pub(crate) const TENANTS: [&str; 2] = ["a", "b"];
pub(crate) const STALE: i64 = -1;
const FIRST_VALUE: i64 = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Sample,
    Exemplar,
    /// The sum of an hour of which only a rollup is kept.
    Hour,
    Metadata,
    Rule,
    Silence,
    Limit,
    Receiver,
}

impl Kind {
    pub(crate) fn is_timed(self) -> bool {
        self < Self::Metadata
    }

    pub(crate) fn is_setting(self) -> bool {
        self > Self::Metadata
    }
}

/// A metric and its label `i`. `m` and `n` are floats, and `m` has stale markers. `h` is a native histogram, `r` has
/// only rollups, and `w` is written while other things happen.
pub(crate) type Series = (char, u8);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) tenant: &'static str,
    pub(crate) kind: Kind,
    pub(crate) series: Series,
    /// A time, or the number of something that has none.
    pub(crate) at: i64,
}

impl Key {
    pub(crate) fn sample(tenant: &'static str, series: Series, at: i64) -> Self {
        Self { tenant, kind: Kind::Sample, series, at }
    }

    pub(crate) fn numbered(tenant: &'static str, kind: Kind, at: i64) -> Self {
        Self { tenant, kind, series: ('x', 0), at }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tenant, kind, series: (metric, i), at } = self;
        match kind.is_timed() {
            true => write!(f, "{kind:?} {tenant}/{metric}{i}@{}s", (at - START_MS) as f64 / 1000.0),
            false => write!(f, "{kind:?} {tenant}/{at}"),
        }
    }
}

pub(crate) type Values = BTreeMap<Key, i64>;
pub(crate) type Options = BTreeSet<Option<i64>>;

/// The options of each key. A key that is not listed has no value.
#[derive(Clone, Default)]
pub(crate) struct State(pub(crate) BTreeMap<Key, Options>);

impl State {
    pub(crate) fn exactly(values: &Values) -> Self {
        Self(values.iter().map(|(key, value)| (*key, [Some(*value)].into())).collect())
    }

    pub(crate) fn options(&mut self, key: Key) -> &mut Options {
        self.0.entry(key).or_insert_with(|| [None].into())
    }

    pub(crate) fn only(&self, is_kept: impl Fn(&Key) -> bool) -> Self {
        Self(self.0.iter().filter(|(key, _)| is_kept(key)).map(|(key, options)| (*key, options.clone())).collect())
    }

    pub(crate) fn as_tenant(&self, tenant: &'static str) -> Self {
        Self(self.0.iter().map(|(key, options)| (Key { tenant, ..*key }, options.clone())).collect())
    }

    /// Also allows what `other` allows.
    pub(crate) fn widen(&mut self, other: &Self) {
        self.0
            .iter_mut()
            .filter(|(key, _)| !other.0.contains_key(key))
            .for_each(|(_, options)| _ = options.insert(None));
        other.0.iter().for_each(|(key, options)| self.options(*key).extend(options));
    }

    pub(crate) fn difference(&self, seen: &Values) -> Option<String> {
        let unfit = self.0.iter().filter(|(key, options)| !options.contains(&seen.get(key).copied()));
        let mut wrong = unfit.map(|(key, _)| key).chain(seen.keys().filter(|key| !self.0.contains_key(key)));
        let key = wrong.next()?;
        let (value, expected) = (seen.get(key), Vec::from_iter(self.0.get(key).into_iter().flatten().flatten()));
        let fault = if value.is_none() {
            "lost"
        } else if expected.is_empty() {
            "extra"
        } else {
            "changed"
        };
        Some(format!(
            "{:?} {fault}: {key:?} is {value:?}, expected {expected:?}; {} more differ",
            key.kind,
            wrong.count()
        ))
    }
}

/// Why the cluster lacks a value that a command can bring back. Deletes and directories are numbered by their step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    Delete(usize),
    Retention,
    Directories(usize),
}

struct Absent {
    key: Key,
    options: Options,
    reasons: BTreeSet<Reason>,
}

impl Absent {
    fn directories(&self) -> Option<Reason> {
        self.reasons.iter().copied().find(|reason| matches!(reason, Reason::Directories(_)))
    }
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) state: State,
    /// What the cluster held after the last step.
    pub(crate) values: Values,
    /// Every value that a key was ever given.
    pub(crate) ever: BTreeSet<(Key, i64)>,
    /// The keys that the table may lack.
    pub(crate) unflushed: BTreeSet<Key>,
    /// The keys that the archive may lack, with their earlier options.
    pub(crate) unarchived: BTreeMap<Key, Options>,
    /// The keys that are on the nodes' disks, with the time of their write, unless a reshard has flushed them since.
    pub(crate) in_heads: BTreeMap<Key, i64>,
    /// The tenants for which SQL may show deleted or repeated samples.
    pub(crate) untidy: BTreeSet<&'static str>,
    /// The series of which a delete has taken only a part.
    pub(crate) cut: BTreeSet<(&'static str, Series)>,
    /// The metadata whose delete is in a table's log. No recovery may bring it back, whatever copies exist.
    pub(crate) erased: BTreeSet<Key>,
    absent: Vec<Absent>,
    last_value: i64,
    /// The last value of the day before yesterday, and that of yesterday.
    last_of_days: [i64; 2],
}

impl Model {
    pub(crate) fn new_value(&mut self) -> i64 {
        self.last_value += 1;
        FIRST_VALUE + self.last_value
    }

    pub(crate) fn end_day(&mut self) {
        // The sweep may trim the logs.
        self.erased.clear();
        self.last_of_days = [self.last_of_days[1], FIRST_VALUE + self.last_value];
    }

    /// Metadata outlives one day, but need not outlive two.
    pub(crate) fn with_expiry(&self, state: &State) -> State {
        let mut state = state.clone();
        state.widen(&state.only(|key| key.kind != Kind::Metadata || key.at > self.last_of_days[0]));
        state
    }

    pub(crate) fn keys(&self, tenant: &str, kind: Kind) -> Vec<Key> {
        self.values.keys().filter(|key| key.tenant == tenant && key.kind == kind).copied().collect()
    }

    /// Records a change that has been requested.
    pub(crate) fn attempt(&mut self, key: Key, value: Option<i64>) {
        self.unarchived.entry(key).or_default().extend(&*self.state.options(key));
        self.state.options(key).insert(value);
        self.ever.extend(value.map(|value| (key, value)));
        self.unflushed.insert(key);
    }

    /// Records a change that has been acknowledged.
    pub(crate) fn set(&mut self, key: Key, value: Option<i64>) {
        self.attempt(key, value);
        *self.state.options(key) = [value].into();
    }

    /// Adds what the cluster lacks. A stored value stays.
    pub(crate) fn offer(&mut self, offered: &State) {
        for (key, options) in &offered.0 {
            self.untidy.insert(key.tenant);
            self.ever.extend(options.iter().flatten().map(|value| (*key, *value)));
            if self.state.options(*key).remove(&None) {
                self.state.options(*key).extend(options);
                if !key.kind.is_timed() {
                    self.unarchived.entry(*key).or_default().insert(None);
                }
            } else if let Some(earlier) = self.unarchived.get_mut(key).filter(|_| key.kind == Kind::Sample) {
                // It shows if the stored value is lost with the disks.
                earlier.extend(options.iter().filter(|option| option.is_some()));
            }
        }
    }

    /// Remembers the values of `state` until `reason` is lifted.
    pub(crate) fn set_aside(&mut self, state: State, reason: Reason) {
        self.absent.extend(state.0.into_iter().map(|(key, options)| Absent { key, options, reasons: [reason].into() }));
    }

    pub(crate) fn delete(&mut self, reason: Reason, covers: impl Fn(&Key) -> bool) {
        self.absent
            .iter_mut()
            .filter(|absent| covers(&absent.key))
            .for_each(|absent| _ = absent.reasons.insert(reason));
        let [hit, left] = [true, false].map(|is_hit| {
            BTreeSet::from_iter(
                self.state.0.keys().filter(|key| covers(key) == is_hit).map(|key| (key.tenant, key.series)),
            )
        });
        self.cut.extend(&hit & &left);
        self.set_aside(self.state.only(&covers), reason);
        self.state.0.retain(|key, _| !covers(key));
        self.in_heads.retain(|key, _| !covers(key));
        self.unarchived.retain(|key, _| !covers(key));
    }

    pub(crate) fn erase_metadata(&mut self, tenant: &str) {
        self.keys(tenant, Kind::Metadata).into_iter().for_each(|key| self.set(key, None));
        let sent = self.ever.iter().map(|(key, _)| *key);
        self.erased.extend(sent.filter(|key| key.tenant == tenant && key.kind == Kind::Metadata));
    }

    /// Offers the values for whose absence no other reason is left.
    pub(crate) fn lift(&mut self, reason: Reason) {
        for absent in &mut self.absent {
            // An import leaves out what is deleted, so a later undo need not have it.
            if absent.reasons.len() > 1 && absent.directories() == Some(reason) {
                absent.options.insert(None);
            }
            absent.reasons.remove(&reason);
        }
        let mut offered = State::default();
        for Absent { key, options, .. } in self.absent.extract_if(.., |absent| absent.reasons.is_empty()) {
            offered.options(key).retain(|option| option.is_some() || options.contains(&None));
            offered.options(key).extend(options.into_iter().filter(Option::is_some));
        }
        self.offer(&offered);
    }

    pub(crate) fn has(&self, reason: Reason) -> bool {
        self.absent.iter().any(|absent| absent.reasons.contains(&reason))
    }

    pub(crate) fn is_expired(&self, key: &Key) -> bool {
        !self.values.contains_key(key)
            && self.absent.iter().any(|absent| absent.key == *key && absent.reasons.contains(&Reason::Retention))
    }

    pub(crate) fn give_up(&mut self, reason: Reason) {
        self.absent.retain(|absent| !absent.reasons.contains(&reason));
    }

    /// Without the tables' logs, an old directory may bring back what was deleted: at once, or with the delete's undo.
    pub(crate) fn forget_deletes(&mut self) {
        self.erased.clear();
        let mut undeleted = Vec::new();
        for absent in &mut self.absent {
            if let Some(directories) = absent.directories().filter(|_| absent.reasons.len() > 1) {
                absent.options.insert(None);
                undeleted.push(Absent {
                    key: absent.key,
                    options: absent.options.clone(),
                    reasons: [directories].into(),
                });
            }
        }
        self.absent.extend(undeleted);
    }

    pub(crate) fn lose_unarchived(&mut self) {
        for (key, earlier) in &self.unarchived {
            self.state.options(*key).extend(earlier);
        }
    }

    /// The archive adds what a survivor lacks, and so the metadata of which it and the logs lack the delete.
    pub(crate) fn revive_unarchived_metadata(&mut self) {
        for (key, earlier) in self.unarchived.iter().filter(|(key, _)| key.kind == Kind::Metadata) {
            self.state.options(*key).extend(earlier.iter().filter(|option| option.is_some()));
        }
    }

    /// A flush covers the writes of earlier steps.
    pub(crate) fn flush(&mut self) {
        self.unflushed.retain(|key| key.series.0 == 'w' && !self.values.contains_key(key));
        self.unarchived.retain(|key, _| self.unflushed.contains(key));
        self.in_heads.clear();
    }

    /// The samples that a reader of the bucket may see. Below an unflushed one, there may be nothing or an imported one.
    pub(crate) fn table(&self) -> State {
        let mut table = self.state.only(|key| key.kind == Kind::Sample);
        for (key, options) in table.0.iter_mut().filter(|(key, _)| self.unflushed.contains(key)) {
            options.extend(self.ever.range((*key, i64::MIN)..=(*key, i64::MAX)).map(|(_, value)| Some(*value)));
            options.insert(None);
        }
        table
    }
}
