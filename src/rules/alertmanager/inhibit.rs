//! Inhibition: indexes the source alerts of each rule by the values of its `equal` labels.
//!
//! *Invariants:* every source counts, whereas upstream remembers one for each combination of values. An alert that
//! matches both sides of a rule is not inhibited by another that does.
//!
//! *Not here:* whether a source still fires, which the caller knows; reading rules (`inhibit_rule`).

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::alert::Fingerprint;
use super::inhibit_rule::InhibitRule;
use super::match_index::MatchIndex;
use super::matcher::all_match;
use metrolith_model::Labels;

/// Bounds the memory of alerts times rules. Further sources inhibit nothing, which errs towards notifying.
const MAX_SOURCES: usize = 8 << 20;

/// Identifies the sources of one rule that agree in its `equal` labels, and in whether they are also its targets.
pub type SourceClass = u64;

pub struct Inhibitor {
    rules: Vec<InhibitRule>,
    by_source: MatchIndex<usize>,
    by_target: MatchIndex<usize>,
    sources: BTreeSet<(SourceClass, Fingerprint)>,
}

impl Inhibitor {
    pub fn new(rules: Vec<InhibitRule>) -> Self {
        let (mut by_source, mut by_target) = (MatchIndex::default(), MatchIndex::default());
        for (at, rule) in rules.iter().enumerate() {
            by_source.insert(&rule.source, &at);
            by_target.insert(&rule.target, &at);
        }
        Self { rules, by_source, by_target, sources: BTreeSet::new() }
    }

    pub fn insert(&mut self, fingerprint: Fingerprint, labels: &Labels) {
        if self.sources.len() < MAX_SOURCES {
            self.sources.extend(self.classes_of(labels).into_iter().map(|class| (class, fingerprint)));
        }
    }

    pub fn remove(&mut self, fingerprint: Fingerprint, labels: &Labels) {
        for class in self.classes_of(labels) {
            self.sources.remove(&(class, fingerprint));
        }
    }

    /// The classes whose firing sources inhibit `target`.
    pub fn classes_against<'a>(&'a self, target: &'a Labels) -> impl Iterator<Item = SourceClass> {
        let rules = self.by_target.candidates(target).filter(|at| all_match(&self.rules[**at].target, target));
        rules.flat_map(|at| {
            let class = self.one_sided_class(*at, target);
            class..=class | u64::from(!all_match(&self.rules[*at].source, target))
        })
    }

    pub fn sources(&self, class: SourceClass) -> impl Iterator<Item = Fingerprint> {
        self.sources.range((class, 0)..).take_while(move |source| source.0 == class).map(|source| source.1)
    }

    fn classes_of(&self, source: &Labels) -> Vec<SourceClass> {
        let rules = self.by_source.candidates(source).filter(|at| all_match(&self.rules[**at].source, source));
        rules
            .map(|at| self.one_sided_class(*at, source) | u64::from(all_match(&self.rules[*at].target, source)))
            .collect()
    }

    /// The lowest bit is left for sources that are targets too.
    fn one_sided_class(&self, rule: usize, labels: &Labels) -> SourceClass {
        // Seeds that differ in few bits give related hashes of short values.
        let seed = xxh3_64_with_seed(&rule.to_le_bytes(), 0);
        self.rules[rule].equal.iter().fold(seed, |hash, name| xxh3_64_with_seed(labels.get(name).as_bytes(), hash)) << 1
    }
}
