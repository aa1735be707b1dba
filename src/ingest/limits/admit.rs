//! Validates a decoded request against its tenant's limits before anything is written to the log.
//!
//! *Invariants:* after [`admit`], the batch satisfies every limit that can be checked from the request alone.
//! Each removed row is counted with its reason. A valid request causes no allocation.
//!
//! *Not here:* order, duplicates and the out-of-order window (`backfill`, `duplicates`, the shard's head), series
//! limits (`limits::series_budget`), memory limits during decoding (`decode`).

use std::ops::{Range, RangeInclusive};

use crate::outcome::{Reason, Rejections};
use metrolith_config::Limits;
use metrolith_model::labels::{LabelBounds, LabelIter};
use metrolith_model::time::format_time;
use metrolith_model::{Batch, Labels, METRIC_NAME, MetadataRow, SeriesRow};

/// The start of the year 1. Readers of the tables cannot represent earlier times.
pub const EARLIEST_MS: i64 = -62_135_596_800_000;

/// Removes rows that violate `limits` at `now_ms` or have expired at `expiry_ms`, and counts them in `rejected`.
/// Removed samples stay in the batch's vectors, outside every series' range. Returns the oldest timestamp that remains,
/// or `i64::MAX` if there is none.
pub(crate) fn admit(
    batch: (&mut Batch, LabelBounds),
    limits: &Limits,
    times: (i64, Option<i64>),
    rejected: &mut Rejections,
) -> i64 {
    admit_up_to_age(batch, (limits, limits.longest_keep_ms(false)), times, rejected)
}

/// Like [`admit`], which passes the tenant's longest raw retention as `age_limit_ms`. Within that limit, a sample is
/// accepted as long as a rollup would keep it.
pub(crate) fn admit_up_to_age(
    (batch, bounds): (&mut Batch, LabelBounds),
    (limits, age_limit_ms): (&Limits, Option<i64>),
    (now_ms, expiry_ms): (i64, Option<i64>),
    rejected: &mut Rejections,
) -> i64 {
    let grace = i64::try_from(limits.creation_grace_period.as_millis()).unwrap_or(i64::MAX);
    let latest = now_ms.saturating_add(grace);
    let Batch { labels, series, samples, histograms, exemplars, metadata } = batch;
    admit_metadata(metadata, limits, rejected);
    // Nearly every label set starts with its metric name, and is shorter as a whole than a name or value may be.
    let are_labels_valid = !bounds.may_lack_metric_name
        && bounds.max_labels <= limits.max_label_names_per_series
        && bounds.max_bytes <= limits.max_label_name_length.min(limits.max_label_value_length);
    let times_within = |keep: i64| expiry_ms.map_or(i64::MIN, |now| now.saturating_sub(keep)).max(EARLIEST_MS)..=latest;
    let shortest_keep = limits.keeps_by_selector().map(|(_, keep)| keep).chain(age_limit_ms).min();
    let always_accepted = times_within(shortest_keep.unwrap_or(i64::MAX));
    let has_only_floats = histograms.is_empty() && exemplars.is_empty();
    if are_labels_valid && has_only_floats && samples.iter().all(|sample| always_accepted.contains(&sample.t)) {
        return batch.times().fold(i64::MAX, i64::min);
    }
    // Current samples need not be matched against the retention rules.
    let times = samples.iter().map(|s| s.t).chain(histograms.iter().map(|h| h.t));
    let may_have_expired = times.chain(exemplars.iter().map(|e| e.t)).any(|t| t < *always_accepted.start());
    series.retain_mut(|row| {
        let label_range = row.labels.start as usize..row.labels.end as usize;
        let canonical = || &labels[label_range.clone()];
        if !are_labels_valid && let Err(reason) = check_labels(canonical(), limits) {
            let count = (row.samples.len() + row.histograms.len()).max(1);
            rejected.add(reason, count as u64, || describe_violation(reason, canonical(), limits));
            return false;
        }
        let max_age = || max_age_ms(canonical(), limits, age_limit_ms);
        let accepted_times = if may_have_expired { times_within(max_age().1) } else { always_accepted.clone() };
        let mut reject = |t: i64| {
            if t < EARLIEST_MS {
                let text = || format!("{} at {t} ms is before the year 1", describe(canonical()));
                return rejected.add(Reason::SampleTooOld, 1, text);
            }
            if t < *accepted_times.start() {
                return rejected.add(Reason::SampleTooOld, 1, || describe_expired(canonical(), t, max_age(), limits));
            }
            rejected.add(Reason::TooFarInFuture, 1, || {
                // Include this node's time, so that the sender can see when this node's clock is wrong.
                let local_time = format_time(now_ms);
                let (series, grace) = (describe(canonical()), grace / 1000);
                let limit = "limits.creation_grace_period";
                format!("{series} at {t} is more than {grace} s ahead of {local_time}, this node's time ({limit})")
            });
        };
        row.samples = retain_in_range(samples, &row.samples, |s| s.t, &accepted_times, &mut reject);
        row.histograms = retain_in_range(histograms, &row.histograms, |h| h.t, &accepted_times, &mut reject);
        let mut drop_exemplar = |t: i64| {
            let text = || format!("an exemplar of {} at {t} ms is too old or too far ahead", describe(canonical()));
            rejected.add(Reason::ExemplarInvalid, 1, text);
        };
        row.exemplars = retain_in_range(exemplars, &row.exemplars, |e| e.t, &accepted_times, &mut drop_exemplar);
        has_data(row)
    });
    batch.times().fold(i64::MAX, i64::min)
}

