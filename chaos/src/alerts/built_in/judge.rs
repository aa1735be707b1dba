//! Finds what a system missed, lost or repeated. README.md defines the findings.
//!
//! *Invariants:* a judgement depends only on the evidence, which is taken after the last condition has ended.
//!
//! *Not here:* gathering the evidence (`run`).

use std::net::IpAddr;
use std::ops::Range;

use super::profile::ALERTS;
use super::silences::{Expiry, Listing, Silence};
use crate::alerts::observations::Status::{Firing, Resolved};
use crate::alerts::observations::{Alert, Notification, Observations};

const NO_MAJORITY: &str = "MetrolithNoMajority";
/// The time from the call of a webhook until it is recorded.
const RECORD_MS: i64 = 2_000;
/// The time that a host may take to notice that it has lost or regained its majority.
const NOTICE_MS: i64 = 10_000;

#[derive(Debug, Clone)]
pub struct Outage {
    pub host: IpAddr,
    pub period: Range<i64>,
    /// Whether the host runs without a majority. Otherwise it is dead or paused.
    pub is_running: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    Missed,
    LostResolution,
    False,
    IgnoredSilence,
    LostSilence,
    RevivedSilence,
    UnrecordedDuplicate,
    MinorityDuplicate,
    OtherDuplicate,
}

impl Finding {
    pub const NAMES: [(Self, &str); 9] = [
        (Self::Missed, "missed alerts"),
        (Self::LostResolution, "lost resolutions"),
        (Self::False, "false notifications"),
        (Self::IgnoredSilence, "pages despite a silence"),
        (Self::LostSilence, "lost silences"),
        (Self::RevivedSilence, "revived silences"),
        (Self::UnrecordedDuplicate, "duplicates of unrecorded pages"),
        (Self::MinorityDuplicate, "duplicates without a majority"),
        (Self::OtherDuplicate, "other duplicates"),
    ];

    pub fn is_excused(self) -> bool {
        matches!(self, Self::UnrecordedDuplicate | Self::MinorityDuplicate)
    }
}

/// What is known of one system.
#[derive(Debug, Default)]
pub struct Evidence {
    /// When each condition held.
    pub conditions: Vec<Range<i64>>,
    /// The silence of each condition.
    pub silences: Vec<Silence>,
    /// The silences on each host at the end.
    pub listings: Vec<Listing>,
    pub outages: Vec<Outage>,
    pub seen: Observations,
}

impl Evidence {
    /// Returns each finding with the alert or silence that it is about.
    pub fn findings(&self) -> Vec<(Finding, String)> {
        let mut all = Vec::new();
        for (number, (condition, silence)) in self.conditions.iter().zip(&self.silences).enumerate() {
            for alert in ALERTS.map(|name| Alert::new(name, number)) {
                let calls: Vec<_> = self.seen.notifications_of(&alert).collect();
                let story: Vec<_> = calls.iter().map(|call| (call.status, call.caller, call.at)).collect();
                let findings = self.judge_alert(&calls, condition, silence).into_iter();
                all.extend(findings.map(|finding| (finding, format!("{alert} held in {condition:?}: {story:?}"))));
            }
            all.extend(self.judge_silence(silence).zip(silence.id.clone()));
        }
        all
    }

