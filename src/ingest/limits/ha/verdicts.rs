//! Decides what becomes of the series of each sender in a request.
//!
//! A sender stands for election under its own values of the cluster label, and the series with other values share its
//! fate. Servers that are no pair can still meet in an election: their targets have the same label, or they send no `up`.
//!
//! *Invariants:*
//! - A sender that holds an election loses series only to a *twin*, which stands by in all elections that it holds.
//! - A sender without a value of its own is of no pair, and its series get no verdict.
//! - Unknown values take at most half of `limits.ha_max_clusters`, apart from one for each request whose sender holds no
//!   election. The others follow their sender.
//!
//! *Not here:* which values are a sender's own (`senders`), removing series from the batch (`ha`).

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::senders::{Identity, SenderKey, SentValue};
use super::{HaElection, HaElections, HaReplica, max_clusters, replica_of, selectors_hash, value_of};
use crate::IngestError;
use crate::write::Write;
use metrolith_catalog::meta::protocol;
use metrolith_config::Limits;
use metrolith_model::error::Kind;
use metrolith_model::{Batch, METRIC_NAME};

/// Stands for the cluster label on an `up` that has none.
const NO_VALUE: &str = "";

/// What happens to the series that have the same cluster and replica labels.
#[derive(Debug)]
pub(super) enum HaVerdict {
    /// Their sender holds the election of their value. With the time of their newest sample.
    Elected(i64),
    /// They are stored because their sender holds the election of this other value.
    Carried(String),
    /// With the time until which their samples may still fill holes, if they have such samples.
    Standby(Option<i64>),
    /// An election is due, but they have no acceptable sample. Later stages reject each with its reason.
    Unelectable,
    /// Their cluster is rejected with this message.
    Rejected(String),
}

/// Verdicts by cluster and replica.
pub(super) type HaVerdicts = BTreeMap<String, BTreeMap<String, HaVerdict>>;

/// The series of one sender that have the same value of the cluster label.
struct Part<'a> {
    sent: SentValue<'a>,
    rows: Vec<usize>,
    /// `None` until it is known which of the sender's elections decides.
    verdict: Option<HaVerdict>,
    has_lost: bool,
}

/// Judges one request.
struct Judge<'a> {
    write: &'a Write<'a>,
    batch: &'a Batch,
    limits: &'a Limits,
    elections: &'a dyn HaElections,
    selectors: Option<u64>,
    /// Nodes of 0.3.0 hold an election for every value, and record no standbys.
    goes_by_sender: bool,
    late_before: Option<i64>,
    /// The highest limit at which a new cluster has been refused, and the reason. Asking again would be in vain.
    refusal: Option<(u64, String)>,
}

/// Decides on all series of a batch that have both labels, and holds the elections that are due.
pub(super) async fn judge(write: &Write<'_>, batch: &Batch, limits: &Limits) -> Result<HaVerdicts, IngestError> {
    let (senders, mut verdicts) = (parts_by_sender(batch, limits), HaVerdicts::new());
    if senders.is_empty() {
        return Ok(verdicts);
    }
    let mut judge = Judge {
        write,
        batch,
        limits,
        elections: &**write.ingest.elections.get().ok_or(IngestError::NoShards)?,
        selectors: selectors_hash(write.selectors.as_deref()),
        goes_by_sender: write.ingest.distributor.context.views.current().protocol_level() >= protocol::PAIRS_BY_SENDER,
        late_before: None,
        refusal: None,
    };
    for (name, mut parts) in senders {
        judge.judge_sender(name, &mut parts).await?;
        for Part { sent, verdict, .. } in parts {
            verdicts.entry(sent.value.to_owned()).or_default().extend(verdict.map(|one| (name.to_owned(), one)));
        }
    }
    Ok(verdicts)
}

