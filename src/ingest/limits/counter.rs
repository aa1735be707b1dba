//! The coordinator's count of one group of series: a tenant, a metric or a label set.
//!
//! *Invariants:*
//! - The count is the last poll plus the grants since, so a limit holds for concurrent requests.
//! - Each shard counts once, also while no node or two nodes report leading it.
//! - Series in flight may fail, or count twice when a leader changes. So a request is refused only after a poll of its
//!   own, or by one of the last [`REFRESH_INTERVAL`] during and since which none were in flight.
//!
//! *Not here:* polling (`series_quota`), the decision (`claims`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::claims::Admissions;
use metrolith_formats::proto::v1::{GroupReply, QuotaReply, SeriesGroup};
use metrolith_model::NodeId;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Older counts are polled again even far below the limit: series come without a grant while there is no limit.
const MAX_COUNT_AGE: Duration = Duration::from_secs(30);
/// A poll is taken to include the grants that are older than this.
const GRANT_TTL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Counter {
    series: u64,
    polled_at: Duration,
    may_be_too_high: bool,
    grants: Vec<Grant>,
    admissions: Admissions,
    pub(super) asked_at: Duration,
}

#[derive(Debug)]
struct Grant {
    at: Duration,
    series: u64,
    /// The node and the number of its request, if that node reports which grants its count includes.
    grantee: Option<(NodeId, u64)>,
}

impl Counter {
    pub(super) fn needs_poll(&self, demand: &SeriesGroup, now: Duration) -> bool {
        match self.admissions.fits(demand, self.series) {
            true => now >= self.polled_at + MAX_COUNT_AGE,
            false => now >= self.polled_at + REFRESH_INTERVAL || self.may_be_too_high,
        }
    }

    /// Takes the `reports` of a poll that `began` then. Nodes that did not answer count through the other replicas.
    pub(super) fn record_poll(&mut self, reports: &[(NodeId, QuotaReply)], began: Duration) {
        // Confirmed grants stay, because a concurrent poll may have read their node earlier.
        self.grants.retain(|grant| grant.at + GRANT_TTL > began);
        let is_confirmed = |(node, request): (NodeId, u64)| {
            reports.iter().any(|(reporter, report)| *reporter == node && report.accounted >= request)
        };
        let unconfirmed = self.grants.iter().filter(|grant| !grant.grantee.is_some_and(is_confirmed));
        let (unconfirmed, (applied, in_flight)) = (unconfirmed.map(|grant| grant.series).sum::<u64>(), sum(reports));
        // The poll may or may not have seen the unconfirmed grants.
        self.series = self.series.clamp(applied + in_flight, applied + in_flight + unconfirmed);
        (self.polled_at, self.may_be_too_high) = (began, self.series > applied);
    }

    pub(super) fn decide(&mut self, demand: &SeriesGroup, grantee: Option<(NodeId, u64)>, now: Duration) -> GroupReply {
        let reply = self.admissions.decide(demand, self.series, now);
        if reply.series > 0 {
            self.grants.push(Grant { at: now, series: reply.series, grantee });
            (self.series, self.may_be_too_high) = (self.series + reply.series, true);
        }
        self.asked_at = now;
        reply
    }
}

