//! The `info` function: adds labels from info metrics (`target_info`) to the series of a vector.
//!
//! *Invariants:* series are matched on `instance` and `job`, and across tenants also on `__tenant_id__`. If several info
//! series of one metric match, the one with the newest sample wins at each step.
//!
//! *Not here:* which info series are selected (`plan::build`).

use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use crate::exec::column::{Column, Series};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::{KeyIndex, KeyLabels};
use crate::functions::window::is_absent;
use metrolith_model::{Labels, LabelsBuilder, METRIC_NAME, Matcher, TENANT_LABEL};

/// Labels that identify a target.
pub(crate) const TARGET_LABELS: [&str; 2] = ["instance", "job"];

/// The default info metric.
const TARGET_INFO: &str = "target_info";

/// Approximate size of a group of info series, excluding its labels.
const GROUP_BYTES: usize = 128;

/// Adds labels from info series to `base`. The values of `info` are sample timestamps in seconds. `matchers` come from
/// the second argument: those on `__name__` choose the info metrics, and the others (*data matchers*) choose the labels
/// to add.
pub fn info(
    base: Vec<Series>,
    info: &[Series],
    matchers: &[Matcher],
    steps: usize,
    budget: &mut Budget,
) -> Result<Vec<Series>, Error> {
    let (name_matchers, data_matchers): (Vec<&Matcher>, Vec<&Matcher>) =
        matchers.iter().partition(|m| *m.name == *METRIC_NAME);
    let target_info = Matcher::equal(METRIC_NAME, TARGET_INFO);
    let name_matchers =
        if name_matchers.is_empty() && data_matchers.is_empty() { vec![&target_info] } else { name_matchers };
    // Info series in `base` pass through unchanged. Only a positive name matcher can identify them.
    let has_positive_matcher = name_matchers.iter().any(|m| !m.op.is_negative());
    let is_info = |l: &Labels| has_positive_matcher && name_matchers.iter().all(|m| m.matches(l.metric()));
    if info.iter().any(|s| !s.column.histograms.is_empty()) {
        return Err(Error::query("info sample should be float"));
    }
    let identifying = identifying_labels(info);
    check_newest_is_unique(&base, &is_info, info, &identifying, steps, budget)?;
    let info_index = InfoIndex::new(info, &identifying, &data_matchers, budget)?;
    let mut out = InfoOutput { index: KeyIndex::default(), series: Vec::new(), steps, budget };
    for s in base {
        out.budget.check()?;
        if is_info(&s.labels) {
            let n = out.number(&s.labels, s.dropped)?;
            for step in 0..steps {
                out.put(n, &s, step)?;
            }
            continue;
        }
        info_index.enrich(&s, steps, &mut out)?;
    }
    Ok(out.series)
}

/// Tenants may have targets of the same name. Across tenants, every info series names its tenant. Within one, results
/// of rules may have that label although the info series do not, and must still match them.
fn identifying_labels(info: &[Series]) -> Vec<Arc<str>> {
    let tenant = info.iter().all(|s| s.labels.has(TENANT_LABEL)).then_some(TENANT_LABEL);
    TARGET_LABELS.into_iter().chain(tenant).map(Arc::from).collect()
}

/// Checks that the info series of one metric and target never tie for the newest sample, at steps where `base` has
/// samples. Ignores info series whose identifying label values do not occur in `base`.
fn check_newest_is_unique(
    base: &[Series],
    is_info: &impl Fn(&Labels) -> bool,
    info: &[Series],
    identifying: &[Arc<str>],
    steps: usize,
    budget: &mut Budget,
) -> Result<(), Error> {
    // Collect the identifying label values in `base`, and the steps where it has samples.
    let mut base_values = vec![HashSet::<&str>::new(); identifying.len()];
    let mut base_has_sample = vec![false; steps];
    for s in base {
        budget.check()?;
        base_has_sample.iter_mut().enumerate().for_each(|(step, has_sample)| *has_sample |= s.column.has(step));
        if is_info(&s.labels) {
            continue;
        }
        for (values, name) in base_values.iter_mut().zip(identifying) {
            let value = s.labels.get(name);
            if !value.is_empty() && values.insert(value) {
                budget.hold(0, 2 * size_of::<&str>())?;
            }
        }
    }
    if base_values[..TARGET_LABELS.len()].iter().all(|values| values.is_empty()) {
        return Ok(());
    }
    let occurs_in_base = |(values, name): (&HashSet<&str>, &Arc<str>), s: &Series| {
        values.is_empty() || values.contains(s.labels.get(name))
    };
    let keys = KeyLabels::only(identifying);
    let mut groups: BTreeMap<(Labels, &str), Vec<&Series>> = BTreeMap::new();
    for s in info.iter().filter(|s| base_values.iter().zip(identifying).all(|pair| occurs_in_base(pair, s))) {
        budget.check()?;
        let key = (keys.of(&s.labels), s.labels.metric());
        budget.hold(0, GROUP_BYTES + key.0.heap_bytes())?;
        groups.entry(key).or_default().push(s);
    }
    for members in groups.values().filter(|m| m.len() > 1) {
        for step in (0..steps).filter(|step| base_has_sample[*step]) {
            budget.check()?;
            newest(members.iter().map(|s| (*s, s.column.values[step])))?;
        }
    }
    Ok(())
}