/// The age at which samples of a series are rejected, and the selector of the retention rule that says so.
fn max_age_ms<'a>(canonical: &str, limits: &'a Limits, age_limit_ms: Option<i64>) -> (Option<&'a str>, i64) {
    let (selector, keep) = limits.keep_of_series(canonical);
    age_limit_ms.filter(|limit| *limit < keep).map_or((selector, keep), |limit| (None, limit))
}

#[cold]
fn describe_expired(canonical: &str, t: i64, (selector, keep): (Option<&str>, i64), limits: &Limits) -> String {
    let setting = match selector {
        Some(rule) => format!("limits.retention_rules: {rule}"),
        None if limits.keeps(false).contains(&keep) => "limits.retention".to_owned(),
        None => "limits.retention_1h".to_owned(),
    };
    let keep = Limits::format_retention(Some(keep));
    format!("{} at {} is older than {keep} ({setting})", describe(canonical), format_time(t))
}

/// Removes metadata whose metric name no series could have. Heads keep metadata across flushes, so it must be small.
fn admit_metadata(metadata: &mut Vec<MetadataRow>, limits: &Limits, rejected: &mut Rejections) {
    let limit = limits.max_label_value_length;
    metadata.retain(|row| {
        let length = row.metric.len();
        if length > limit {
            rejected.add(Reason::LabelValueTooLong, 1, || {
                let setting = "limits.max_label_value_length";
                format!("metadata has a metric name of {length} bytes, the limit is {limit} ({setting})")
            });
        }
        length <= limit
    });
}

fn has_data(row: &SeriesRow) -> bool {
    !(row.samples.is_empty() && row.histograms.is_empty() && row.exemplars.is_empty())
}

/// Moves the rows of `range` that are within `times` to its front, in order, and returns their range.
fn retain_in_range<T>(
    rows: &mut [T],
    range: &Range<u32>,
    time: impl Fn(&T) -> i64,
    times: &RangeInclusive<i64>,
    reject: &mut impl FnMut(i64),
) -> Range<u32> {
    let rows = &mut rows[range.start as usize..range.end as usize];
    let Some(first) = rows.iter().position(|row| !times.contains(&time(row))) else { return range.clone() };
    let mut kept = first;
    for at in first..rows.len() {
        let t = time(&rows[at]);
        if times.contains(&t) {
            rows.swap(kept, at);
            kept += 1;
        } else {
            reject(t);
        }
    }
    range.start..range.start + kept as u32
}

/// Checks the labels of a series that is stored later.
pub fn validate_labels(canonical: &str, limits: &Limits) -> Result<(), String> {
    check_labels(canonical, limits).map_err(|reason| describe_violation(reason, canonical, limits))
}

/// Checks a label set in canonical form.
fn check_labels(canonical: &str, limits: &Limits) -> Result<(), Reason> {
    let (mut count, mut has_metric_name) = (0, false);
    for (name, value) in LabelIter::over(canonical) {
        count += 1;
        has_metric_name |= name == METRIC_NAME;
        if name.len() > limits.max_label_name_length {
            return Err(Reason::LabelNameTooLong);
        }
        if value.len() > limits.max_label_value_length {
            return Err(Reason::LabelValueTooLong);
        }
    }
    if !has_metric_name {
        return Err(Reason::MissingMetricName);
    }
    if count > limits.max_label_names_per_series {
        return Err(Reason::MaxLabelNamesPerSeries);
    }
    Ok(())
}

