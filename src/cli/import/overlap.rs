//! Refuses to import a period in which the tenant has its own scrapes of the same targets, which sums would count twice.
//!
//! *Terms:* a *probe* is the series `up` of one target of the sources, which stands for its job.
//!
//! *Invariants:* nothing is stored. Samples that the sources have too, or that fill a gap of theirs, are no overlap.
//!
//! *Not here:* cutting the sources (`ended`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use anyhow::bail;
use reqwest::Method;
use serde::Deserialize;
use url::form_urlencoded::Serializer;

use super::source::ImportSource;
use crate::cli::columns::printable;
use crate::cli::query::time::seconds;
use crate::cli::server::{RetryingClient, without_passwords};
use metrolith_model::labels::Quoted;
use metrolith_model::time::{DAY_MS, HOUR_MS, format_timestamp};
use metrolith_model::{Labels, TimeRange};
use metrolith_transfer::Series;
use metrolith_transfer::tsdb::Subset;

const MAX_PROBES: usize = 32;
/// Bounds the work for years of history: an overlap lies at its end.
const MAX_SPAN_MS: i64 = 90 * DAY_MS;
const QUERY_SPAN_MS: i64 = 7 * DAY_MS;

struct Probe {
    labels: Labels,
    times: Vec<i64>,
}

#[derive(Deserialize)]
struct Matrix {
    result: Vec<StoredSeries>,
}

#[derive(Deserialize)]
struct StoredSeries {
    metric: BTreeMap<String, String>,
    #[serde(default)]
    values: Vec<(f64, String)>,
}

impl StoredSeries {
    fn times(&self) -> impl Iterator<Item = i64> {
        self.values.iter().map(|point| (point.0 * 1e3).round() as i64)
    }

    /// `times` ascend.
    fn has_all(&self, labels: &Labels, times: &[i64]) -> bool {
        let mut own = self.times();
        Labels::from_pairs(&self.metric) == *labels && times.iter().all(|t| own.any(|stored| stored == *t))
    }
}

/// `sources` include those that are done. If it cannot tell, as with a token that may not query, it only warns.
pub(super) fn check(client: &RetryingClient<'_>, mut sources: Vec<&dyn ImportSource>) -> anyhow::Result<()> {
    let newest_ms = sources.iter().map(|source| source.newest_ms()).filter(|ms| *ms < i64::MAX).max();
    sources.retain(|source| newest_ms.is_none_or(|ms| source.newest_ms() >= ms.saturating_sub(MAX_SPAN_MS)));
    sources.sort_by_key(|source| Reverse(source.newest_ms()));
    let mut found: Vec<(i64, Labels)> = Vec::new();
    if let Err(e) = find_all(client, &sources, &mut found) {
        let reason = without_passwords(&format!("{e:#}"));
        eprintln!("warning: cannot tell whether the import needs --end, or which: {}", printable(&reason));
    }
    if let Some((end_ms, stored)) = found.into_iter().min() {
        bail!(
            "the tenant has other samples of the same targets, such as {stored}, so sums would count both. Import only \
             the time before with --end {} or all with --allow-overlap. If Prometheus has sent them, give its external \
             labels with --label",
            format_timestamp(end_ms)
        );
    }
    Ok(())
}

/// Takes the newest source first. A block in a bucket costs a second download. So of each Prometheus, it compares only
/// the last period in which the tenant has targets too, and goes back from there for as long as they overlap.
fn find_all(
    client: &RetryingClient<'_>,
    sources: &[&dyn ImportSource],
    found: &mut Vec<(i64, Labels)>,
) -> anyhow::Result<()> {
    let local = Vec::from_iter(sources.iter().copied().filter(|source| source.remote_block().is_none()));
    found.extend(find(client, &local)?);
    // By external labels: the time before which blocks are not compared.
    let mut floors: BTreeMap<Labels, i64> = BTreeMap::new();
    for source in sources {
        let Some((labels, range)) = source.remote_block() else { continue };
        if floors.get(&labels).is_some_and(|floor| range.end < *floor) || !has_targets(client, range)? {
            continue;
        }
        let floor = floors.entry(labels).or_insert(range.start.min(range.end.saturating_sub(HOUR_MS)));
        eprintln!("downloading block {} to look for an overlap", printable(&source.name()));
        if let Some(overlap) = find(client, std::slice::from_ref(source))? {
            *floor = range.start.saturating_sub(HOUR_MS).min(*floor);
            found.push(overlap);
        }
    }
    Ok(())
}

fn has_targets(client: &RetryingClient<'_>, range: TimeRange) -> anyhow::Result<bool> {
    let (start, end) = (seconds(range.start), seconds(range.end));
    let path = format!("label/__name__/values?match%5B%5D=up&start={start}&end={end}&track=false");
    Ok(!client.data::<Vec<String>>(Method::GET, &path)?.is_empty())
}

