//! Deduplicates HA pairs: Prometheus servers that scrape the same targets and send the same series, except for one
//! label.
//!
//! *Terms:* such servers are *replicas* of a *cluster*, identified by their external labels (`limits.ha_replica_label`,
//! `limits.ha_cluster_label`).
//!
//! *Invariants:* samples of the elected replica are stored without the replica label. Samples of other replicas are
//! dropped but acknowledged. Series that lack either label are stored unchanged. A request may contain series of
//! several clusters.
//!
//! *Not here:* electing replicas (`alerting::elections`).

use std::collections::HashMap;
use std::ops::Range;

use futures::future::BoxFuture;

use crate::config::Limits;
use crate::error::{Error, Kind};
use crate::ingest::outcome::{Reason, Rejections};
use crate::ingest::{Ingest, IngestError};
use crate::model::labels::{LabelIter, push_canonical, series_hash_seeded, tenant_seed};
use crate::model::{Batch, METRIC_NAME, TenantId};

/// A request fails as a whole if more replicas than this are rejected, for example by `limits.ha_max_clusters`,
/// because each rejection costs a Raft proposal. Replicas that are merely not elected do not count.
const MAX_REJECTED_REPLICAS: usize = 100;

/// One sender of an HA pair.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HaReplica {
    pub tenant: TenantId,
    /// Value of the cluster label.
    pub cluster: String,
    /// Value of the replica label.
    pub name: String,
}

/// Tracks the elected replica of each HA cluster.
pub trait HaElections: Send + Sync {
    /// Records that a replica has just sent samples, and returns whether it is elected. A tenant may have at most
    /// `max_clusters` clusters.
    fn is_elected(&self, replica: HaReplica, max_clusters: u64) -> BoxFuture<'_, Result<bool, Error>>;
}

/// Counts of samples and exemplars dropped because their replica is not elected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HaDropCounts {
    pub(crate) samples: u64,
    pub(crate) histograms: u64,
    pub(crate) exemplars: u64,
}

impl Ingest {
    /// Drops the series of non-elected replicas and strips the replica label from the others.
    pub(crate) async fn deduplicate_ha(
        &self,
        tenant: &TenantId,
        batch: &mut Batch,
        limits: &Limits,
        rejected: &mut Rejections,
    ) -> Result<HaDropCounts, IngestError> {
        // Whether each replica is elected, or why its cluster is rejected.
        let mut verdicts: HashMap<String, HashMap<String, Result<bool, Error>>> = HashMap::new();
        let mut over_limit = 0;
        for row in &batch.series {
            let Some((cluster, name)) = replica_of(batch.labels_of(row), limits) else { continue };
            if verdicts.get(cluster).is_some_and(|replicas| replicas.contains_key(name)) {
                continue;
            }
            let replica = HaReplica { tenant: tenant.clone(), cluster: cluster.to_owned(), name: name.to_owned() };
            let elections = self.elections.get().ok_or(IngestError::NoShards)?;
            let max_clusters = if limits.ha_max_clusters == 0 { u64::MAX } else { limits.ha_max_clusters };
            let verdict = elections.is_elected(replica, max_clusters).await;
            if let Err(e) = &verdict {
                over_limit += 1;
                // `Invalid` rejects only this replica. Any other error means that the election itself failed.
                if e.kind != Kind::Invalid || over_limit > MAX_REJECTED_REPLICAS {
                    return Err(IngestError::Election(e.clone()));
                }
            }
            verdicts.entry(cluster.to_owned()).or_default().insert(name.to_owned(), verdict);
        }
        let verdict = |cluster: &str, name: &str| verdicts.get(cluster)?.get(name);
        if over_limit > 0 {
            let Batch { labels, series, .. } = batch;
            series.retain(|row| {
                let replica = replica_of(&labels[row.labels.start as usize..row.labels.end as usize], limits);
                let Some(Err(e)) = replica.and_then(|(cluster, name)| verdict(cluster, name)) else { return true };
                let samples = (row.samples.len() + row.histograms.len()) as u64;
                rejected.add(Reason::TooManyHaClusters, samples, || e.message.clone());
                false
            });
        }
        let dropped =
            keep_elected(batch, tenant, limits, |cluster, name| matches!(verdict(cluster, name), Some(Ok(true))));
        self.metrics.ha_dropped.inc_by(dropped.samples + dropped.histograms);
        Ok(dropped)
    }
}