/// By the value of the replica label. All is in the order of the request, whose first replica wins an election.
fn parts_by_sender<'a>(batch: &'a Batch, limits: &Limits) -> Vec<(&'a str, Vec<Part<'a>>)> {
    let mut by_labels = BTreeMap::<(&str, &str), Part<'a>>::new();
    for (index, row) in batch.series.iter().enumerate() {
        let labels = batch.labels_of(row);
        let is_up = || value_of(labels, METRIC_NAME) == Some("up");
        let without_value = || Some((NO_VALUE, value_of(labels, &limits.ha_replica_label).filter(|_| is_up())?));
        let Some((value, name)) = replica_of(labels, limits).or_else(without_value) else { continue };
        let sent = SentValue { value, is_on_up: false };
        let new = || Part { sent, rows: Vec::new(), verdict: None, has_lost: false };
        let part = by_labels.entry((name, value)).or_insert_with(new);
        part.sent.is_on_up = part.sent.is_on_up || is_up();
        part.rows.push(index);
    }
    let mut senders = Vec::<(&str, Vec<Part<'a>>)>::new();
    for ((name, _), part) in by_labels {
        match senders.last_mut().filter(|(last, _)| *last == name) {
            Some((_, parts)) => parts.push(part),
            None => senders.push((name, vec![part])),
        }
    }
    senders.iter_mut().for_each(|(_, parts)| parts.sort_by_key(|part| part.rows[0]));
    senders.sort_by_key(|(_, parts)| parts[0].rows[0]);
    senders
}

impl Judge<'_> {
    async fn judge_sender(&mut self, name: &str, parts: &mut Vec<Part<'_>>) -> Result<(), IngestError> {
        let Identity { mut own, is_unknown } = self.identify(name, parts);
        parts.retain(|part| part.sent.value != NO_VALUE);
        if own.remove(NO_VALUE) && own.is_empty() {
            return Ok(());
        }
        for part in parts.iter_mut().filter(|part| own.contains(part.sent.value)) {
            self.stand(name, part, max_clusters(self.limits)).await?;
        }
        if own.len() == parts.len() && parts.iter().all(|part| matches!(part.verdict, Some(HaVerdict::Elected(_)))) {
            return Ok(());
        }
        let mut elections = self.elections_of(name, own.iter().map(String::as_str));
        let is_unknown = is_unknown || elections.is_empty();
        if is_unknown {
            self.stand_with_unknown(name, parts, !elections.is_empty()).await?;
            elections.extend(self.elections_of(name, parts.iter().map(|part| part.sent.value)));
        }
        let held = elections.iter().filter(|(_, election)| election.elected == name);
        let held = Vec::from_iter(held.map(|(value, election)| (*value, election)).filter(|_| self.goes_by_sender));
        // Only a sender that holds some elections and has lost others needs to be known as a twin. A request of
        // nothing but followers may be from any server that has them.
        if !held.is_empty() && parts.iter().any(|part| part.has_lost || part.verdict.is_some()) {
            let lost = elections.iter().filter(|(_, election)| election.elected != name);
            lost.for_each(|(value, _)| self.elections.stand_by(&self.replica(value, name)));
        }
        // Twins agree on the first election, so exactly one of them stores the followers. If the values are unknown, they
        // need not agree, and two copies are better than none.
        let followed = held.first().filter(|_| is_unknown).map(|(value, _)| value).or(elections.keys().next());
        for part in parts.iter_mut().filter(|part| part.verdict.is_none()) {
            let value = followed.filter(|_| !part.has_lost).map_or(part.sent.value, |value| *value);
            let winner = elections.get(value).map(|election| election.elected.as_str());
            part.verdict = Some(match winner.and_then(|winner| carrier(name, (value, winner), &held)) {
                Some(held) => HaVerdict::Carried(held.to_owned()),
                None => {
                    let until_ms = self.elections.contested_until_ms(&self.replica(value, name));
                    HaVerdict::Standby(until_ms.filter(|until_ms| self.times_of(part).any(|t| t <= *until_ms)))
                }
            });
        }
        Ok(())
    }

    fn identify(&self, name: &str, parts: &[Part<'_>]) -> Identity {
        let (Write { ingest, tenant, sender, .. }, sent) = (self.write, parts.iter().map(|part| part.sent));
        if !self.goes_by_sender {
            return Identity { own: BTreeSet::from_iter(sent.map(|one| one.value.to_owned())), is_unknown: false };
        }
        let key = SenderKey { address: *sender, hash: xxh3_64_with_seed(name.as_bytes(), self.selectors.unwrap_or(0)) };
        ingest.ha_senders.identify(tenant, key, &Vec::from_iter(sent), ingest.clock.monotonic())
    }

    /// Any unknown value may be the sender's own. But an exporter's many values must leave room for other pairs.
    async fn stand_with_unknown(
        &mut self,
        name: &str,
        parts: &mut [Part<'_>],
        has_own: bool,
    ) -> Result<(), IngestError> {
        let (limit, known) =
            (max_clusters(self.limits), self.elections_of(name, parts.iter().map(|part| part.sent.value)));
        let mut has_pair = has_own || known.values().any(|election| election.elected == name);
        for part in parts.iter_mut().filter(|part| part.verdict.is_none() && !part.has_lost) {
            self.stand(name, part, if has_pair { limit / 2 } else { limit }).await?;
            let has_stood = part.has_lost || matches!(part.verdict, Some(HaVerdict::Elected(_)));
            has_pair |= has_stood && !known.contains_key(part.sent.value);
            if has_pair && matches!(part.verdict, Some(HaVerdict::Rejected(_))) {
                part.verdict = None;
            }
        }
        Ok(())
    }

    /// Puts the sender up for the election of a part's value. A new one needs the tenant to have fewer than `limit`.
    async fn stand(&mut self, name: &str, part: &mut Part<'_>, limit: u64) -> Result<(), IngestError> {
        let (Write { ingest, tenant, .. }, replica) = (self.write, self.replica(part.sent.value, name));
        // A timestamp in the future is no lead over the other replica.
        let newest_ms = self.times_of(part).max().unwrap_or(0).min(ingest.clock.now_ms());
        let is_elected = if let Some(is_elected) = self.elections.status(&replica, newest_ms) {
            is_elected
        } else if let Some((_, reason)) = self.refusal.as_ref().filter(|(refused, _)| limit <= *refused)
            && self.elections.election(&replica).is_none()
        {
            part.verdict = Some(HaVerdict::Rejected(reason.clone()));
            return Ok(());
        } else {
            let sent = self.batch.with_series(part.rows.iter().map(|index| &self.batch.series[*index]));
            if !ingest.has_acceptable_sample(tenant, sent, self.limits, &mut self.late_before).await? {
                part.verdict = Some(HaVerdict::Unelectable);
                return Ok(());
            }
            match self.elections.is_elected(replica, newest_ms, limit).await {
                Ok(is_elected) => is_elected,
                // `Invalid` rejects only this cluster. Any other error means that the election itself failed.
                Err(e) if e.kind == Kind::Invalid => {
                    part.verdict = Some(HaVerdict::Rejected(e.message.clone()));
                    self.refusal = Some((limit, e.message));
                    return Ok(());
                }
                Err(e) => return Err(IngestError::Election(e)),
            }
        };
        (part.verdict, part.has_lost) = (is_elected.then_some(HaVerdict::Elected(newest_ms)), !is_elected);
        Ok(())
    }

    fn elections_of<'v>(&self, name: &str, values: impl Iterator<Item = &'v str>) -> BTreeMap<&'v str, HaElection> {
        values.filter_map(|value| Some((value, self.elections.election(&self.replica(value, name))?))).collect()
    }

    fn replica(&self, cluster: &str, name: &str) -> HaReplica {
        let tenant = self.write.tenant.clone();
        HaReplica { tenant, cluster: cluster.to_owned(), name: name.to_owned() }.among(self.selectors)
    }

    fn times_of(&self, part: &Part<'_>) -> impl Iterator<Item = i64> {
        part.rows.iter().flat_map(|index| self.batch.times_of(&self.batch.series[*index]))
    }
}

/// The election for whose sake the sender `name` stores the series that depend on the election of `value`.
fn carrier<'a>(name: &str, (value, winner): (&'a str, &str), held: &[(&'a str, &HaElection)]) -> Option<&'a str> {
    if winner == name {
        return Some(value);
    }
    held.iter().find(|(_, election)| !election.standbys.iter().any(|standby| standby == winner)).map(|(held, _)| *held)
}