/// The series that the nodes have applied, and those that they have in flight.
fn sum(reports: &[(NodeId, QuotaReply)]) -> (u64, u64) {
    let (mut shards, mut in_flight) = (BTreeMap::<u64, (bool, u64)>::new(), 0);
    for (_, report) in reports {
        let led: u64 = report.replicas.iter().filter(|it| it.is_leader).map(|it| it.series).sum();
        in_flight += report.active.saturating_sub(led);
        for replica in &report.replicas {
            // A leader goes first, because a follower may have applied series that the leader reported as in flight.
            let best = shards.entry(replica.group).or_default();
            *best = (replica.is_leader, replica.series).max(*best);
        }
    }
    (shards.values().map(|(_, series)| series).sum(), in_flight)
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_formats::proto::v1::ReplicaSeries;

    const NOW: Duration = Duration::from_secs(100);

    fn demand(wanted: u64) -> SeriesGroup {
        SeriesGroup { limit: 1000, wanted, ..SeriesGroup::default() }
    }

    /// Each shard is whether the node leads it, and its series.
    fn report(in_flight: u64, accounted: u64, shards: &[(bool, u64)]) -> QuotaReply {
        let replicas =
            (0..).zip(shards).map(|(group, &(is_leader, series))| ReplicaSeries { group, series, is_leader });
        let led: u64 = shards.iter().filter(|it| it.0).map(|it| it.1).sum();
        QuotaReply { active: in_flight + led, accounted, replicas: replicas.collect(), ..QuotaReply::default() }
    }

    fn after_poll(counter: &mut Counter, report: QuotaReply, seconds: u64) -> u64 {
        counter.record_poll(&[(NodeId(1), report)], NOW + Duration::from_secs(seconds));
        counter.series
    }

    #[test]
    fn a_grant_counts_until_its_node_confirms_it_or_it_expires() {
        for (accounted, seconds, expected) in [(0, 1, 600), (1, 0, 500), (0, 2, 500)] {
            let mut counter = Counter::default();
            assert_eq!(counter.decide(&demand(600), Some((NodeId(1), 1)), NOW).series, 600);
            assert_eq!(after_poll(&mut counter, report(0, accounted, &[(true, 500)]), seconds), expected);
            assert_eq!(counter.decide(&demand(600), Some((NodeId(2), 1)), NOW).series, 1000 - expected);
        }
    }

    #[test]
    fn a_poll_that_is_overtaken_forgets_no_grant() {
        let mut counter = Counter::default();
        counter.decide(&demand(300), Some((NodeId(1), 1)), NOW);
        assert_eq!(after_poll(&mut counter, report(0, 1, &[(true, 300)]), 0), 300);
        counter.decide(&demand(300), Some((NodeId(1), 2)), NOW);
        assert_eq!(after_poll(&mut counter, report(0, 0, &[(true, 0)]), 0), 600);
    }

    #[test]
    fn only_a_fresh_count_without_series_in_flight_refuses() {
        let needs_poll =
            |counter: &Counter, wanted, s| counter.needs_poll(&demand(wanted), NOW + Duration::from_secs(s));
        let mut counter = Counter::default();
        after_poll(&mut counter, report(10, 0, &[(true, 980)]), 0);
        assert!(needs_poll(&counter, 20, 0));
        after_poll(&mut counter, report(0, 0, &[(true, 990)]), 0);
        assert_eq!(
            [(20, 0), (20, 1), (5, 29), (5, 30)].map(|(n, s)| needs_poll(&counter, n, s)),
            [false, true, false, true]
        );
        counter.decide(&demand(5), None, NOW);
        assert!(needs_poll(&counter, 20, 0));
    }

    #[test]
    fn a_shard_counts_once_with_any_number_of_leaders() {
        for (case, second, want) in [
            ("one leader", Some(report(0, 0, &[(false, 400), (true, 500)])), 910),
            ("a follower has applied what is in flight", Some(report(0, 0, &[(false, 410), (true, 500)])), 910),
            ("no leader", Some(report(0, 0, &[(false, 400), (false, 500)])), 910),
            ("two leaders", Some(report(0, 0, &[(true, 400), (true, 500)])), 910),
            ("a silent leader", None, 900),
            ("a sealed leader", Some(report(0, 0, &[(false, 400), (true, 0)])), 410),
        ] {
            let mut reports = vec![(NodeId(1), report(10, 0, &[(true, 400), (false, 490)]))];
            reports.extend(second.map(|report| (NodeId(2), report)));
            let mut counter = Counter::default();
            counter.record_poll(&reports, NOW);
            assert_eq!(counter.series, want, "{case}");
        }
    }
}
