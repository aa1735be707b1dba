//! Takes new series through the limits of their *groups*: their metric, their label sets, and last their tenant.
//!
//! *Invariants:* a series counts against its tenant's limit only after its other groups have admitted it.
//!
//! *Not here:* the decision (`claims`), the coordinator (`series_quota`) and its counts (`counter`).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::admit::describe;
use super::claims::{COMMON_PARTS, MEMORY, Part, USUAL_BUCKETS, Unit, refused};
use super::explosion::{Explosion, blame};
use super::series_budget::SeriesReservation;
use super::series_quota::SeriesQuotas;
use crate::shard::ingester::IngestRequest;
use metrolith_config::{Limits, LiveConfig};
use metrolith_env::LongLock;
use metrolith_env::problems::Register;
use metrolith_formats::proto::v1::{GroupReply, QuotaRequest, SeriesClaim, SeriesGroup};
use metrolith_model::labels::{LabelIter, series_hash};
use metrolith_model::{Labels, METRIC_NAME, SeriesRow, TenantId};

/// The key of the series that belong to no other entry of `limits_per_label_set`.
const REST: &str = "*";

#[derive(Default)]
pub struct GroupQuotas {
    config: LiveConfig,
    /// What exploded when a tenant had so many series. A sweep drops it unless it has refused series lately.
    pub(super) explosions: Mutex<BTreeMap<TenantId, (u64, Arc<Explosion>)>>,
    pub(crate) problems: Register,
}

impl GroupQuotas {
    pub fn new(config: LiveConfig, problems: Register) -> Self {
        Self { config, problems, ..Self::default() }
    }
}

/// What the limit of one group refuses.
pub(crate) struct Refusal {
    pub key: String,
    pub reason: String,
    pub hashes: HashSet<u64>,
}

impl SeriesQuotas {
    /// Reserves those `new` series that are not refused.
    pub(crate) async fn admit(
        &self,
        request: IngestRequest<'_>,
        new: &[&SeriesRow],
    ) -> (SeriesReservation, Vec<Refusal>) {
        let (tenant, limit) = (request.tenant, request.series_limit);
        let limits = self.groups.config.limits_of(tenant);
        let mut units = Unit::all_of(request.batch, new, |family, job| self.stored_buckets(tenant, family, job));
        let (reserve, mut refusals) = ((limit as f64 * limits.series_reserve) as u64, Vec::new());
        let explosion = self.explosion(tenant, limit, reserve);
        let may_refuse = explosion.is_some() || limits.has_group_limits();
        for unit in units.iter_mut().filter(|unit| may_refuse || unit.has_unseen_parts()) {
            unit.has_stored_part = self.has_stored_part(tenant, unit);
        }
        // One after the other, so that a series which one limit refuses uses up no later one.
        let rounds = 0..COMMON_PARTS.len() + limits.limits_per_label_set.len();
        for round in rounds.filter(|_| limits.has_group_limits() && !request.is_unlimited()) {
            refusals.extend(self.refuse(tenant, &limits, groups_of(&units, &limits, round)).await.unwrap_or_default());
            units.retain(|unit| !refusals.iter().any(|refusal: &Refusal| refusal.hashes.contains(&unit.hashes[0])));
        }
        let mut all = SeriesGroup { limit, ..SeriesGroup::default() };
        for unit in &units {
            let is_spared = explosion.as_ref().is_some_and(|explosion| !explosion.includes(unit.labels));
            all.add(SeriesClaim { reserve: if is_spared { reserve } else { 0 }, ..unit.claim(|_| true) });
        }
        let hashes = Vec::from_iter(units.iter().flat_map(|unit| &unit.hashes).copied());
        let (reserved, reply) = self.reserve((tenant, request.budget), &all, &hashes).await;
        if let Some((first, hashes)) = refused(&Vec::from_iter(&units), &all, &reply) {
            let blamed = explosion.as_ref().filter(|it| it.includes(first));
            let culprit =
                blamed.inspect(|it| *it.refused_at.lock() = Some(self.clock.monotonic())).map_or("", |it| &it.culprit);
            refusals.push(Refusal { key: all.key, reason: request.limit_reached_by(first) + culprit, hashes });
        }
        (reserved, refusals)
    }

    async fn refuse(&self, tenant: &TenantId, limits: &Limits, groups: Groups<'_>) -> Option<Vec<Refusal>> {
        groups.first_key_value()?;
        let asked = groups.values().map(|(group, _)| group.clone()).collect();
        let request = QuotaRequest { tenant: tenant.to_string(), groups: asked, ..QuotaRequest::default() };
        let replies = self.ask_coordinator(tenant, &request).await.groups;
        Some(Vec::from_iter(groups.into_iter().zip(replies).filter_map(|((key, (group, units)), reply)| {
            let (_, hashes) = refused(&units, &group, &reply)?;
            let is_metric = LabelIter::over(&key).map(|(name, _)| name).eq([METRIC_NAME]);
            let is_per_metric = is_metric && group.limit == limits.max_global_series_per_metric;
            let setting = if is_per_metric { "max_global_series_per_metric" } else { "limits_per_label_set" };
            let mut examined = if key == REST { Vec::new() } else { self.newest(tenant, &key, group.limit / 50 + 1) };
            examined.extend(units.iter().take(100).filter_map(|unit| Labels::from_canonical(unit.labels)));
            let reason = format!("{} has reached {} series (limits.{setting})", describe(&key), group.limit);
            Some(Refusal { key, reason: reason + &blame(&examined), hashes })
        })))
    }

