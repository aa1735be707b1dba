//! Deduplicates HA pairs: Prometheus servers that scrape the same targets and send the same series, except for one
//! label.
//!
//! *Terms:* such servers are *replicas* of a *cluster*, identified by their external labels (`limits.ha_replica_label`,
//! `limits.ha_cluster_label`).
//!
//! *Invariants:* samples of the elected replica are stored without the replica label. Samples of other replicas are
//! dropped but acknowledged. Series that lack either label are stored unchanged. A request may contain series of
//! several senders. A replica needs an acceptable sample to be elected, and rejected samples do not keep it elected.
//! Samples from before a failover, of either replica, are dropped only where the series has samples on both sides.
//!
//! *Not here:* which cluster a sender belongs to (`senders`), which election decides on a series (`verdicts`), electing
//! replicas (`alerting::replicated::elections`).

mod senders;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use futures::future::BoxFuture;
use xxhash_rust::xxh3::xxh3_64;

use super::admit::admit;
use crate::backfill::live_from;
use crate::outcome::{Reason, Rejections, WriteOutcome};
use crate::shaping::replace_labels;
use crate::write::Write;
use crate::{Ingest, IngestError};
use metrolith_config::Limits;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, Kind};
use metrolith_model::labels::{LabelBounds, LabelIter, SeriesHasher, push_canonical, series_hash_seeded, tenant_seed};
use metrolith_model::{Batch, METRIC_NAME, Selectors, SeriesRow, TenantId};
pub use senders::HaSenders;
use verdicts::{HaVerdict, HaVerdicts, judge};

/// A replica counts as seen once its request takes this long, so that slow shards do not cause a failover.
const SLOW_REQUEST: Duration = Duration::from_secs(1);
/// The backlog of a new replica fills all longer gaps between stored samples. This is PromQL's default lookback.
const MAX_COVERED_GAP_MS: i64 = 300_000;

/// One sender of an HA pair.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HaReplica {
    pub tenant: TenantId,
    /// Value of the cluster label.
    pub cluster: String,
    /// Value of the replica label.
    pub name: String,
}

impl HaReplica {
    /// The replica as it stands for election. Senders compete only if they may write the same series, or one team could
    /// make a standby of another's sender.
    fn among(self, selectors: Option<u64>) -> Self {
        let Some(hash) = selectors else { return self };
        Self { cluster: format!("{}#{hash:016x}", self.cluster), ..self }
    }
}

fn selectors_hash(selectors: Option<&Selectors>) -> Option<u64> {
    selectors.map(|selectors| xxh3_64(selectors.to_string().as_bytes()))
}

/// The value of the cluster label, from the name under which a cluster holds its election.
pub fn cluster_label_of(election: &str) -> &str {
    let is_hash = |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    election.rsplit_once('#').filter(|(_, hash)| is_hash(hash)).map_or(election, |(label, _)| label)
}

/// The replicas of one cluster, by the values of their replica label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HaElection {
    pub elected: String,
    /// Those for which [`HaElections::stand_by`] was called lately.
    pub standbys: Vec<String>,
}

/// Tracks the elected replica of each HA cluster.
pub trait HaElections: Send + Sync {
    /// Whether a replica with samples up to `newest_ms` is elected, as far as this node knows. `None` means that an
    /// election is due.
    fn status(&self, replica: &HaReplica, newest_ms: i64) -> Option<bool>;

    /// Puts a replica up for election, and returns whether it won. A tenant may have at most `max_clusters` clusters.
    fn is_elected(&self, replica: HaReplica, newest_ms: i64, max_clusters: u64) -> BoxFuture<'_, Result<bool, Error>>;

    /// Records that an elected replica has just sent samples up to `newest_ms`, so that it stays elected.
    fn renew(&self, replica: &HaReplica, newest_ms: i64, max_clusters: u64);

    /// The election of a replica's cluster, as far as this node knows.
    fn election(&self, replica: &HaReplica) -> Option<HaElection>;

    /// Records that a replica which is not elected still sends.
    fn stand_by(&self, replica: &HaReplica);

    /// After a failover, the time until which the stored samples may come from another replica than this one, and may
    /// lack some of its own.
    fn contested_until_ms(&self, replica: &HaReplica) -> Option<i64>;
}

/// The part that the sender of a request has in its HA pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HaRole {
    /// With the value of its replica label.
    Elected(String),
    /// It has lost an election, and only fills the time before.
    Predecessor,
}

/// A replica in a request.
struct Standing {
    replica: HaReplica,
    newest_ms: i64,
}

/// Counts of samples and exemplars dropped because their replica is not elected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HaDropCounts {
    pub(crate) samples: u64,
    pub(crate) histograms: u64,
    pub(crate) exemplars: u64,
}

