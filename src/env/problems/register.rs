//! Remembers and times a node's problems, logs them, and turns them into findings.
//!
//! *Invariants:* time is counted in ticks, so a pause of the process neither raises nor clears anything. A problem is
//! logged once, by the node that found it. A problem that is absent for a single round keeps its age.
//!
//! *Not here:* ticking (`alerting::notify`), rounds (`health`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::kinds::{Kind, Page};
use super::problem::Problem;
use metrolith_formats::proto::v1::HealthFinding;
use metrolith_model::{Labels, TenantId};

pub const TICK: Duration = Duration::from_secs(1);
/// Clients choose the subjects of events. The limit is per kind, tenant and alert, so that a flood hides nothing else.
const MAX_SUBJECTS: usize = 100;
const MAX_SENTENCES: usize = 5;

/// Who has found a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Any caller of [`Register::report`].
    Event,
    Checks,
    Bucket,
    BucketVersions,
    BucketExpiry,
    BucketLocation,
    RuleGroups,
    RuleInputs,
    LateSamples,
    Notifier,
    Sending,
    /// The findings of the whole cluster.
    Verdict,
}

/// The strings are the node and the subject.
type Key = ((Source, &'static Kind, Option<TenantId>, Labels), [String; 2]);

#[derive(Debug, Clone)]
pub struct Entry {
    pub problem: Problem,
    pub age: Duration,
    /// The part of `age` in which this node reached a majority.
    pub age_in_contact: Duration,
    /// What is left of it. It is zero while the problem is absent.
    lifetime: Duration,
    absent_rounds: u32,
    has_lasted: bool,
}

/// Clones share the problems.
#[derive(Debug, Clone, Default)]
pub struct Register(Arc<Mutex<BTreeMap<Key, Entry>>>);

impl Register {
    /// Records an event, which counts for `lifetime` unless it is repeated or ended.
    pub fn report(&self, problem: Problem, lifetime: Duration) {
        let (mut entries, key) = (self.0.lock(), key(Source::Event, &problem));
        let similar = entries.range((key.0.clone(), Default::default())..).take_while(|(other, _)| other.0 == key.0);
        if entries.contains_key(&key) || similar.count() < MAX_SUBJECTS {
            insert(&mut entries, Source::Event, problem, lifetime);
        }
    }

    /// Like [`Self::report`], but it becomes a finding only once it is repeated `span` after its beginning.
    pub fn report_if_repeated(&self, problem: Problem, span: Duration, lifetime: Duration) {
        let age = self.0.lock().get(&key(Source::Event, &problem)).map(|entry| entry.age);
        self.report(problem.after(if age >= Some(span) { Duration::ZERO } else { Duration::MAX }), lifetime);
    }

    /// Records a problem of a tenant's writes, for longer than the interval of any sender.
    pub fn report_write(&self, kind: &'static Kind, tenant: &TenantId, subject: &str, text: &str) {
        let problem = Problem::new(kind, format!("Tenant {tenant}: {text}.")).of(tenant).about(subject);
        self.report(problem.after(Duration::ZERO), Duration::from_mins(5));
    }

    /// Ends the events of a kind whose subjects are `selected`.
    pub fn end(&self, kind: &Kind, selected: impl Fn(&str) -> bool) {
        let mut entries = self.0.lock();
        let events = entries.iter_mut().take_while(|((key, _), _)| key.0 == Source::Event).map(|(_, entry)| entry);
        let ended = events.filter(|entry| entry.problem.kind == kind && selected(&entry.problem.subject));
        ended.for_each(|entry| entry.lifetime = Duration::ZERO);
    }

    /// Records all that a source sees now, and ends its other problems.
    pub fn replace(&self, source: Source, problems: Vec<Problem>) {
        let mut entries = self.0.lock();
        entries.iter_mut().filter(|((key, _), _)| key.0 == source).for_each(|(_, old)| old.lifetime = Duration::ZERO);
        problems.into_iter().for_each(|problem| insert(&mut entries, source, problem, Duration::MAX));
    }

    pub fn present(&self, kind: &Kind) -> Vec<Entry> {
        self.0.lock().values().filter(|e| e.problem.kind == kind && !e.lifetime.is_zero()).cloned().collect()
    }

    pub fn tenants_with(&self, kind: &Kind) -> Vec<TenantId> {
        self.present(kind).into_iter().filter_map(|entry| entry.problem.tenant).collect()
    }

    /// Lets a [`TICK`] pass, and returns the problems that have a built-in alert.
    pub fn tick(&self, is_in_contact: bool) -> Vec<Entry> {
        let mut paging = Vec::new();
        for (((source, kind, ..), _), entry) in self.0.lock().iter_mut().filter(|(_, e)| !e.lifetime.is_zero()) {
            match kind.page {
                Page::Finding(_) if *source == Source::Verdict => paging.push(entry.clone()),
                Page::Each { .. } => paging.push(entry.clone()),
                Page::Finding(_) | Page::Never => {}
            }
            entry.age += TICK;
            entry.age_in_contact += TICK * u32::from(is_in_contact);
            entry.lifetime = entry.lifetime.saturating_sub(TICK);
        }
        paging
    }

    /// Ends a round for the `selected` sources, and returns their findings.
    pub fn findings(&self, selected: fn(Source) -> bool) -> Vec<HealthFinding> {
        let (mut entries, mut found) = (self.0.lock(), BTreeMap::new());
        entries.retain(|((source, ..), _), entry| !selected(*source) || entry.end_round(*source));
        for (_, Entry { problem, .. }) in entries.iter().filter(|((key, _), e)| selected(key.0) && e.has_lasted) {
            let (_, texts) = found.entry((problem.kind.name, &problem.node)).or_insert((problem.kind, BTreeSet::new()));
            texts.insert(problem.text.as_str());
        }
        let findings = found.into_iter().map(|((_, node), (kind, texts))| {
            let more = (texts.len() > MAX_SENTENCES).then(|| format!("And {} more.", texts.len() - MAX_SENTENCES));
            kind.finding(node, Vec::from_iter(texts.into_iter().take(MAX_SENTENCES).chain(more.as_deref())).join(" "))
        });
        findings.collect()
    }
}

impl Entry {
    /// Returns whether the entry stays.
    fn end_round(&mut self, source: Source) -> bool {
        let Problem { kind, node, text, detail, hold, .. } = &self.problem;
        let is_own = source != Source::Verdict || !hold.is_zero();
        self.absent_rounds = if self.lifetime.is_zero() { self.absent_rounds + 1 } else { 0 };
        // Ticks and rounds are not in step, so the age may be a tick short.
        let lasts = self.absent_rounds == 0 && self.age + TICK >= *hold;
        if is_own && lasts && !self.has_lasted {
            tracing::warn!(kind = kind.name, summary = text, detail, action = kind.action, "new health finding");
        } else if is_own && self.has_lasted && self.absent_rounds > 1 {
            tracing::info!(kind = kind.name, node, summary = text, "a health finding has cleared");
        }
        self.has_lasted |= lasts;
        self.absent_rounds <= 1
    }
}

fn key(source: Source, Problem { kind, tenant, labels, node, subject, .. }: &Problem) -> Key {
    ((source, *kind, tenant.clone(), labels.clone()), [node.clone(), subject.clone()])
}

fn insert(entries: &mut BTreeMap<Key, Entry>, source: Source, problem: Problem, lifetime: Duration) {
    let key = key(source, &problem);
    let (age, age_in_contact, has_lasted) =
        entries.get(&key).map(|old| (old.age, old.age_in_contact, old.has_lasted)).unwrap_or_default();
    let mut entry = Entry { problem, age, age_in_contact, lifetime, absent_rounds: 0, has_lasted };
    // A loss must reach the log even if the node stops before the next round.
    if entry.problem.hold.is_zero() {
        entry.end_round(source);
    }
    entries.insert(key, entry);
}