    /// The number of buckets that a family's histograms have in a job, judged by a sample from this node's replicas.
    fn stored_buckets(&self, tenant: &TenantId, family: &str, job: &str) -> Option<usize> {
        let [(buckets, series), (_, sums), (_, counts)] = COMMON_PARTS.map(|part| {
            let (mut labels, shards) = (Labels::empty().to_builder(), self.shards.all());
            labels.set(METRIC_NAME, &[family, part.suffix].concat()).set("job", job);
            let labels = labels.build().canonical().to_owned();
            let series = shards.iter().map(|shard| shard.state.lock_read().head.active_with(tenant, &labels, &[]));
            let series: u64 = series.sum();
            (labels, series)
        });
        // A step that shares a factor with the number of buckets could miss some.
        let sample = self.newest(tenant, &buckets, series / 1200 * 6 + 1);
        let bounds: HashSet<&str> = sample.iter().map(|labels| labels.get("le")).collect();
        let are_whole = sums > 0 && counts > 0 && bounds.contains("+Inf");
        (series > 0).then_some(bounds.len().max(if are_whole { 0 } else { USUAL_BUCKETS }))
    }

    /// Finds the histograms that the coordinator has forgotten, and those that get a new bucket.
    fn has_stored_part(&self, tenant: &TenantId, unit: &Unit<'_>) -> bool {
        COMMON_PARTS.into_iter().chain(unit.next_part()).filter(|_| unit.histogram != 0).any(|part| {
            let mut labels = Labels::from_sorted(LabelIter::over(unit.labels)).to_builder();
            labels.set(METRIC_NAME, &[unit.family, part.suffix].concat()).set("le", part.le);
            let (labels, state) = (labels.build(), self.views.current());
            let hash = series_hash(tenant.as_str(), labels.canonical());
            let id = state.tenant_map(state.shard_map, tenant).shard_of_labels(hash, labels.canonical());
            self.shards
                .all()
                .iter()
                .any(|shard| shard.id == id && shard.state.lock_read().head.knows_hash(tenant, hash))
        })
    }

    pub fn sweep(&self, now: Duration) {
        self.groups.explosions.lock().retain(|_, (_, it)| it.refused_at.lock().is_some_and(|at| now < at + MEMORY));
        self.coordinators.lock().retain(|_, coordinator| {
            coordinator.counters.retain(|_, counter| now < counter.asked_at + MEMORY);
            !coordinator.counters.is_empty()
        });
    }

    /// The active series of each group in this node's replicas.
    pub(super) fn count_groups(&self, tenant: &TenantId, groups: &[SeriesGroup]) -> Vec<GroupReply> {
        let (shards, limits) = (self.shards.counting_states(), self.groups.config.limits_of(tenant));
        let sets = Vec::from_iter(limits.limits_per_label_set.iter().map(|entry| Labels::from_pairs(&entry.label_set)));
        let sets = Vec::from_iter(sets.iter().map(Labels::canonical).filter(|set| !set.is_empty()));
        Vec::from_iter(groups.iter().map(|group| {
            let (with, without) = if group.key == REST { ("", &sets[..]) } else { (&*group.key, &[][..]) };
            let counts =
                shards.iter().map(|(id, state)| (id.0, state.lock_read().head.active_with(tenant, with, without)));
            GroupReply { by_shard: counts.collect(), ..GroupReply::default() }
        }))
    }
}

/// Groups that share no unit, by key.
type Groups<'a> = BTreeMap<String, (SeriesGroup, Vec<&'a Unit<'a>>)>;

/// The first rounds are for the metrics of a histogram. Then each label set has one, unless it is only a metric.
fn groups_of<'a>(units: &'a [Unit<'a>], limits: &Limits, round: usize) -> Groups<'a> {
    let (entries, mut groups) = (limits.limits_per_label_set.iter(), Groups::new());
    let sets = Vec::from_iter(entries.map(|entry| (Labels::from_pairs(&entry.label_set), entry.limits.max_series)));
    let group_of = |unit: &Unit<'_>| {
        if let Some((set, max)) = round.checked_sub(COMMON_PARTS.len()).map(|at| &sets[at]) {
            return (*max > 0 && !(set.len() == 1 && set.has(METRIC_NAME))).then(|| (set.clone(), *max));
        }
        let set = Labels::from_pairs([(METRIC_NAME, [unit.family, unit.metrics().get(round)?.suffix].concat())]);
        let own = sets.iter().filter(|(other, _)| *other == set).map(|(_, max)| *max);
        own.chain([limits.max_global_series_per_metric]).filter(|max| *max > 0).min().map(|max| (set, max))
    };
    for (unit, (set, limit)) in units.iter().filter_map(|unit| Some((unit, group_of(unit)?))) {
        let is_rest = |part: &Part<'_>| set.is_empty() && !sets.iter().any(|(set, _)| unit.is_in(part, set));
        let counts = |part: &Part<'_>| unit.is_in(part, &set) || is_rest(part);
        let (claim, key) = (unit.claim(counts), if set.is_empty() { REST } else { set.canonical() });
        // Parts that do not count ask too, so that they get the same answer.
        if claim.whole > 0 || unit.metrics().iter().any(counts) {
            let new = || (SeriesGroup { key: key.into(), limit, ..SeriesGroup::default() }, Vec::new());
            let (group, members) = groups.entry(key.into()).or_insert_with(new);
            group.add(claim);
            members.push(unit);
        }
    }
    groups
}