/// Cluster and replica of a series, if it has both labels.
fn replica_of<'a>(canonical: &'a str, limits: &Limits) -> Option<(&'a str, &'a str)> {
    // Stripping such a replica label would merge different series, and all but one would be dropped as standbys.
    if limits.ha_replica_label == limits.ha_cluster_label || limits.ha_replica_label == METRIC_NAME {
        return None;
    }
    let value = |name: &str| LabelIter::over(canonical).find(|(n, _)| *n == name).map(|(_, value)| value);
    Some((value(&limits.ha_cluster_label)?, value(&limits.ha_replica_label)?))
}

fn keep_elected(
    batch: &mut Batch,
    tenant: &TenantId,
    limits: &Limits,
    is_elected: impl Fn(&str, &str) -> bool,
) -> HaDropCounts {
    let (seed, mut dropped) = (tenant_seed(tenant.as_str()), HaDropCounts::default());
    let Batch { labels, series, .. } = batch;
    series.retain_mut(|row| {
        let canonical = &labels[row.labels.start as usize..row.labels.end as usize];
        let Some((cluster, name)) = replica_of(canonical, limits) else { return true };
        if !is_elected(cluster, name) {
            dropped.samples += row.samples.len() as u64;
            dropped.histograms += row.histograms.len() as u64;
            dropped.exemplars += row.exemplars.len() as u64;
            return false;
        }
        let mut stripped_labels = String::with_capacity(canonical.len());
        for (name, value) in LabelIter::over(canonical).filter(|(name, _)| *name != limits.ha_replica_label) {
            push_canonical(&mut stripped_labels, name, value);
        }
        row.hash = series_hash_seeded(seed, &stripped_labels);
        row.labels = Range { start: labels.len() as u32, end: (labels.len() + stripped_labels.len()) as u32 };
        labels.push_str(&stripped_labels);
        true
    });
    dropped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::labels::series_hash;
    use crate::model::{Labels, SampleRow, SeriesRow};

    #[test]
    fn the_cluster_label_and_the_metric_name_identify_no_replica() {
        let labels = Labels::from_pairs([("__name__", "up"), ("cluster", "c"), ("pod", "a")]);
        for (label, expected) in [("pod", Some(("c", "a"))), ("cluster", None), ("__name__", None)] {
            let limits = Limits { ha_replica_label: label.to_owned(), ..Limits::default() };
            assert_eq!(replica_of(labels.canonical(), &limits), expected, "{label}");
        }
    }

    #[test]
    fn series_of_the_elected_replica_are_kept_without_the_replica_label() {
        let (tenant, limits, mut batch) = (TenantId::anonymous(), Limits::default(), Batch::default());
        let labels_with =
            |pairs: &[(&str, &str)]| Labels::from_pairs(pairs.iter().chain(&[("__name__", "up")]).copied());
        let sent = [
            labels_with(&[("cluster", "c"), ("__replica__", "a")]),
            labels_with(&[("cluster", "c"), ("__replica__", "b")]),
            labels_with(&[("cluster", "d"), ("__replica__", "b"), ("zone", "z")]),
            labels_with(&[("__replica__", "b")]),
        ];
        for (t, labels) in (0..).zip(&sent) {
            let from = batch.labels.len() as u32;
            batch.labels.push_str(labels.canonical());
            batch.samples.push(SampleRow { t, v: 1.0, start: 0 });
            let (labels, samples) = (from..batch.labels.len() as u32, t as u32..t as u32 + 1);
            batch.series.push(SeriesRow { labels, hash: 0, samples, histograms: 0..0, exemplars: 0..0 });
        }
        let dropped = keep_elected(&mut batch, &tenant, &limits, |cluster, name| (cluster, name) != ("c", "b"));
        assert_eq!(dropped, HaDropCounts { samples: 1, ..HaDropCounts::default() });
        let want = [labels_with(&[("cluster", "c")]), labels_with(&[("cluster", "d"), ("zone", "z")]), sent[3].clone()];
        let kept: Vec<_> = batch.series.iter().map(|row| (batch.labels_of(row), batch.samples_of(row)[0].t)).collect();
        assert_eq!(kept, [(want[0].canonical(), 0), (want[1].canonical(), 2), (want[2].canonical(), 3)]);
        assert_eq!(batch.series[0].hash, series_hash("anonymous", want[0].canonical()));
    }
}
