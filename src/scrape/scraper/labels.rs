//! The labels that a scraped series is stored under: the target's are added, then the job's rules and limits apply.
//!
//! *Invariants:* the result depends only on the job, the target and the exposed labels, so it can be cached.
//!
//! *Not here:* the cache (`cache`), the tenant's limits (`ingest::limits`).

use std::borrow::Cow;

use super::metrics::Metrics;
use crate::job::Job;
use metrolith_formats::exposition::Pairs;
use metrolith_ingest::limits::admit::describe;
use metrolith_model::Labels;
use metrolith_model::labels::{is_legacy_label_name, is_legacy_metric_name};

/// Returns no labels if the series is dropped. `exposed` is sorted, and may have empty values.
pub(super) fn stored_labels<'a>(job: &Job, target: &'a Labels, mut exposed: Pairs<'a>) -> Labels {
    add_target_labels(&mut exposed, target, job.config.honor_labels);
    let pairs = exposed.iter().map(|(name, value)| (&**name, &**value));
    let labels = Labels::from_sorted(pairs.filter(|(_, value)| !value.is_empty()));
    if job.metric_relabeller.is_empty() {
        return labels;
    }
    let mut builder = labels.to_builder();
    if job.metric_relabeller.apply(&mut builder) { builder.build() } else { Labels::empty() }
}

fn add_target_labels<'a>(pairs: &mut Pairs<'a>, target: &'a Labels, honor_labels: bool) {
    let find = |pairs: &Pairs<'a>, name: &str| pairs.binary_search_by(|(other, _)| (**other).cmp(name));
    if !honor_labels {
        pairs.retain(|(_, value)| !value.is_empty());
    }
    let mut displaced = Vec::new();
    for (name, value) in target.iter() {
        match find(pairs, name) {
            Ok(_) if honor_labels => {}
            Ok(at) => displaced.push((name.to_owned(), std::mem::replace(&mut pairs[at].1, Cow::Borrowed(value)))),
            Err(at) => pairs.insert(at, (Cow::Borrowed(name), Cow::Borrowed(value))),
        }
    }
    // As in Prometheus, the shorter name gets the first free one.
    displaced.sort_by_key(|(name, _)| name.len());
    for (mut name, value) in displaced {
        let at = loop {
            name.insert_str(0, "exported_");
            if let Err(at) = find(pairs, &name) {
                break at;
            }
        };
        pairs.insert(at, (Cow::Owned(name), value));
    }
}

/// An error fails the scrape.
pub(super) fn check(job: &Job, labels: &Labels, metrics: &Metrics) -> Result<(), String> {
    if labels.is_empty() {
        return Ok(());
    }
    let fail = |problem: &str| Err(format!("{} has {problem}", describe(labels.canonical())));
    if labels.metric().is_empty() {
        return fail("no metric name after metric_relabel_configs");
    }
    let is_legacy =
        || is_legacy_metric_name(labels.metric()) && labels.iter().all(|(name, _)| is_legacy_label_name(name));
    if job.has_legacy_names && !is_legacy() {
        return fail("a name outside the legacy character set (metric_name_validation_scheme)");
    }
    let (count, name_bytes, value_bytes) = labels.iter().fold((0, 0, 0), |(count, names, values), (name, value)| {
        (count + 1, name.len().max(names), value.len().max(values))
    });
    for (actual, what, limit, setting) in [
        (count, "labels", job.config.label_limit, "label_limit"),
        (name_bytes, "bytes in a label name", job.config.label_name_length_limit, "label_name_length_limit"),
        (value_bytes, "bytes in a label value", job.config.label_value_length_limit, "label_value_length_limit"),
    ] {
        if limit > 0 && actual > limit {
            metrics.over_label_limits.inc();
            return fail(&format!("{actual} {what}, the limit is {limit} ({setting})"));
        }
    }
    Ok(())
}
