//! The labels under which a series is imported: its own, with those of `--label`, after the rules of `--relabel`.
//!
//! *Invariants:* the rules are a part of each source's id, and without rules the ids are those of earlier releases.
//! Series that the rules make equal are found across all sources that one run reads.
//!
//! *Not here:* the rules themselves (`relabel`), merging equal series (each source).

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::File;
use std::sync::Arc;

use parking_lot::Mutex;

use super::blocks::ImportCounts;
use super::source::with_defaults;
use metrolith_config::lists::META_TENANT_LABEL;
use metrolith_config::relabel::{NameScheme, Relabel};
use metrolith_config::syntax;
use metrolith_config::yaml::read_text;
use metrolith_ingest::relabel::Relabeller;
use metrolith_model::Labels;
use metrolith_model::labels::series_hash;
use metrolith_transfer::tsdb::Subset;

const MAX_EXAMPLES: usize = 10;
/// The labels of so many series are kept, to name both sides of a collision. Further ones keep only a hash.
const MAX_NAMED_SERIES: usize = 100_000;

#[derive(Clone)]
pub(super) struct Naming {
    /// They are set only on the series that lack them.
    pub defaults: Labels,
    pub rules: Option<Arc<Rules>>,
}

impl Naming {
    /// `None` if the series is left out.
    pub(super) fn apply(&self, labels: &Labels) -> Option<Labels> {
        let labels = with_defaults(labels, &self.defaults);
        match &self.rules {
            Some(rules) => rules.apply(labels),
            None => Some(labels),
        }
    }

    /// Calls `read` with `subset` and the rules, for a reader that sets the defaults itself.
    pub(super) fn within<T>(&self, subset: &Subset<'_>, read: impl FnOnce(&Subset<'_>) -> T) -> T {
        let Some(rules) = &self.rules else { return read(subset) };
        let (relabel, memory) = (|labels| rules.apply(labels), subset.memory.clone());
        read(&Subset { relabel: Some(&relabel), takes: subset.takes, memory, spare_bytes: subset.spare_bytes })
    }

    /// The part of a source's id.
    pub(super) fn id(&self) -> String {
        let rules = self.rules.as_ref().map_or("", |rules| &rules.id);
        format!("{}{rules}", self.defaults.canonical())
    }
}

/// The rules of `--relabel`, and what they have done so far.
pub(super) struct Rules {
    relabeller: Relabeller,
    id: String,
    effects: Mutex<Effects>,
}

#[derive(Default)]
struct Effects {
    /// By the hash of a result: the hash of the first series that had it, and its labels.
    origins: HashMap<u64, (u64, Option<Labels>)>,
    /// The hashes of the series that are dropped, or have the result of another.
    others: HashSet<u64>,
    changed: u64,
    dropped: u64,
    /// An example.
    change: Option<String>,
    /// Collisions and lost names that are not reported yet, and the first of them.
    faults: u64,
    examples: Vec<String>,
}

impl Rules {
    pub(super) fn read(path: &str) -> Result<Arc<Self>, String> {
        let rules: Vec<Relabel> = syntax::parse(&File::open(path).and_then(read_text).map_err(|e| e.to_string())?)?;
        if rules.is_empty() {
            return Err("the file has no rule: expected a list, as under metric_relabel_configs".into());
        }
        if rules.iter().any(|rule| rule.target_label == META_TENANT_LABEL) {
            return Err(format!("an import has one tenant: use --tenant in place of {META_TENANT_LABEL}"));
        }
        Relabel::validate_all(&rules, NameScheme::Utf8)?;
        let id = |rule: &Relabel| {
            let Relabel { source_labels, separator, regex, target_label, replacement, modulus, action } = rule;
            let fields = (action.name(), source_labels, separator, regex, target_label, replacement, modulus);
            format!("\0{}", serde_json::json!(fields))
        };
        let id = rules.iter().map(id).collect();
        Ok(Arc::new(Self { relabeller: Relabeller::new(&rules)?, id, effects: Mutex::default() }))
    }

    fn apply(&self, before: Labels) -> Option<Labels> {
        let after = self.relabeller.result(&before);
        self.effects.lock().record(&before, after.as_ref());
        after.filter(|after| !loses_name(&before, after))
    }

    /// Adds the faults since the last call.
    pub(super) fn report(&self, counts: &mut ImportCounts) {
        let Effects { faults, examples, .. } = &mut *self.effects.lock();
        counts.misnamed += std::mem::take(faults);
        counts.problems.append(examples);
    }

    /// What the rules have done to the series that this run has read.
    pub(super) fn summary(&self) -> String {
        let Effects { origins, changed, dropped, change, .. } = &*self.effects.lock();
        let kept = origins.len() as u64 - changed;
        let example = change.as_ref().map(|change| format!(". For example, {change}")).unwrap_or_default();
        format!("the rules change {changed} series, keep {kept} as they are and leave out {dropped}{example}")
    }
}

impl fmt::Debug for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

fn loses_name(before: &Labels, after: &Labels) -> bool {
    after.metric().is_empty() && !before.metric().is_empty()
}

impl Effects {
    /// A series counts once, however often it is read.
    fn record(&mut self, before: &Labels, after: Option<&Labels>) {
        let hash = series_hash("", before.canonical());
        let Some(after) = after else { return self.dropped += u64::from(self.others.insert(hash)) };
        let result = series_hash("", after.canonical());
        let fault = match self.origins.get(&result) {
            _ if loses_name(before, after) => format!("{before} loses its metric name, and is left out"),
            Some((first, _)) if *first == hash => return,
            Some((_, Some(first))) => format!("{first} and {before} both become {after}"),
            Some((_, None)) => format!("{before} becomes {after}, as another series does"),
            None => {
                self.origins.insert(result, (hash, (self.origins.len() < MAX_NAMED_SERIES).then(|| before.clone())));
                self.changed += u64::from(before != after);
                if before != after {
                    self.change.get_or_insert_with(|| format!("{before} becomes {after}"));
                }
                return;
            }
        };
        if self.others.insert(hash) {
            self.faults += 1;
            self.examples.extend((self.examples.len() < MAX_EXAMPLES).then_some(fault));
        }
    }
}
