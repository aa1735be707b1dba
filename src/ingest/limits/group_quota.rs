//! Limits the new series of *groups* within a tenant: of a metric, or of an entry of `limits_per_label_set`.
//!
//! *Invariants:* only new series are refused. A tenant without such limits costs no request until it may have half of
//! its own limit. A coordinator of an earlier release refuses nothing.
//!
//! *Not here:* the decision (`group_ledger`), the tenant's limit, which applies afterwards (`series_quota`).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::admit::describe;
use super::explosions::Explosions;
use super::group_ledger::{GroupLedger, Room, metric_of};
use super::series_quota::{POLL_TIMEOUT, REQUEST_TIMEOUT, SeriesQuotas};
use crate::config::{Limits, LiveConfig};
use crate::env::LongLock;
use crate::ingest::notices::Notices;
use crate::ingest::outcome::{Reason, Rejections};
use crate::model::labels::LabelIter;
use crate::model::{Batch, Labels, METRIC_NAME, SeriesRow, TenantId};
use crate::proto::v1::{GroupReply, QuotaRequest, SeriesGroup};

/// The key of the series that belong to no other entry of `limits_per_label_set`.
const REST: &str = "*";
/// So many series of a metric tell which label grows.
const EXAMINED_SERIES: usize = 100;

pub(crate) struct GroupQuotas {
    config: LiveConfig,
    ledgers: Mutex<BTreeMap<TenantId, GroupLedger>>,
    pub(crate) refusals: Notices,
    pub(crate) explosions: Explosions,
}

impl GroupQuotas {
    pub(crate) fn new(config: LiveConfig) -> Self {
        Self { config, ledgers: Mutex::default(), refusals: Notices::default(), explosions: Explosions::default() }
    }

    pub(crate) fn sweep(&self, now: Duration) {
        self.ledgers.lock().retain(|_, ledger| ledger.sweep(now));
    }
}

/// Groups that share no series: by key, the limit and the new series.
type Groups<'a> = BTreeMap<String, (u64, Vec<&'a SeriesRow>)>;

fn label_sets(limits: &Limits) -> Vec<(Labels, u64)> {
    limits
        .limits_per_label_set
        .iter()
        .map(|entry| (Labels::from_pairs(&entry.label_set), entry.limits.max_series))
        .collect()
}

fn by_metric<'a>(batch: &Batch, rows: &[&'a SeriesRow], limits: &Limits) -> Groups<'a> {
    let (mut metrics, sets) = (BTreeMap::<_, Vec<_>>::new(), label_sets(limits));
    for row in rows {
        metrics
            .entry(LabelIter::over(batch.labels_of(row)).find(|(name, _)| *name == METRIC_NAME))
            .or_default()
            .push(*row);
    }
    let group = |(name, rows): (Option<(&str, &str)>, _)| {
        let key = Labels::from_pairs([name?]);
        let all = sets
            .iter()
            .filter(|(set, _)| *set == key)
            .map(|(_, limit)| *limit)
            .chain([limits.max_global_series_per_metric]);
        Some((key.canonical().to_owned(), (all.filter(|limit| *limit > 0).min().unwrap_or(0), rows)))
    };
    metrics.into_iter().filter_map(group).collect()
}