/// Returns the time for `--end`, and the stored series that overlaps first.
fn find(client: &RetryingClient<'_>, sources: &[&dyn ImportSource]) -> anyhow::Result<Option<(i64, Labels)>> {
    let mut found: Vec<(i64, Labels)> = Vec::new();
    for mut probe in probes(sources)? {
        probe.times.sort_unstable();
        probe.times.dedup();
        found.extend(probe.first_overlap(client)?);
    }
    Ok(found.into_iter().min())
}

/// Takes of each job the target with the most samples, as seen from the newest source on.
fn probes(sources: &[&dyn ImportSource]) -> anyhow::Result<Vec<Probe>> {
    let takes = |labels: &Labels| labels.metric() == "up" && labels.has("job") && labels.has("instance");
    let subset = Subset { takes: Some(&takes), ..Subset::default() };
    // Each with the number of the source that chose it.
    let mut by_job: BTreeMap<String, (usize, Probe)> = BTreeMap::new();
    for (number, source) in sources.iter().enumerate() {
        source.peek(&subset, TimeRange::all(), &mut |Series { labels, samples }| {
            let (job, has_room) = (labels.get("job").to_owned(), by_job.len() < MAX_PROBES);
            let new = Probe { labels, times: samples.timestamps };
            if let Some((chooser, probe)) = by_job.get_mut(&job) {
                if probe.labels == new.labels {
                    probe.times.extend(new.times);
                } else if *chooser == number && new.times.len() > probe.times.len() {
                    *probe = new;
                }
            } else if has_room {
                by_job.insert(job, (number, new));
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(by_job.into_values().map(|(_, probe)| probe).collect())
}

impl Probe {
    fn first_overlap(&self, client: &RetryingClient<'_>) -> anyhow::Result<Option<(i64, Labels)>> {
        let mut distances: Vec<i64> = self.times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        distances.sort_unstable();
        let Some(&interval_ms) = distances.get(distances.len() / 2) else { return Ok(None) };
        let (job, instance) = (Quoted(self.labels.get("job")), Quoted(self.labels.get("instance")));
        for week in self.times.chunk_by(|a, b| a / QUERY_SPAN_MS == b / QUERY_SPAN_MS) {
            let (first, last) = (week[0], week[week.len() - 1]);
            let query = format!("up{{job={job},instance={instance}}}[{}ms]", last - first + interval_ms);
            let form = Serializer::new(String::new()).append_pair("query", &query).finish();
            let stored: Matrix =
                client.data(Method::GET, &format!("query?{form}&time={}&track=false", seconds(last)))?;
            // Then the import adds nothing, as with the tenant's own export.
            if stored.result.iter().any(|series| series.has_all(&self.labels, week)) {
                continue;
            }
            let overlaps = stored.result.iter().filter_map(|series| {
                let labels = Labels::from_pairs(&series.metric);
                let t = series.times().find(|t| self.is_doubled_by(&labels, *t, interval_ms))?;
                // Other targets may have had their first scrape up to an interval earlier.
                Some((t - interval_ms, labels))
            });
            if let Some(overlap) = overlaps.min() {
                return Ok(Some(overlap));
            }
        }
        Ok(None)
    }

    fn is_doubled_by(&self, stored: &Labels, t: i64, interval_ms: i64) -> bool {
        // As with `cluster`, another value means another target. A label that only one side has tells nothing.
        if stored.iter().any(|(name, value)| self.labels.has(name) && self.labels.get(name) != value) {
            return false;
        }
        match self.times.binary_search(&t) {
            Ok(_) => *stored != self.labels,
            Err(0) => false,
            Err(next) => {
                self.times.get(next).is_some_and(|after| 2 * (after - self.times[next - 1]) <= 3 * interval_ms)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_scrape_of_the_same_target_at_the_same_time_doubles() {
        let labels = Labels::from_pairs([("cluster", "eu"), ("job", "a")]);
        let probe = Probe { labels: labels.clone(), times: vec![10, 20, 30, 70, 80] };
        for (stored, t, expected, case) in [
            (labels.clone(), 25, true, "its own scrape"),
            (labels.with("cluster", ""), 25, true, "its own scrape, without the external label"),
            (labels.with("site", "x"), 20, true, "sent with a label that the import lacks"),
            (labels.clone(), 20, false, "sent, or imported before"),
            (labels.with("cluster", "us"), 25, false, "another cluster"),
            (labels.clone(), 5, false, "before"),
            (labels.clone(), 50, false, "in a gap"),
            (labels.clone(), 81, false, "after a swap"),
        ] {
            assert_eq!(probe.is_doubled_by(&stored, t, 10), expected, "{case}");
        }
    }
}