impl Ingest {
    /// Stores a batch without the series of standbys.
    pub(crate) async fn store_elected(
        &self,
        write: &Write<'_>,
        (batch, bounds): (&mut Batch, LabelBounds),
        limits: &Limits,
        outcome: &mut WriteOutcome,
    ) -> Result<Option<HaRole>, IngestError> {
        let (tenant, selectors) = (write.tenant, selectors_hash(write.selectors.as_deref()));
        let (verdicts, sent_label_bytes) = (judge(write, batch, limits).await?, batch.labels.len());
        let mut elected = elected_replicas(tenant, &verdicts);
        let contested = self.contested_times(tenant, selectors, &verdicts);
        let mut dropped = apply_verdicts(batch, tenant, limits, &verdicts, &mut outcome.rejected);
        let result = {
            let mut store = pin!(async {
                self.drop_covered_backlog(write, (batch, sent_label_bytes), limits, &contested, &mut dropped).await?;
                // The bounds still hold: deduplication only removes labels, and never the metric name.
                write.store_shaped((batch, bounds), limits, outcome).await
            });
            loop {
                match tokio::time::timeout(SLOW_REQUEST, &mut store).await {
                    Ok(result) => break result,
                    Err(_) => self.renew_elections(&elected, selectors, limits),
                }
            }
        };
        // A replica that is told to retry stays elected: the standby's copy of these samples is already dropped.
        if result.is_ok() && outcome.rejected.kind() == Some(Kind::Invalid) {
            let (moved, mut clusters) = (write.moved.lock(), BTreeSet::new());
            for batch in moved.iter().map(|part| &part.batch).chain([&*batch]) {
                let admitted = batch.series.iter().filter(|row| batch.times_of(row).next().is_some());
                clusters.extend(admitted.map(|row| value_of(batch.labels_of(row), &limits.ha_cluster_label)));
            }
            // A series whose cluster label was relabelled away may be of any cluster.
            let is_stored = |cluster: &str| clusters.contains(&Some(cluster)) || clusters.contains(&None);
            elected.retain(|one| outcome.samples + outcome.histograms > 0 && is_stored(&one.replica.cluster));
        }
        self.renew_elections(&elected, selectors, limits);
        self.metrics.ha_dropped.inc_by(dropped.samples + dropped.histograms);
        // Report dropped samples as written, so that their sender sees no error.
        outcome.samples += dropped.samples;
        outcome.histograms += dropped.histograms;
        outcome.exemplars += dropped.exemplars;
        let mut all = verdicts.values().flatten();
        let carried = all.find(|(_, verdict)| matches!(verdict, HaVerdict::Carried(_))).map(|(name, _)| name.clone());
        result.map(|()| match elected.pop().map(|one| one.replica.name).or(carried) {
            Some(name) => Some(HaRole::Elected(name)),
            None => (!contested.is_empty()).then_some(HaRole::Predecessor),
        })
    }

    fn renew_elections(&self, elected: &[Standing], selectors: Option<u64>, limits: &Limits) {
        let Some(elections) = self.elections.get() else { return };
        for Standing { replica, newest_ms } in elected {
            elections.renew(&replica.clone().among(selectors), *newest_ms, max_clusters(limits));
        }
    }

    /// By cluster label, the time until which the samples that a request keeps must be compared with the stored ones.
    fn contested_times(
        &self,
        tenant: &TenantId,
        selectors: Option<u64>,
        verdicts: &HaVerdicts,
    ) -> BTreeMap<String, i64> {
        let of_election = |cluster: &str, name: &str| {
            let replica = HaReplica { tenant: tenant.clone(), cluster: cluster.to_owned(), name: name.to_owned() };
            self.elections.get()?.contested_until_ms(&replica.among(selectors))
        };
        let contested = verdicts.iter().filter_map(|(cluster, replicas)| {
            let times = replicas.iter().filter_map(|(name, verdict)| match verdict {
                HaVerdict::Elected(_) => of_election(cluster, name),
                HaVerdict::Carried(held) => of_election(held, name),
                _ => verdict.fills_holes_until(),
            });
            Some((cluster.clone(), times.max()?))
        });
        contested.collect_tree()
    }

    /// Whether a sample passes the checks of this node. `late_before` caches [`Self::late_before`] for the request.
    async fn has_acceptable_sample(
        &self,
        tenant: &TenantId,
        mut sent: Batch,
        limits: &Limits,
        late_before: &mut Option<i64>,
    ) -> Result<bool, IngestError> {
        let now = self.clock.now_ms();
        keep_elected(&mut sent, tenant, limits, |_, _| Some(true));
        let times = (self.clock.latest_ms(), self.expiry_time(limits, now));
        admit((&mut sent, LabelBounds::UNKNOWN), limits, times, &mut Rejections::default());
        let Some(newest) = sent.times().max() else { return Ok(false) };
        if newest < live_from(now, limits) && late_before.is_none() {
            *late_before = Some(self.late_before(tenant, now).await?);
        }
        Ok(late_before.is_none_or(|oldest| newest >= oldest))
    }