/// Returns the series with the latest timestamp (seconds); a tie is an error.
fn newest<'s>(times: impl Iterator<Item = (&'s Series, f64)>) -> Result<Option<&'s Series>, Error> {
    let mut best: Option<(&Series, f64)> = None;
    for (series, t) in times.filter(|(_, t)| !is_absent(*t)) {
        match best {
            Some((existing, newest)) if newest == t => {
                let ms = (t * 1000.0).round() as i64;
                let (a, b) = (&existing.labels, &series.labels);
                return Err(Error::query(format!(
                    "found duplicate series for info metric: existing {a} @ {ms}, new {b} @ {ms}"
                )));
            }
            Some((_, newest)) if newest > t => {}
            _ => best = Some((series, t)),
        }
    }
    Ok(best.map(|(series, _)| series))
}

/// The output series, one per distinct label set.
struct InfoOutput<'b> {
    index: KeyIndex,
    series: Vec<Series>,
    steps: usize,
    budget: &'b mut Budget,
}

impl InfoOutput<'_> {
    /// Returns the index of the output series with these labels, creating it if needed.
    fn number(&mut self, labels: &Labels, dropped: bool) -> Result<usize, Error> {
        let (n, is_new) = self.index.number(labels.canonical(), self.budget)?;
        if is_new {
            let series = Series { labels: labels.clone(), dropped, column: Column::absent(self.steps) };
            self.budget.hold(0, series.bytes())?;
            self.series.push(series);
        }
        Ok(n)
    }

    fn put(&mut self, n: usize, from: &Series, step: usize) -> Result<(), Error> {
        let Some(sample) = from.column.sample(step) else { return Ok(()) };
        if self.series[n].column.has(step) {
            return Err(Error::same_labels());
        }
        self.series[n].column.put(step, sample);
        Ok(())
    }
}

/// The info series, indexed for matching against base series.
struct InfoIndex<'a> {
    info: &'a [Series],
    data_matchers: &'a [&'a Matcher],
    keys: KeyLabels,
    /// Indexes into `info`, grouped by identifying labels and then by metric name.
    by_target: HashMap<Labels, Vec<(&'a str, Vec<usize>)>>,
}

impl<'a> InfoIndex<'a> {
    fn new(
        info: &'a [Series],
        identifying: &[Arc<str>],
        data_matchers: &'a [&'a Matcher],
        budget: &mut Budget,
    ) -> Result<Self, Error> {
        let keys = KeyLabels::only(identifying);
        let mut by_target: HashMap<Labels, Vec<(&str, Vec<usize>)>> = HashMap::new();
        for (i, s) in info.iter().enumerate() {
            budget.check()?;
            let key = keys.of(&s.labels);
            budget.hold(0, GROUP_BYTES + key.heap_bytes())?;
            let metrics = by_target.entry(key).or_default();
            match metrics.iter_mut().find(|(name, _)| *name == s.labels.metric()) {
                Some((_, members)) => members.push(i),
                None => metrics.push((s.labels.metric(), vec![i])),
            }
        }
        Ok(Self { info, data_matchers, keys, by_target })
    }

    fn enrich(&self, base: &Series, steps: usize, out: &mut InfoOutput<'_>) -> Result<(), Error> {
        let target = self.keys.of(&base.labels);
        let no_metrics = Vec::new();
        let has_target = TARGET_LABELS.iter().any(|name| target.has(name));
        let metrics = self.by_target.get(&target).filter(|_| has_target).unwrap_or(&no_metrics);
        let mut output_indexes: HashMap<Vec<usize>, Option<usize>> = HashMap::new();
        for step in (0..steps).filter(|step| base.column.has(*step)) {
            let mut info_indexes = Vec::new();
            for (_, members) in metrics {
                info_indexes.extend(self.newest(members, step)?);
            }
            let output_index = match output_indexes.get(&info_indexes) {
                Some(n) => *n,
                None => {
                    let n = match self.merge_labels(&base.labels, &info_indexes)? {
                        Some(labels) => Some(out.number(&labels, base.dropped)?),
                        None => None,
                    };
                    output_indexes.insert(info_indexes, n);
                    n
                }
            };
            if let Some(n) = output_index {
                out.put(n, base, step)?;
            }
        }
        Ok(())
    }

    fn newest(&self, members: &[usize], step: usize) -> Result<Option<usize>, Error> {
        let times = members.iter().map(|i| (&self.info[*i], self.info[*i].column.values[step]));
        let found = newest(times)?;
        Ok(found.and_then(|series| members.iter().copied().find(|i| std::ptr::eq(&self.info[*i], series))))
    }

    /// Adds the chosen info series' labels to `base`; `None` if none was chosen and a matcher requires a label.
    fn merge_labels(&self, base: &Labels, info_indexes: &[usize]) -> Result<Option<Labels>, Error> {
        if info_indexes.is_empty() {
            let all_optional = self.data_matchers.iter().all(|m| m.matches_empty());
            return Ok(all_optional.then(|| base.clone()));
        }
        let mut added = LabelsBuilder::new();
        let mut values: HashMap<&str, &str> = HashMap::new();
        for i in info_indexes {
            for (name, value) in self.info[*i].labels.iter().filter(|(n, _)| *n != METRIC_NAME) {
                if !self.data_matchers.is_empty() && !self.data_matchers.iter().any(|m| *m.name == *name) {
                    continue;
                }
                if values.get(name).is_some_and(|v| *v != value) {
                    return Err(Error::query(format!("conflicting label: {name}")));
                }
                if !base.has(name) {
                    values.insert(name, value);
                    added.set(name, value);
                }
            }
        }
        let mut builder = base.to_builder();
        for (name, value) in added.build().iter() {
            builder.set(name, value);
        }
        Ok(Some(builder.build()))
    }
}
