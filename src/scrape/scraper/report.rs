//! `up` and the `scrape_*` series.
//!
//! *Invariants:* they have the target's labels, and are subject to neither relabelling nor the job's limits.
//!
//! *Not here:* counting (`samples`).

use super::samples::{Counts, Scrape};
use crate::job::Job;
use metrolith_model::{Batch, BatchBuilder, Labels, METRIC_NAME};

/// The first [`EXTRA`] need `extra_scrape_metrics`. `up` is last, so that it is in the last part of a large batch.
const NAMES: [&str; 8] = [
    "scrape_timeout_seconds",
    "scrape_sample_limit",
    "scrape_body_size_bytes",
    "scrape_duration_seconds",
    "scrape_samples_scraped",
    "scrape_samples_post_metric_relabeling",
    "scrape_series_added",
    "up",
];
const EXTRA: usize = 3;

#[derive(Default)]
pub(super) struct Report {
    pub is_up: bool,
    /// −1 if the body is too large, and 0 if there is none.
    pub body_bytes: i64,
    pub counts: Counts,
}

impl Report {
    pub(super) fn samples(&self, Scrape { job, target, duration, .. }: Scrape<'_>) -> Vec<(Labels, f64)> {
        let values: [f64; NAMES.len()] = [
            target.timeout.as_secs_f64(),
            job.config.sample_limit as f64,
            self.body_bytes as f64,
            duration.as_secs_f64(),
            self.counts.scraped as f64,
            self.counts.kept as f64,
            self.counts.added as f64,
            f64::from(self.is_up),
        ];
        series(job, &target.labels).zip(values.into_iter().skip(omitted(job))).collect()
    }
}

pub(super) fn series(job: &Job, target: &Labels) -> impl Iterator<Item = Labels> {
    NAMES.into_iter().skip(omitted(job)).map(move |metric| {
        let before = target.iter().take_while(|(name, _)| *name < METRIC_NAME);
        let after = target.iter().skip_while(|(name, _)| *name <= METRIC_NAME);
        Labels::from_sorted(before.chain([(METRIC_NAME, metric)]).chain(after))
    })
}

/// Adds the report that ends `batch` to `rows`, without `up`.
pub(crate) fn copy_statistics(batch: &Batch, rows: &mut BatchBuilder) {
    for (row, name) in batch.series.iter().rev().zip(NAMES.into_iter().rev()).skip(1) {
        if let [sample] = batch.samples_of(row)
            && Labels::from_canonical(batch.labels_of(row)).is_some_and(|labels| labels.get(METRIC_NAME) == name)
        {
            rows.float(*sample).end_series(batch.labels_of(row));
        }
    }
}

fn omitted(job: &Job) -> usize {
    if job.extra_scrape_metrics { 0 } else { EXTRA }
}
