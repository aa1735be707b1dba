//! The series that a caller may see or write.
//!
//! *Invariants:* no series matches two parts of a filter, so what the parts select can be added up.
//!
//! *Not here:* where a filter comes from (`api::http::restriction`), applying it (`query::storage::federated`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::matcher::all_match;
use crate::{METRIC_NAME, MatchOp, Matcher, ORIGINAL_TENANT_LABEL, TENANT_LABEL};

/// Each part is one more read for each selector of a query.
const MAX_PARTS: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelFilter(Vec<Vec<Matcher>>);

impl LabelFilter {
    /// Admits the series that match any of `selectors`.
    pub fn any_of(selectors: &[Vec<Matcher>]) -> Result<Self, String> {
        if selectors.iter().flatten().any(|matcher| [TENANT_LABEL, ORIGINAL_TENANT_LABEL].contains(&&*matcher.name)) {
            return Err(format!("a filter cannot name {TENANT_LABEL}: restrict the tenants instead"));
        }
        let mut all = Self(Vec::new());
        for (at, selector) in selectors.iter().enumerate() {
            let own = selectors[..at].iter().try_fold(Self(vec![selector.clone()]), |own, earlier| {
                Self::of(own.0.iter().flat_map(|part| without(part, earlier)))
            })?;
            all = Self::of(all.0.into_iter().chain(own.0))?;
        }
        Ok(all)
    }

    /// Admits the series that both admit.
    pub fn and(&self, other: &Self) -> Result<Self, String> {
        Self::of(self.0.iter().flat_map(|part| other.narrow(part)))
    }

    pub fn parts(&self) -> &[Vec<Matcher>] {
        &self.0
    }

    /// No series may match two of the parts.
    pub fn of(parts: impl Iterator<Item = Vec<Matcher>>) -> Result<Self, String> {
        let parts = Vec::from_iter(parts.take(MAX_PARTS + 1));
        match parts.len() {
            0..=MAX_PARTS => Ok(Self(parts)),
            _ => Err(format!("the selectors make more than {MAX_PARTS} cases: join some in a regular expression")),
        }
    }

    /// The selectors of the admitted series among those of `matchers`.
    pub fn narrow(&self, matchers: &[Matcher]) -> Vec<Vec<Matcher>> {
        self.0.iter().filter(|part| !excludes(part, matchers)).map(|part| [part, matchers].concat()).collect()
    }

    /// Whether `matchers` have been narrowed.
    pub fn is_part_of(&self, matchers: &[Matcher]) -> bool {
        self.0.iter().any(|part| part.iter().all(|matcher| matchers.contains(matcher)))
    }
}

/// The selectors of a caller. What matches any of them is its own.
#[derive(Debug, PartialEq, Eq)]
pub struct Selectors {
    any: Vec<Vec<Matcher>>,
    of_alerts: Vec<Vec<Matcher>>,
    filter: LabelFilter,
}

impl Selectors {
    pub fn new(selectors: impl IntoIterator<Item = Vec<Matcher>>) -> Result<Self, String> {
        let mut any: Vec<Vec<Matcher>> = Vec::new();
        for selector in selectors {
            if !any.contains(&selector) {
                any.push(selector);
            }
        }
        let mut of_alerts = any.clone();
        // An alert does not say which metrics it tells of.
        of_alerts.retain(|selector| selector.iter().all(|matcher| *matcher.name != *METRIC_NAME));
        // The cluster's own alerts quote every team, and have no team's label that would exclude them.
        for selector in of_alerts.iter_mut().filter(|selector| selector.iter().all(Matcher::matches_empty)) {
            selector.push(Matcher::new("alertname", MatchOp::NotRegex, "Metrolith.*")?);
        }
        Ok(Self { filter: LabelFilter::any_of(&any)?, of_alerts, any })
    }

    pub fn all(&self) -> &[Vec<Matcher>] {
        &self.any
    }

    /// The selectors that say whose an alert or a target is.
    pub fn of_alerts(&self) -> impl Iterator<Item = &Vec<Matcher>> {
        self.of_alerts.iter()
    }

    /// The selectors for alerts that have been given the `external` labels. One that requires such a label owns none of
    /// them, because it would also match the alerts of series that lack the label.
    pub fn of_sent_alerts(&self, external: &BTreeMap<String, String>) -> Self {
        let is_given = |m: &Matcher| !m.matches_empty() && external.get(&*m.name).is_some_and(|value| m.matches(value));
        let of_alerts = self.of_alerts().filter(|selector| !selector.iter().any(is_given)).cloned().collect();
        Self { any: self.any.clone(), of_alerts, filter: self.filter.clone() }
    }

    /// Whether some series of the metric may be admitted.
    pub fn admit_metric(&self, name: &str) -> bool {
        self.any.iter().any(|selector| selector.iter().all(|m| *m.name != *METRIC_NAME || m.matches(name)))
    }

    /// Admits the series that these selectors do not.
    pub fn complement(&self) -> Result<LabelFilter, String> {
        self.any.iter().try_fold(LabelFilter(vec![Vec::new()]), |rest, selector| {
            LabelFilter::of(rest.0.iter().flat_map(|part| without(part, selector)))
        })
    }

    pub fn filter(&self) -> &LabelFilter {
        &self.filter
    }

    pub fn admit(&self, canonical: &str) -> bool {
        self.any.iter().any(|selector| all_match(selector, canonical))
    }

    /// The selectors in PromQL, independent of the order in which they were written.
    pub fn texts(&self) -> BTreeSet<String> {
        let text = |selector: &Vec<Matcher>| {
            let mut matchers = Vec::from_iter(selector.iter().map(Matcher::to_string));
            matchers.sort();
            format!("{{{}}}", matchers.join(", "))
        };
        self.any.iter().map(text).collect()
    }
}

impl fmt::Display for Selectors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}]", Vec::from_iter(self.texts()).join(", "))
    }
}

/// Whether it is evident that no series matches both.
fn excludes(a: &[Matcher], b: &[Matcher]) -> bool {
    let rejects = |a: &Matcher, b: &Matcher| b.op == MatchOp::Equal && !a.matches(&b.value);
    a.iter().any(|a| b.iter().any(|b| a.name == b.name && (rejects(a, b) || rejects(b, a))))
}

/// Divides the series of `part` that do not match `other` by the first matcher that they fail.
fn without(part: &[Matcher], other: &[Matcher]) -> Vec<Vec<Matcher>> {
    if excludes(part, other) {
        return vec![part.to_vec()];
    }
    let failing_at = |at: usize| {
        let mut opposite = other[at].clone();
        opposite.op = match opposite.op {
            MatchOp::Equal => MatchOp::NotEqual,
            MatchOp::NotEqual => MatchOp::Equal,
            MatchOp::Regex => MatchOp::NotRegex,
            MatchOp::NotRegex => MatchOp::Regex,
        };
        [part, &other[..at], &[opposite]].concat()
    };
    (0..other.len()).filter(|at| !part.contains(&other[*at])).take(MAX_PARTS + 1).map(failing_at).collect()
}