impl SeriesQuotas {
    /// Returns the hashes of those `new` rows that are refused, and counts their samples.
    pub(crate) async fn refuse_by_group(
        &self,
        (tenant, limit): (&TenantId, u64),
        batch: &Batch,
        new: &[&SeriesRow],
        rejected: &mut Rejections,
    ) -> HashSet<u64> {
        let (limits, nodes) =
            (self.groups.config.limits_of(tenant), self.views.current().stateful_nodes().count() as u64);
        let estimate = (self.budgets.of(tenant).active() + batch.series.len() as u64) * nodes;
        let may_be_near = limit > 0 && limits.series_reserve > 0.0 && estimate >= limit / 2;
        let mut refused = HashSet::new();
        if new.is_empty() || !(may_be_near || limits.has_group_limits()) {
            return refused;
        }
        let mut seen: HashSet<u64> =
            self.moved_series(tenant, new.iter().map(|row| row.hash).collect()).await.into_iter().collect();
        let mut left = Vec::from_iter(new.iter().copied().filter(|row| seen.insert(row.hash)));
        let mut reason = self.refuse((tenant, limit), batch, by_metric(batch, &left, &limits), &mut refused).await;
        // One after the other, so that a series which one limit refuses uses up no later one.
        let sets = label_sets(&limits);
        for (set, max) in sets.iter().filter(|(set, max)| *max > 0 && metric_of(set.canonical()).is_none()) {
            left.retain(|row| !refused.contains(&row.hash));
            let has = |row: &SeriesRow, set: &Labels| {
                !set.is_empty() && set.iter().all(|pair| LabelIter::over(batch.labels_of(row)).any(|own| own == pair))
            };
            let is_member =
                |row: &&SeriesRow| has(row, set) || (set.is_empty() && !sets.iter().any(|(other, _)| has(row, other)));
            let (key, rows) =
                (if set.is_empty() { REST } else { set.canonical() }, left.iter().copied().filter(is_member).collect());
            reason = reason
                .or(self.refuse((tenant, limit), batch, [(key.to_owned(), (*max, rows))].into(), &mut refused).await);
        }
        if let Some(reason) = reason {
            let samples = new
                .iter()
                .filter(|row| refused.contains(&row.hash))
                .map(|row| row.samples.len() + row.histograms.len());
            rejected.add(Reason::MaxSeriesPerUser, samples.sum::<usize>() as u64, || reason);
        }
        refused
    }

    /// Adds the series that are not granted to `refused`, and returns the first reason.
    async fn refuse(
        &self,
        (tenant, limit): (&TenantId, u64),
        batch: &Batch,
        mut groups: Groups<'_>,
        refused: &mut HashSet<u64>,
    ) -> Option<String> {
        groups.retain(|_, (_, rows)| !rows.is_empty());
        groups.first_key_value()?;

        let asked = groups.iter().map(|(key, (limit, rows))| SeriesGroup {
            key: key.clone(),
            wanted: rows.len() as u64,
            limit: *limit,
            growth: self.saved_growth(tenant, key),
        });
        let request = QuotaRequest {
            tenant: tenant.as_str().to_owned(),
            limit,
            groups: asked.collect(),
            ..QuotaRequest::default()
        };
        let (replies, mut first) = (self.ask_coordinator(tenant, request).await, None);
        for ((key, (max, rows)), reply) in groups.iter().zip(replies) {
            if reply.series >= rows.len() as u64 {
                continue;
            }
            if let Some(metric) = metric_of(key).filter(|_| reply.is_exploding) {
                self.groups.explosions.record(tenant, metric, reply.growth, self.clock.now_ms()).await;
            }
            refused.extend(rows[reply.series as usize..].iter().map(|row| row.hash));
            let is_per_metric =
                metric_of(key).is_some() && *max == self.groups.config.limits_of(tenant).max_global_series_per_metric;
            let cause = match reply.is_exploding {
                true => format!(
                    "grows too fast for the limit of {limit} active series \
                     (limits.max_global_series_per_user, limits.series_reserve)"
                ),
                false if is_per_metric => format!("has reached {max} series (limits.max_global_series_per_metric)"),
                false => format!("has reached {max} series (limits.limits_per_label_set)"),
            };
            let examined =
                rows.iter().take(EXAMINED_SERIES / 2).filter_map(|row| Labels::from_canonical(batch.labels_of(row)));
            let reason = format!("{} {cause}{}", describe(key), self.culprit(tenant, key, examined.collect()));
            self.groups.refusals.note(tenant, key, &reason, self.clock.monotonic());
            first.get_or_insert(reason);
        }
        first
    }

    /// Names the label with the most values, and the commonest job, among the newest series of a group.
    fn culprit(&self, tenant: &TenantId, key: &str, mut series: Vec<Labels>) -> String {
        for shard in self.led_replicas().iter().filter(|_| key != REST) {
            let missing = EXAMINED_SERIES - series.len();
            series.extend(shard.state.lock_read().head.newest_with(tenant, key, missing));
        }
        let mut values: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        series.iter().flat_map(Labels::iter).for_each(|(name, value)| {
            values.entry(name).or_default().insert(value);
        });
        // These have many values by design, and a metric is useless without them.
        values.retain(|name, _| !matches!(*name, "le" | "quantile"));
        let label = values.iter().max_by_key(|(_, values)| values.len()).map_or("", |(name, _)| name);
        let job = values
            .get("job")
            .into_iter()
            .flatten()
            .max_by_key(|job| series.iter().filter(|s| s.get("job") == **job).count());
        format!(
            ": its label {label:.100} has the most values{}",
            job.map(|job| format!(", in job {job:.100}")).unwrap_or_default()
        )
    }