    /// Drops the samples for the contested times at which another replica has stored the series. A series is
    /// from a replica if [`keep_elected`] has put its labels behind the first `sent_label_bytes`.
    async fn drop_covered_backlog(
        &self,
        write: &Write<'_>,
        (batch, sent_label_bytes): (&mut Batch, usize),
        limits: &Limits,
        until_by_cluster: &BTreeMap<String, i64>,
        dropped: &mut HaDropCounts,
    ) -> Result<(), IngestError> {
        if until_by_cluster.values().max().is_none_or(|until| batch.times().all(|t| t > *until)) {
            return Ok(());
        }
        let is_backlog = |row: &SeriesRow, t: i64| {
            let cluster = value_of(batch.labels_of(row), &limits.ha_cluster_label);
            let until = cluster.and_then(|cluster| until_by_cluster.get(cluster));
            row.labels.start as usize >= sent_label_bytes && until.is_some_and(|until| t <= *until)
        };
        let backlog = batch.part_of(|row, s| is_backlog(row, s.t), |row, h| is_backlog(row, h.t), |_, _| false);
        let covered = self.covered_samples(write, &backlog).await?;
        let is_kept = |row: &SeriesRow, t: i64| !(is_backlog(row, t) && covered.contains(&(row.hash, t)));
        let kept = batch.part_of(|row, s| is_kept(row, s.t), |row, h| is_kept(row, h.t), |_, _| true);
        let sent = |count: fn(&SeriesRow) -> usize| batch.series.iter().map(count).sum::<usize>();
        dropped.samples += (sent(|row| row.samples.len()) - kept.samples.len()) as u64;
        dropped.histograms += (sent(|row| row.histograms.len()) - kept.histograms.len()) as u64;
        *batch = Batch { metadata: std::mem::take(&mut batch.metadata), ..kept };
        Ok(())
    }

    /// The hashes and times in `backlog` around which samples are stored, wherever relabelling puts their series.
    async fn covered_samples(&self, write: &Write<'_>, backlog: &Batch) -> Result<HashSet<(u64, i64)>, IngestError> {
        let (mut by_tenant, mut covered) = (BTreeMap::<String, Vec<_>>::new(), HashSet::new());
        for row in &backlog.series {
            if let Some((tenant, labels)) = self.as_stored(write.tenant, backlog.labels_of(row)) {
                by_tenant.entry(tenant).or_default().push((row, labels));
            }
        }
        for (name, rows) in by_tenant {
            let Ok((tenant, _)) = write.rights_in(&name) else { continue };
            let (mut part, hasher) = (backlog.with_series(rows.iter().map(|(row, _)| *row)), SeriesHasher::new(&name));
            for (row, (_, labels)) in part.series.iter_mut().zip(&rows) {
                replace_labels(row, &mut part.labels, labels, &hasher);
            }
            let stored = self.read_stored_values(&tenant, &part, MAX_COVERED_GAP_MS, self.write_timeout()).await?;
            for (row, (sent, _)) in part.series.iter().zip(&rows) {
                let times = part.times_of(row).filter(|t| stored.covers(row.hash, *t, MAX_COVERED_GAP_MS));
                covered.extend(times.map(|t| (sent.hash, t)));
            }
        }
        Ok(covered)
    }
}

fn max_clusters(limits: &Limits) -> u64 {
    if limits.ha_max_clusters == 0 { u64::MAX } else { limits.ha_max_clusters }
}

impl HaVerdict {
    fn fills_holes_until(&self) -> Option<i64> {
        if let Self::Standby(until_ms) = self { *until_ms } else { None }
    }
}

fn elected_replicas(tenant: &TenantId, verdicts: &HaVerdicts) -> Vec<Standing> {
    let elected = verdicts.iter().filter_map(|(cluster, replicas)| {
        replicas.iter().find_map(|(name, verdict)| {
            let HaVerdict::Elected(newest_ms) = *verdict else { return None };
            let replica = HaReplica { tenant: tenant.clone(), cluster: cluster.clone(), name: name.clone() };
            Some(Standing { replica, newest_ms })
        })
    });
    elected.collect()
}