#[cold]
fn describe_violation(reason: Reason, canonical: &str, limits: &Limits) -> String {
    let series = describe(canonical);
    let longest = |of: fn((&str, &str)) -> usize| LabelIter::over(canonical).map(of).max().unwrap_or(0);
    match reason {
        Reason::LabelNameTooLong => {
            let (actual, limit) = (longest(|(n, _)| n.len()), limits.max_label_name_length);
            format!("{series} has a label name of {actual} bytes, the limit is {limit} (limits.max_label_name_length)")
        }
        Reason::LabelValueTooLong => {
            let (actual, limit) = (longest(|(_, v)| v.len()), limits.max_label_value_length);
            format!(
                "{series} has a label value of {actual} bytes, the limit is {limit} (limits.max_label_value_length)"
            )
        }
        Reason::MaxLabelNamesPerSeries => {
            let (actual, limit) = (LabelIter::over(canonical).count(), limits.max_label_names_per_series);
            format!("{series} has {actual} labels, the limit is {limit} (limits.max_label_names_per_series)")
        }
        _ => format!("{series} has no metric name"),
    }
}

/// Formats a label set, truncated to a readable length.
#[cold]
pub fn describe(canonical: &str) -> String {
    const MAX_LEN: usize = 300;
    let mut text = Labels::from_pairs(LabelIter::over(canonical)).to_string();
    if text.len() > MAX_LEN {
        text.truncate(text.floor_char_boundary(MAX_LEN));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use metrolith_model::labels::series_hash;
    use metrolith_model::{ExemplarRow, Histogram, HistogramRow, SampleRow};

    const NOW: i64 = 1_700_000_000_000;

    /// Labels and timestamps of one series.
    type Series<'a> = (&'a [(&'a str, &'a str)], &'a [i64]);

    fn batch(series: &[Series<'_>]) -> Batch {
        let mut b = Batch::default();
        for (pairs, times) in series {
            let labels = Labels::from_pairs(pairs.iter().copied());
            let (from, samples) = (b.labels.len() as u32, b.samples.len() as u32);
            b.labels.push_str(labels.canonical());
            b.samples.extend(times.iter().map(|&t| SampleRow { t, v: t as f64, start: 0 }));
            b.series.push(SeriesRow {
                labels: from..b.labels.len() as u32,
                hash: series_hash("anonymous", labels.canonical()),
                samples: samples..b.samples.len() as u32,
                histograms: 0..0,
                exemplars: 0..0,
            });
        }
        b
    }

    fn limits() -> Limits {
        Limits {
            creation_grace_period: Duration::from_secs(600),
            max_label_names_per_series: 3,
            max_label_name_length: 8,
            max_label_value_length: 6,
            ..Limits::default()
        }
    }

    fn run_admit(b: &mut Batch) -> Rejections {
        let mut rejected = Rejections::default();
        admit((b, LabelBounds::UNKNOWN), &limits(), (NOW, None), &mut rejected);
        rejected
    }

    #[test]
    fn rejects_metadata_with_a_metric_name_that_is_too_long() {
        let kind = metrolith_model::MetricType::Gauge;
        let row = |metric: &str| MetadataRow { metric: metric.into(), kind, help: "".into(), unit: "".into() };
        let mut b = Batch { metadata: vec![row("1234567"), row("123456")], ..Batch::default() };
        assert_eq!(run_admit(&mut b).count(Reason::LabelValueTooLong), 1);
        assert_eq!(b.metadata.iter().map(|row| &*row.metric).collect::<Vec<_>>(), ["123456"]);
    }

    #[test]
    fn rejects_samples_beyond_the_grace_period_and_keeps_the_rest_in_order() {
        let too_new = NOW + 600_001;
        let mut b = batch(&[
            (&[("__name__", "a")], &[1, too_new, 2, too_new + 5, NOW + 600_000]),
            (&[("__name__", "b")], &[too_new]),
        ]);
        let rejected = run_admit(&mut b);
        assert_eq!(rejected.count(Reason::TooFarInFuture), 3);
        assert_eq!(b.series.len(), 1);
        assert_eq!(b.samples_of(&b.series[0]).iter().map(|s| s.t).collect::<Vec<_>>(), [1, 2, NOW + 600_000]);
        assert!(
            rejected.to_string().contains("first: a at 1700000600001 is more than 600 s ahead of 2023-11-14T22:13:20Z"),
            "{rejected}"
        );
    }

    #[test]
    fn an_exemplar_outside_the_accepted_times_does_not_fail_the_request() {
        let (mut b, mut rejected) = (batch(&[(&[("__name__", "a")], &[NOW])]), Rejections::default());
        let exemplar = |t| ExemplarRow { t, v: 1.0, labels: Labels::empty() };
        b.exemplars.extend([0, NOW, NOW + 600_001].map(exemplar));
        b.series[0].exemplars = 0..3;
        let limits = Limits { retention: Duration::from_secs(7200), ..limits() };
        admit((&mut b, LabelBounds::UNKNOWN), &limits, (NOW, Some(NOW)), &mut rejected);
        assert_eq!(
            (b.series[0].exemplars.len(), rejected.count(Reason::ExemplarInvalid), rejected.kind()),
            (1, 2, None)
        );
    }

    #[test]
    fn rejects_samples_older_than_retention() {
        let (mut b, mut rejected) =
            (batch(&[(&[("__name__", "a")], &[1, NOW - 7_200_000, NOW])]), Rejections::default());
        let limits = Limits { retention: Duration::from_secs(7200), ..limits() };
        assert_eq!(admit((&mut b, LabelBounds::UNKNOWN), &limits, (NOW, Some(NOW)), &mut rejected), NOW - 7_200_000);
        let kept = b.samples_of(&b.series[0]).iter().map(|sample| sample.t);
        assert_eq!(kept.collect::<Vec<_>>(), [NOW - 7_200_000, NOW]);
        assert_eq!(rejected.count(Reason::SampleTooOld), 1);
        assert!(
            rejected.to_string().contains("a at 1970-01-01T00:00:00.001Z is older than 2h (limits.retention)"),
            "{rejected}"
        );
    }

    #[test]
    fn rejects_times_that_tables_cannot_hold() {
        let mut b = batch(&[(&[("__name__", "a")], &[-(1 << 55), EARLIEST_MS, 1])]);
        let rejected = run_admit(&mut b);
        assert_eq!((rejected.count(Reason::SampleTooOld), b.samples_of(&b.series[0]).len()), (1, 2));
        assert!(rejected.to_string().contains("a at -36028797018963968 ms is before the year 1"), "{rejected}");
    }

    #[test]
    fn rejects_histograms_and_exemplars_too_far_in_the_future() {
        let mut b = batch(&[(&[("__name__", "a")], &[1])]);
        b.histograms = [1, i64::MAX].map(|t| HistogramRow { t, h: Arc::new(Histogram::default()), start: 0 }).to_vec();
        b.exemplars = [i64::MAX, 1].map(|t| ExemplarRow { t, v: 0.0, labels: Labels::empty() }).to_vec();
        (b.series[0].histograms, b.series[0].exemplars) = (0..2, 0..2);
        let rejected = run_admit(&mut b);
        assert_eq!([Reason::TooFarInFuture, Reason::ExemplarInvalid].map(|reason| rejected.count(reason)), [1, 1]);
        let row = &b.series[0];
        assert_eq!((b.histograms_of(row).len(), b.exemplars_of(row)[0].t, row.exemplars.len()), (1, 1, 1));
    }

    #[test]
    fn rejects_label_sets_with_the_reason_of_the_violated_limit() {
        let four = [("__name__", "a"), ("b", "1"), ("c", "1"), ("d", "1")];
        let mut b = batch(&[
            (&four, &[1, 2]),
            (&[("__name__", "a"), ("too_long_", "1")], &[1]),
            (&[("__name__", "1234567")], &[1]),
            (&[("b", "1")], &[1]),
            (&four[..3], &[1]),
        ]);
        let rejected = run_admit(&mut b);
        assert_eq!(b.series.len(), 1);
        let counts: Vec<_> = rejected.iter().collect();
        let want = [
            (Reason::MissingMetricName, 1),
            (Reason::MaxLabelNamesPerSeries, 2),
            (Reason::LabelNameTooLong, 1),
            (Reason::LabelValueTooLong, 1),
        ];
        assert_eq!(counts, want);
        let first = "first: a{b=\"1\", c=\"1\", d=\"1\"} has 4 labels, the limit is 3 (limits.max_label_names_per_series) (err-mimir-max-label-names-per-series)";
        assert!(rejected.to_string().ends_with(first), "{rejected}");
    }

    #[test]
    fn each_rejected_sample_is_counted_under_its_own_reason() {
        let rejected = run_admit(&mut batch(&[(&[("__name__", "a")], &[i64::MIN, NOW, NOW * 2, NOW * 3])]));
        assert_eq!([Reason::SampleTooOld, Reason::TooFarInFuture].map(|reason| rejected.count(reason)), [1, 2]);
    }
}