    async fn ask_coordinator(&self, tenant: &TenantId, request: QuotaRequest) -> Vec<GroupReply> {
        for node in self.coordinators_of(tenant).into_iter().take_while(|node| *node != self.me) {
            if let Ok(Some(reply)) = timeout(REQUEST_TIMEOUT, (self.send)(node, request.clone())).await {
                let mut ledgers = self.groups.ledgers.lock();
                let (ledger, now) = (ledgers.entry(tenant.clone()).or_default(), self.clock.monotonic());
                request
                    .groups
                    .iter()
                    .zip(&reply.groups)
                    .for_each(|(group, reply)| ledger.learn(&group.key, reply.growth, now));
                return reply.groups;
            }
        }
        self.answer_groups(tenant, &request).await
    }

    /// Decides as the coordinator, or answers its poll.
    pub(super) async fn answer_groups(&self, tenant: &TenantId, request: &QuotaRequest) -> Vec<GroupReply> {
        if request.groups.iter().all(|group| group.wanted == 0) {
            return self.count_groups(tenant, &request.groups);
        }
        let reserve = (request.limit as f64 * self.groups.config.limits_of(tenant).series_reserve) as u64;
        let (room, began) = (Room { limit: request.limit, reserve }, self.clock.monotonic());
        let stale = {
            let mut ledgers = self.groups.ledgers.lock();
            let ledger = ledgers.entry(tenant.clone()).or_default();
            request.groups.iter().for_each(|group| ledger.learn(&group.key, group.growth, began));
            ledger.stale(&request.groups, room, began)
        };
        let groups = Vec::from_iter(stale.into_iter().map(|key| SeriesGroup { key, ..SeriesGroup::default() }));
        let poll = QuotaRequest { tenant: request.tenant.clone(), groups, ..QuotaRequest::default() };
        let others =
            self.coordinators_of(tenant).into_iter().filter(|node| *node != self.me && !poll.groups.is_empty());
        let replies = join_all(others.map(|node| timeout(POLL_TIMEOUT, (self.send)(node, poll.clone())))).await;
        let replies = replies.into_iter().flatten().flatten().map(|reply| reply.groups);
        let replies = Vec::from_iter(replies.chain([self.count_groups(tenant, &poll.groups)]));
        let mut ledgers = self.groups.ledgers.lock();
        let ledger = ledgers.entry(tenant.clone()).or_default();
        for (at, group) in poll.groups.into_iter().enumerate() {
            // Any replica counts, so that a shard does while it has no leader.
            let mut by_shard = BTreeMap::new();
            for reply in replies.iter().filter_map(|groups| groups.get(at)) {
                ledger.learn(&group.key, reply.growth, began);
                for (shard, series) in &reply.by_shard {
                    let most = by_shard.entry(*shard).or_insert(0);
                    *most = (*series).max(*most);
                }
            }
            ledger.record(group.key, by_shard.values().sum(), began);
        }
        ledger.decide(&request.groups, room, self.clock.monotonic())
    }

    fn saved_growth(&self, tenant: &TenantId, key: &str) -> u64 {
        metric_of(key)
            .and_then(|metric| self.groups.explosions.growth(tenant, metric, self.clock.now_ms()))
            .unwrap_or(0)
    }

    fn count_groups(&self, tenant: &TenantId, groups: &[SeriesGroup]) -> Vec<GroupReply> {
        let (shards, sets) = (self.shards.all(), label_sets(&self.groups.config.limits_of(tenant)));
        let sets = Vec::from_iter(sets.iter().map(|(set, _)| set.canonical()).filter(|set| !set.is_empty()));
        let count = |group: &SeriesGroup| {
            let (with, without) = if group.key == REST { ("", &sets[..]) } else { (&*group.key, &[][..]) };
            let growth = self
                .groups
                .ledgers
                .lock()
                .get(tenant)
                .map_or(0, |ledger| ledger.growth(&group.key, self.clock.monotonic()))
                .max(self.saved_growth(tenant, &group.key));
            let counts = shards.iter().filter_map(|shard| {
                let state = shard.state.lock_read();
                (!state.ledger.sealed).then(|| (shard.group.id().0, state.head.active_with(tenant, with, without)))
            });
            GroupReply { growth, by_shard: counts.collect(), ..GroupReply::default() }
        };
        groups.iter().map(count).collect()
    }
}