/// Removes the series of standbys and of rejected clusters, and strips the replica label from the others.
fn apply_verdicts(
    batch: &mut Batch,
    tenant: &TenantId,
    limits: &Limits,
    verdicts: &HaVerdicts,
    rejected: &mut Rejections,
) -> HaDropCounts {
    let verdict = |cluster: &str, name: &str| verdicts.get(cluster)?.get(name);
    if verdicts.values().flat_map(BTreeMap::values).any(|verdict| matches!(verdict, HaVerdict::Rejected(_))) {
        let Batch { labels, series, .. } = batch;
        series.retain(|row| {
            let replica = replica_of(&labels[row.labels.start as usize..row.labels.end as usize], limits);
            let Some(HaVerdict::Rejected(message)) = replica.and_then(|(cluster, name)| verdict(cluster, name)) else {
                return true;
            };
            let samples = (row.samples.len() + row.histograms.len()) as u64;
            rejected.add(Reason::TooManyHaClusters, samples, || message.clone());
            false
        });
    }
    let has_backlog = verdicts.values().flat_map(BTreeMap::values).any(|one| one.fills_holes_until().is_some());
    let before = HaDropCounts::of(batch);
    if has_backlog {
        let is_kept = |row: &SeriesRow, t: i64| {
            let own = replica_of(batch.labels_of(row), limits).and_then(|(cluster, name)| verdict(cluster, name));
            own.and_then(HaVerdict::fills_holes_until).is_none_or(|until_ms| t <= until_ms)
        };
        let kept = batch.part_of(|row, s| is_kept(row, s.t), |row, h| is_kept(row, h.t), |row, e| is_kept(row, e.t));
        *batch = Batch { metadata: std::mem::take(&mut batch.metadata), ..kept };
    }
    let is_kept = |cluster: &str, name: &str| Some(!matches!(verdict(cluster, name)?, HaVerdict::Standby(None)));
    keep_elected(batch, tenant, limits, is_kept);
    before.without(HaDropCounts::of(batch))
}

impl HaDropCounts {
    /// What dropping all of `batch` would count.
    fn of(batch: &Batch) -> Self {
        let total = |count: fn(&SeriesRow) -> usize| batch.series.iter().map(count).sum::<usize>() as u64;
        Self {
            samples: total(|row| row.samples.len()),
            histograms: total(|row| row.histograms.len()),
            exemplars: total(|row| row.exemplars.len()),
        }
    }

    fn without(self, kept: Self) -> Self {
        Self {
            samples: self.samples - kept.samples,
            histograms: self.histograms - kept.histograms,
            exemplars: self.exemplars - kept.exemplars,
        }
    }
}

fn value_of<'a>(canonical: &'a str, name: &str) -> Option<&'a str> {
    LabelIter::over(canonical).find(|(n, _)| *n == name).map(|(_, value)| value)
}

/// Cluster and replica of a series, if it has both labels.
fn replica_of<'a>(canonical: &'a str, limits: &Limits) -> Option<(&'a str, &'a str)> {
    // Stripping such a replica label would merge different series, and all but one would be dropped as standbys.
    if limits.ha_replica_label == limits.ha_cluster_label || limits.ha_replica_label == METRIC_NAME {
        return None;
    }
    let (mut cluster, mut replica) = (None, None);
    LabelIter::over(canonical).find_map(|(name, value)| {
        if name == limits.ha_cluster_label {
            cluster = Some(value);
        } else if name == limits.ha_replica_label {
            replica = Some(value);
        }
        cluster.zip(replica)
    })
}

/// Removes the replica label from the elected series, and drops the others. Those of no pair stay as they are.
fn keep_elected(
    batch: &mut Batch,
    tenant: &TenantId,
    limits: &Limits,
    is_elected: impl Fn(&str, &str) -> Option<bool>,
) {
    let seed = tenant_seed(tenant.as_str());
    let Batch { labels, series, .. } = batch;
    series.retain_mut(|row| {
        let canonical = &labels[row.labels.start as usize..row.labels.end as usize];
        let is_elected = replica_of(canonical, limits).and_then(|(cluster, name)| is_elected(cluster, name));
        if is_elected != Some(true) {
            return is_elected.is_none();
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::labels::series_hash;
    use metrolith_model::{Labels, SampleRow};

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
        keep_elected(&mut batch, &tenant, &limits, |cluster, name| Some((cluster, name) != ("c", "b")));
        let want = [labels_with(&[("cluster", "c")]), labels_with(&[("cluster", "d"), ("zone", "z")]), sent[3].clone()];
        let kept: Vec<_> = batch.series.iter().map(|row| (batch.labels_of(row), batch.samples_of(row)[0].t)).collect();
        assert_eq!(kept, [(want[0].canonical(), 0), (want[1].canonical(), 2), (want[2].canonical(), 3)]);
        assert_eq!(batch.series[0].hash, series_hash("anonymous", want[0].canonical()));
    }
}
