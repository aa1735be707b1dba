//! Queries a server for every sample acknowledged during a load run.
//!
//! *Terms:* the *ack log* is the file in which a run records its acknowledged requests. A *target* is a simulated
//! scrape target: the series with one `instance` label.
//!
//! *Invariants:* every returned sample of an acknowledged series is compared bit for bit, even if that sample is not in
//! the ack log. The report includes a hash of these samples, so that the answers of different nodes can be compared.
//!
//! *Not here:* the record of acknowledgements (`ack_log`), expected values (`workload`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use anyhow::{Context, bail};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use xxhash_rust::xxh3::Xxh3;

use super::ack_log::{self, Ack};
use crate::cli::columns::printable;
use metrolith_ingest::synthetic::Workload;
use metrolith_model::Labels;

/// Number of targets queried concurrently.
const QUERY_CONCURRENCY: usize = 4;

#[derive(Default)]
pub(super) struct VerifyReport {
    /// Series with at least one acknowledged sample.
    pub series: u64,
    /// Samples returned by the server.
    pub samples: u64,
    /// Samples that were acknowledged but not returned.
    pub missing: u64,
    /// Samples that are duplicated, or whose value differs from the workload's value at that time.
    pub wrong: u64,
    /// Description of the first missing or wrong sample.
    first_problem: Option<String>,
    digest: Xxh3,
}

impl fmt::Display for VerifyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { series, samples, missing, wrong, first_problem, digest } = self;
        write!(
            f,
            "{series} series, {samples} samples, {missing} missing, {wrong} wrong, digest {:016x}",
            digest.digest()
        )?;
        first_problem.iter().try_for_each(|first_problem| write!(f, "; {}", printable(first_problem)))
    }
}

impl VerifyReport {
    fn record_problem(&mut self, describe: impl FnOnce() -> String) {
        self.first_problem.get_or_insert_with(describe);
    }

    /// Checks that the samples `found` for series `i` have the workload's values and include all `acked` timestamps.
    fn compare(&mut self, workload: &Workload, i: u64, found: &[(i64, f64)], acked: &[&BTreeSet<i64>]) {
        let labels = || workload.labels(i);
        let mut present = BTreeSet::new();
        for (t, v) in found {
            self.digest.update(&t.to_le_bytes());
            self.digest.update(&v.to_le_bytes());
            if !present.insert(*t) || v.to_bits() != workload.value(i, *t).to_bits() {
                self.wrong += 1;
                self.record_problem(|| format!("{v} at {t} of {} is not what was sent", labels()));
            }
        }
        self.samples += found.len() as u64;
        let acked: BTreeSet<i64> = acked.iter().copied().flatten().copied().collect();
        for t in acked.difference(&present) {
            self.missing += 1;
            self.record_problem(|| format!("the sample at {t} of {} is lost", labels()));
        }
    }
}

#[derive(Deserialize)]
struct MatrixResponse {
    data: MatrixData,
}

#[derive(Deserialize)]
struct MatrixData {
    result: Vec<MatrixSeries>,
}

#[derive(Deserialize)]
struct MatrixSeries {
    metric: BTreeMap<String, String>,
    values: Vec<(f64, String)>,
}

/// Checks that `server` has every sample in the ack log.
pub(super) async fn verify(
    client: &reqwest::Client,
    server: &str,
    tenant: Option<&str>,
    log: &Path,
) -> anyhow::Result<VerifyReport> {
    let (seed, acks) = ack_log::read(log)?;
    let (Some(first_ms), Some(last_ms)) = (acks.iter().map(|ack| ack.t).min(), acks.iter().map(|ack| ack.t).max())
    else {
        bail!("nothing was acknowledged according to {}", log.display());
    };
    let (workload, acked) = (Workload::new(seed), group_by_range(acks));
    // Query the series of a target together. A series is in several ranges if runs with different --batch sizes shared
    // the log.
    let mut targets = BTreeMap::<String, BTreeMap<u64, Vec<&BTreeSet<i64>>>>::new();
    for (range, times) in &acked {
        workload.visit_instances(range.0..range.1, &mut |i, instance| {
            targets.entry(instance.to_owned()).or_default().entry(i).or_default().push(times);
        });
    }
    let mut report = VerifyReport::default();
    let requests = targets.iter().map(|(instance, series)| async move {
        let query = format!("{{instance={instance:?}}}[{}ms]", last_ms - first_ms + 1);
        Ok::<_, anyhow::Error>((series, fetch_samples(client, server, tenant, &query, last_ms).await?))
    });
    let mut responses = std::pin::pin!(stream::iter(requests).buffered(QUERY_CONCURRENCY));
    while let Some((series, mut found)) = responses.try_next().await? {
        for (i, acked) in series {
            let samples = found.remove(workload.labels(*i).canonical()).unwrap_or_default();
            report.compare(&workload, *i, &samples, acked);
        }
        report.series += series.len() as u64;
    }
    Ok(report)
}

/// Groups acknowledged timestamps by series range.
fn group_by_range(acks: Vec<Ack>) -> BTreeMap<(u64, u64), BTreeSet<i64>> {
    let mut all = BTreeMap::<_, BTreeSet<i64>>::new();
    for Ack { series, t } in acks {
        all.entry((series.start, series.end)).or_default().insert(t);
    }
    all
}

/// Evaluates a range selector and returns its samples by label set.
async fn fetch_samples(
    client: &reqwest::Client,
    server: &str,
    tenant: Option<&str>,
    query: &str,
    t: i64,
) -> anyhow::Result<BTreeMap<String, Vec<(i64, f64)>>> {
    let url = format!("{server}/api/v1/query");
    let time = format!("{}.{:03}", t.div_euclid(1000), t.rem_euclid(1000));
    let mut request = client.post(&url).form(&[("query", query), ("time", &time)]);
    if let Some(tenant) = tenant {
        request = request.header("X-Scope-OrgID", tenant);
    }
    let response = request.send().await.with_context(|| format!("requesting {url}"))?;
    let (status, body) = (response.status(), response.text().await.with_context(|| format!("reading from {url}"))?);
    if !status.is_success() {
        bail!("{url} returned {status}: {}", body.chars().take(300).collect::<String>());
    }
    let matrix: MatrixResponse =
        serde_json::from_str(&body).with_context(|| format!("parsing the response from {url}"))?;
    let parse_samples = |values: Vec<(f64, String)>| -> anyhow::Result<Vec<(i64, f64)>> {
        values.into_iter().map(|(seconds, v)| Ok(((seconds * 1e3).round() as i64, v.parse()?))).collect()
    };
    let series = matrix.data.result.into_iter();
    series
        .map(|item| Ok((Labels::from_pairs(&item.metric).canonical().to_owned(), parse_samples(item.values)?)))
        .collect()
}