    /// Checks what only Metrolith promises of a node without a majority.
    pub fn minority_violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for Outage { host, period, .. } in self.outages.iter().filter(|outage| outage.is_running) {
            let calls =
                || self.seen.notifications.iter().filter(|call| call.caller == *host && period.contains(&call.at));
            match calls().find(|call| call.alert.name == NO_MAJORITY && call.status == Firing) {
                None => violations.push(format!("{host} did not send {NO_MAJORITY} in {period:?}")),
                Some(page) if self.fires_again(page, period.end + NOTICE_MS) => {
                    violations.push(format!("{NO_MAJORITY} of {host} was resolved too early after {period:?}"));
                }
                Some(_) => {}
            }
            let resolved = calls().filter(|call| call.status == Resolved && call.at > period.start + NOTICE_MS);
            violations.extend(resolved.map(|call| format!("{host} resolved {} without a majority", call.alert)));
        }
        violations
    }

    /// The sorted times from the beginning of a condition to the first notification of each of its alerts.
    pub fn delays_ms(&self) -> Vec<i64> {
        let mut delays = Vec::new();
        for (number, condition) in self.conditions.iter().enumerate() {
            let first = |name| self.seen.notifications_of(&Alert::new(name, number)).next().map(|call| call.at);
            delays.extend(ALERTS.into_iter().filter_map(first).map(|at| at - condition.start));
        }
        delays.sort_unstable();
        delays
    }

    fn judge_alert(&self, calls: &[&Notification], condition: &Range<i64>, silence: &Silence) -> Vec<Finding> {
        let firing = || calls.iter().filter(|call| call.status == Firing);
        let is_early =
            |call: &&Notification| call.at < if call.status == Firing { condition.start } else { condition.end };
        let is_silenced = silence.mutes && silence.id.is_some();
        // A silence may be in effect without an acknowledgement, and upstream's mutes resolutions too.
        let checks = [
            (Finding::Missed, !silence.mutes && firing().next().is_none()),
            (Finding::LostResolution, !silence.mutes && calls.last().is_some_and(|call| call.status == Firing)),
            (Finding::False, calls.iter().any(is_early)),
            (Finding::IgnoredSilence, is_silenced && firing().any(|call| !self.is_from_minority(call))),
        ];
        let duplicates = (1..calls.len()).filter_map(|index| self.judge_repeat(&calls[..index], calls[index]));
        checks.into_iter().filter_map(|(finding, applies)| applies.then_some(finding)).chain(duplicates).collect()
    }

    fn judge_repeat(&self, earlier: &[&Notification], call: &Notification) -> Option<Finding> {
        let mut originals = earlier.iter().filter(|other| other.status == call.status).peekable();
        // A page that reopened an incident has been counted, and has to be followed by another resolution.
        if originals.peek().is_none() || (call.status == Resolved && earlier.last()?.status == Firing) {
            return None;
        }
        Some(match originals.rfind(|other| !self.is_from_minority(other)) {
            None => Finding::MinorityDuplicate,
            Some(_) if self.is_from_minority(call) => Finding::MinorityDuplicate,
            Some(original) if self.may_be_unrecorded(original) => Finding::UnrecordedDuplicate,
            Some(_) => Finding::OtherDuplicate,
        })
    }

    fn judge_silence(&self, silence: &Silence) -> Option<Finding> {
        let id = silence.id.as_ref()?;
        self.listings.iter().find_map(|listing| match (listing.get(id), silence.expiry) {
            (None, Expiry::Unasked | Expiry::Unknown) | (Some(false), Expiry::Unasked) => Some(Finding::LostSilence),
            (Some(true), Expiry::Acked) => Some(Finding::RevivedSilence),
            _ => None,
        })
    }

    /// Whether the alert of `page` is resolved and then fires again, before `end`.
    fn fires_again(&self, page: &Notification, end: i64) -> bool {
        let calls = self.seen.notifications_of(&page.alert);
        let later = calls.filter(|call| call.node == page.node && (page.at..end).contains(&call.at));
        later.skip_while(|call| call.status == Firing).any(|call| call.status == Firing)
    }

    fn is_from_minority(&self, call: &Notification) -> bool {
        let mut isolations = self.outages.iter().filter(|outage| outage.host == call.caller && outage.is_running);
        isolations.any(|Outage { period, .. }| period.start <= call.at && call.at - NOTICE_MS < period.end)
    }

    fn may_be_unrecorded(&self, call: &Notification) -> bool {
        // The runner may read a call just after it has stopped the caller.
        let mut outages = self.outages.iter().filter(|outage| outage.host == call.caller);
        outages.any(|Outage { period, .. }| (period.start - RECORD_MS..period.end).contains(&call.at))
    }
}

#[cfg(test)]
mod tests {
    use super::Finding::*;
    use super::*;
    use crate::alerts::observations::Status;

    /// A status, its sender, and the second at which it arrives.
    type Call = (Status, u8, i64);

    const HEALTHY: u8 = 1;
    /// Is dead from 20 s to 40 s.
    const KILLED: u8 = 2;
    /// Has no majority from 50 s to 80 s.
    const CUT: u8 = 3;
    const PAGE: Call = (Firing, HEALTHY, 15);
    const END: Call = (Resolved, HEALTHY, 75);

    fn notification(name: &str, (status, host, second): Call) -> Notification {
        let (alert, caller) = (Alert::new(name, 0), [10, 0, 0, host].into());
        Notification { alert, node: String::new(), status, caller, at: second * 1000 }
    }

    /// One condition holds from 10 s to 70 s. Both its alerts have these calls.
    fn evidence(calls: &[Call], silence: Silence) -> Evidence {
        let outage = |host, period| Outage { host: [10, 0, 0, host].into(), period, is_running: host == CUT };
        let notifications = calls.iter().flat_map(|call| ALERTS.map(|name| notification(name, *call))).collect();
        Evidence {
            conditions: std::iter::once(10_000..70_000).collect(),
            silences: vec![silence],
            listings: Vec::new(),
            outages: vec![outage(KILLED, 20_000..40_000), outage(CUT, 50_000..80_000)],
            seen: Observations { notifications, ..Observations::default() },
        }
    }

    fn findings(evidence: &Evidence) -> Vec<Finding> {
        evidence.findings().into_iter().map(|(finding, _)| finding).collect()
    }

    #[track_caller]
    fn check(calls: &[Call], expected: &[Finding]) {
        assert_eq!(findings(&evidence(calls, Silence::default())), expected.repeat(ALERTS.len()));
    }

    #[test]
    fn an_alert_must_fire_and_be_resolved_after_its_condition() {
        check(&[PAGE, END], &[]);
        check(&[], &[Missed]);
        check(&[END], &[Missed]);
        check(&[PAGE], &[LostResolution]);
        check(&[(Firing, HEALTHY, 9), END], &[False]);
        check(&[PAGE, (Resolved, HEALTHY, 69)], &[False]);
    }

    #[test]
    fn only_a_death_right_after_sending_excuses_a_duplicate_and_only_one() {
        let again = (Firing, HEALTHY, 25);
        check(&[(Firing, KILLED, 19), again, END], &[UnrecordedDuplicate]);
        check(&[(Firing, KILLED, 19), again, again, END], &[UnrecordedDuplicate, OtherDuplicate]);
        check(&[(Firing, KILLED, 17), again, END], &[OtherDuplicate]);
        check(&[(Firing, HEALTHY, 19), again, END], &[OtherDuplicate]);
        check(&[PAGE, (Firing, KILLED, 19), END], &[OtherDuplicate]);
        check(&[PAGE, (Firing, KILLED, 41), END], &[OtherDuplicate]);
        check(&[PAGE, END, END], &[OtherDuplicate]);
    }

    #[test]
    fn a_minority_may_repeat_a_page_but_not_leave_an_incident_open() {
        check(&[PAGE, (Firing, CUT, 66), END], &[MinorityDuplicate]);
        check(&[(Firing, CUT, 66), (Firing, HEALTHY, 67), END], &[MinorityDuplicate]);
        check(&[PAGE, (Firing, CUT, 66), (Firing, HEALTHY, 67), END], &[MinorityDuplicate, OtherDuplicate]);
        check(&[PAGE, END, (Firing, CUT, 76)], &[LostResolution, MinorityDuplicate]);
        check(&[PAGE, END, (Firing, CUT, 76), (Resolved, CUT, 95)], &[MinorityDuplicate]);
        check(&[PAGE, END, (Firing, CUT, 91), (Resolved, CUT, 95)], &[OtherDuplicate]);
    }

    #[test]
    fn a_minority_must_report_itself_and_resolve_nothing() {
        let mut evidence = evidence(&[PAGE, END], Silence::default());
        for (call, violations) in
            [((Firing, HEALTHY, 66), 1), ((Firing, CUT, 66), 0), ((Resolved, CUT, 75), 1), ((Firing, HEALTHY, 85), 2)]
        {
            evidence.seen.notifications.push(notification(NO_MAJORITY, call));
            assert_eq!(evidence.minority_violations().len(), violations, "{call:?}");
        }
    }

    #[test]
    fn an_acknowledged_silence_binds_the_majority() {
        let acked = Silence { mutes: true, id: Some("a".into()), expiry: Expiry::Unasked };
        assert_eq!(findings(&evidence(&[PAGE, END], acked.clone())), [IgnoredSilence; 2]);
        assert_eq!(findings(&evidence(&[(Firing, CUT, 66)], acked.clone())), []);
        assert_eq!(findings(&evidence(&[PAGE, END], Silence { id: None, ..acked })), []);
    }

    #[test]
    fn every_host_must_have_the_acknowledged_state_of_a_silence() {
        let cases = [
            (Expiry::Unasked, [Some(LostSilence), Some(LostSilence), None]),
            (Expiry::Unknown, [Some(LostSilence), None, None]),
            (Expiry::Acked, [None, None, Some(RevivedSilence)]),
        ];
        for (expiry, expected) in cases {
            let found = [None, Some(false), Some(true)].map(|is_active| {
                let mut evidence = evidence(&[PAGE, END], Silence { mutes: false, id: Some("a".into()), expiry });
                let listing = |state: Option<bool>| Listing::from_iter(state.map(|state| ("a".into(), state)));
                evidence.listings = vec![listing(Some(expiry == Expiry::Unasked)), listing(is_active)];
                findings(&evidence).pop()
            });
            assert_eq!(found, expected, "{expiry:?}");
        }
    }
}
