//! Tests of the Alertmanager's commands. The helpers take seconds.

use super::*;
use crate::alertmanager::messages::{
    AnnounceDispatcher, Attempt, Config, Flush, Forget, Group, GroupUpdate, Integration, Matcher, Notified, Object,
    PutAlerts, PutSilences, SetConfig, SetFile, SetObjects, Silence, Template, UpdateGroups,
};
use crate::messages::RaiseLevel;
use crate::replicated::command::{Command, RecordPulse};
use crate::replicated::machine::{AlertingStateHandle, Machine};
use crate::replicated::state::CommandRejection;
use metrolith_catalog::meta::protocol::ALERTMANAGER;
use metrolith_fixtures::golden::golden_list;
use metrolith_model::{Labels, NodeId, TenantId};
use metrolith_raft::StateMachine;
use metrolith_rules::alertmanager::alert::{Alert, Annotations, PostedAlert};

pub(crate) fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

pub(crate) fn alert(name: &str, now: i64, ends_at: i64) -> Alert {
    let posted = PostedAlert {
        labels: Labels::from_pairs([("alertname", name)]),
        annotations: Annotations::from_pairs([("summary", "text ".repeat(40))]),
        generator_url: "/graph".into(),
        starts_at: Some(0),
        ends_at: Some(ends_at * 1000),
    };
    posted.into_alert(now * 1000, 0).unwrap()
}

fn put(alert: &Alert, known: Option<&Alert>) -> PutAlerts {
    let alerts = vec![encode_alert(alert, known)];
    PutAlerts { tenant: "t".into(), alerts, now_ms: alert.updated_at, ..PutAlerts::default() }
}

fn silence(id: u8, updated_at: i64, ends_at: i64) -> Option<Silence> {
    let matchers = vec![Matcher { name: "a".into(), value: "b".into(), is_regex: false, is_equal: true }];
    Some(Silence {
        id: vec![id; 16],
        matchers,
        updated_at,
        ends_at,
        comment: "why".into(),
        compiled_bytes: 100,
        ..Silence::default()
    })
}

fn config(text: &str) -> Config {
    Config { text: text.into(), templates: vec![Template { name: "a.tmpl".into(), text: "b".into() }] }
}

pub(crate) struct Replica {
    pub state: StateHandle,
    machine: Machine,
    index: u64,
}

impl Default for Replica {
    fn default() -> Self {
        let handle = AlertingStateHandle::default();
        let mut machine = Machine::new(handle.clone());
        machine.apply(0, &RaiseLevel { level: ALERTMANAGER }.encode());
        Self { state: handle.alertmanager, machine, index: 0 }
    }
}

impl Replica {
    /// Also checks that the resulting state survives a snapshot.
    fn apply<C: Command>(&mut self, command: &C) -> Result<C::CommandReply, CommandRejection> {
        self.index += 1;
        let (reply, mut bytes, mut restored) =
            (self.machine.apply(self.index, &command.encode()), Vec::new(), Self::default());
        self.machine.snapshot().unwrap()(&mut bytes).unwrap();
        restored.machine.restore(&mut bytes.as_slice()).unwrap();
        assert_eq!(restored.state.snapshot(), self.state.snapshot());
        C::decode_reply(&reply).unwrap()
    }

    pub(crate) fn post(&mut self, alert: &Alert) {
        assert_eq!(self.apply(&put(alert, None)), Ok(0));
    }

    fn pulse(&mut self, now: i64) {
        self.apply(&RecordPulse { node: NodeId(1), wall_ms: 0, now_ms: now * 1000, available_since_ms: 0 }).unwrap();
    }

    fn alert(&self, name: &str) -> Option<Alert> {
        self.state.tenant(&tenant()).alert(alert(name, 0, 0).fingerprint).cloned()
    }

    fn end(&self, name: &str) -> Option<i64> {
        self.alert(name).map(|alert| alert.ends_at / 1000)
    }
}

#[test]
fn a_resend_carries_no_text_and_wakes_nobody() {
    let (mut replica, first) = (Replica::default(), alert("a", 10, 250));
    let resend = |now, ends_at| put(&alert("a", now, ends_at), Some(&first));
    assert!(resend(70, 310).encode().len() < 64);
    assert_eq!(replica.apply(&resend(70, 310)), Err(CommandRejection::Stale));
    replica.post(&Alert { generator_url: "other".into(), ..first.clone() });
    assert_eq!(replica.apply(&resend(70, 310)), Err(CommandRejection::Stale));

    replica.post(&first);
    let (feed, before) = (replica.state.subscribe(), replica.state.tenant(&tenant()));
    assert!(feed.take().is_reset);
    for (what, now, ends_at, expected) in [
        ("extended", 70, 310, (false, 5, 10_000)),
        ("extended just in time", 309, 549, (true, 6, 10_000)),
        ("resolved", 320, 320, (true, 7, 10_000)),
        ("resolved again", 380, 320, (false, 7, 10_000)),
        ("fires again", 400, 640, (true, 9, 400_000)),
    ] {
        assert_eq!(replica.apply(&resend(now, ends_at)), Ok(0));
        let stored = replica.alert("a").unwrap();
        assert_eq!((!feed.take().tenants.is_empty(), stored.version, stored.received_at), expected, "{what}");
        assert!(stored.has_texts_of(&first) && stored.ends_at == ends_at * 1000, "{what}");
    }
    assert_eq!(before.alert(first.fingerprint).unwrap().ends_at, 250_000, "a snapshot does not change");
}

#[test]
fn objects_are_replaced_one_by_one_and_a_repeat_wakes_nobody() {
    let object = |name: &str| Object {
        name: name.into(),
        config: Some(config("{}")),
        is_trusted: true,
        is_cluster_wide: false,
        is_root: true,
    };
    let set = |objects, removed| SetObjects { tenant: "t".into(), objects, removed };
    let (mut replica, first) = (Replica::default(), set(vec![object("a/c"), object("b/c")], vec!["c/c".into()]));
    replica.apply(&first).unwrap();
    let mut snapshot = Vec::new();
    replica.state.snapshot().write(&mut snapshot).unwrap();
    let golden = golden_list("alertmanager_objects_1.bin", &[first.encode(), snapshot.into()]);
    assert_eq!(State::read(&golden[1]).unwrap(), replica.state.snapshot());

    let feed = replica.state.subscribe();
    feed.take();
    for (command, is_change) in [
        (first, false),
        (set(vec![Object { is_trusted: false, ..object("a/c") }], Vec::new()), true),
        (set(Vec::new(), vec!["a/c".into()]), true),
    ] {
        replica.apply(&command).unwrap();
        assert_eq!(feed.take().of(&tenant()).is_reset, is_change);
    }
    assert_eq!(Vec::from_iter(replica.state.tenant(&tenant()).objects.by_name.keys()), ["b/c"]);
    replica.apply(&set(Vec::new(), vec!["b/c".into()])).unwrap();
    assert!(replica.state.tenants().is_empty());
}

#[test]
fn resolving_an_alert_that_has_lapsed_is_no_news() {
    let mut replica = Replica::default();
    replica.post(&alert("a", 10, 250));
    replica.post(&alert("a", 400, 200));
    let stored = replica.alert("a").unwrap();
    assert_eq!((stored.version, stored.known_end(), stored.is_resolved_by_sender()), (1, 250_000, true));
}

#[test]
fn the_later_update_wins() {
    for (what, now, were_held, end) in [
        ("a clock that is a little behind", 999, false, 2000),
        ("an alert that was held", 999, true, 1000),
        ("a delayed proposal", 990, false, 1000),
        ("a clock that was corrected", 100, false, 2000),
    ] {
        let mut replica = Replica::default();
        replica.post(&alert("a", 1000, 1000));
        replica.apply(&PutAlerts { were_held, ..put(&alert("a", now, 2000), None) }).unwrap();
        assert_eq!(replica.end("a"), Some(end), "{what}");
    }
}

#[test]
fn a_tenant_at_its_limits_can_still_resolve() {
    let (mut replica, first) = (Replica::default(), alert("a", 0, 300));
    replica.post(&first);
    for (max_count, max_bytes) in [(1, 0), (0, footprint(&first))] {
        assert_eq!(replica.apply(&PutAlerts { max_count, max_bytes, ..put(&alert("b", 0, 300), None) }), Ok(1));
        assert_eq!(replica.apply(&PutAlerts { max_count, max_bytes, ..put(&first, None) }), Ok(0));
        assert_eq!(replica.apply(&PutAlerts { max_count, max_bytes, ..put(&alert("b", 0, 0), None) }), Ok(0));
    }
    let longer = Alert { generator_url: "/a/longer/path".into(), ..alert("a", 60, 60) };
    assert_eq!(replica.apply(&PutAlerts { max_bytes: 1, ..put(&longer, None) }), Ok(1));
    assert_eq!([replica.end("a"), replica.end("b")], [Some(60), None]);
    assert_eq!(replica.state.tenant(&tenant()).alerts_bytes, footprint(&first));
}

#[test]
fn an_outage_ends_no_alert() {
    let mut replica = Replica::default();
    let alerts = [alert("firing", 1, 300), alert("lapsed", 1, 50), alert("resolved", 101, 101)];
    alerts.iter().for_each(|alert| replica.post(alert));
    let ends = |replica: &Replica| ["firing", "lapsed", "resolved"].map(|name| replica.end(name));
    let alerts = alerts.map(|alert| alert.fingerprint).into();
    let forget = Forget { tenant: "t".into(), alerts, alert_retention_ms: 1_800_000, ..Forget::default() };
    replica.pulse(100);
    replica.apply(&forget).unwrap();
    replica.pulse(9000);
    assert_eq!(ends(&replica), [Some(9300), Some(50), Some(101)]);
    replica.pulse(9001);
    replica.apply(&forget).unwrap();
    assert_eq!(ends(&replica), [Some(9300), None, None]);
    replica.pulse(102);
    assert_eq!(replica.end("firing"), Some(402), "the clock was wrong");
}

#[test]
fn a_repeated_proposal_neither_doubles_nor_revives_a_silence() {
    let mut replica = Replica::default();
    let command = |changed, based_on, created| PutSilences {
        tenant: "t".into(),
        changed,
        based_on,
        created,
        max_count: 2,
        max_compiled_bytes: 250,
    };
    let (create, extend) = (command(None, 0, silence(1, 10, 100)), command(silence(1, 20, 200), 10, None));
    let replace = command(silence(1, 30, 30), 20, silence(2, 30, 300));
    for command in [&create, &create, &extend, &extend, &replace, &replace, &create] {
        replica.apply(command).unwrap();
    }
    assert_eq!(replica.apply(&extend), Err(CommandRejection::Stale));
    let refusal = replica.apply(&command(silence(2, 40, 40), 30, silence(3, 40, 400))).unwrap_err();
    assert!(refusal.to_string().starts_with("exceeded maximum number of silences: 2 (limit: 2)"));
    let refusal = replica.apply(&PutSilences { max_count: 0, ..command(None, 0, silence(3, 40, 400)) }).unwrap_err();
    assert!(refusal.to_string().contains("regular expressions"));
    let ends = |replica: &Replica| Vec::from_iter(replica.state.tenant(&tenant()).silences.values().map(|s| s.ends_at));
    assert_eq!(ends(&replica), [30, 300]);

    replica.pulse(1);
    let silences = vec![vec![1; 16], vec![2; 16]];
    replica.apply(&Forget { tenant: "t".into(), silences, silence_retention_ms: 900, ..Forget::default() }).unwrap();
    assert_eq!(ends(&replica), [300]);
}

#[test]
fn one_node_decides_a_flush_and_any_records_what_it_sent() {
    let mut replica = Replica::default();
    let by =
        |node| GroupUpdate { tenant: "t".into(), id: 7, node, flush: Some(Flush::default()), ..GroupUpdate::default() };
    let decide = |node| {
        let flush = Some(Flush { sender: Some(node), ..Flush::default() });
        GroupUpdate { based_on: Some(0), key: "{}:{}".into(), flush, ..by(node) }
    };
    let record = |node, at_ms| {
        let (notified, attempt) =
            (Some(Notified { at_ms, ..Notified::default() }), Attempt { at_ms, ..Attempt::default() });
        GroupUpdate {
            integrations: vec![Integration { notified, attempts: vec![attempt], ..Integration::default() }],
            ..by(node)
        }
    };
    let group = |replica: &Replica| replica.state.tenant(&tenant()).groups.get(&7).cloned().unwrap();
    assert_eq!(replica.apply(&UpdateGroups { updates: vec![record(1, 1), decide(1), decide(2)] }), Ok(vec![0, 1, 0]));
    replica.apply(&UpdateGroups { updates: [1, 2, 3, 6, 6, 4].map(|at_ms| record(2, at_ms)).into() }).unwrap();
    assert_eq!(group(&replica).flush.unwrap().sender, Some(1));
    assert_eq!(group(&replica).integrations[0].notified.as_ref().unwrap().at_ms, 6);
    replica.apply(&UpdateGroups { updates: vec![record(1, 5)] }).unwrap();
    let group = group(&replica);
    assert_eq!((group.flush.unwrap().sender, group.integrations[0].notified.as_ref().unwrap().at_ms), (None, 5));
    assert_eq!(Vec::from_iter(group.integrations[0].attempts.iter().map(|attempt| attempt.at_ms)), [6, 5, 4, 3, 2]);
    replica.apply(&UpdateGroups { updates: vec![GroupUpdate { based_on: Some(3), remove: true, ..by(1) }] }).unwrap();
    assert_eq!(replica.state.tenants(), []);
}

#[test]
fn only_a_claim_and_its_sender_replace_the_unconfirmed_alerts() {
    let mut replica = Replica::default();
    let mut update = |node: u64, based_on: Option<u64>, alerts: &[u64]| {
        let flush = based_on.map(|_| Flush { sender: Some(node), ..Flush::default() });
        let integrations = vec![Integration { unconfirmed: alerts.to_vec(), ..Integration::default() }];
        let group = GroupUpdate { tenant: "t".into(), id: 7, key: "{}:{}".into(), ..GroupUpdate::default() };
        replica
            .apply(&UpdateGroups { updates: vec![GroupUpdate { based_on, flush, node, integrations, ..group }] })
            .unwrap();
        replica.state.tenant(&tenant()).groups.get(&7).unwrap().integrations[0].unconfirmed.clone()
    };
    assert_eq!(update(1, Some(0), &[5]), [5]);
    assert_eq!(update(2, Some(1), &[5, 6]), [5, 6]);
    assert_eq!(update(1, None, &[]), [5, 6]);
    assert_eq!(update(2, None, &[5]), [5]);
}

#[test]
fn a_late_outcome_of_a_former_sender_keeps_the_issue_of_its_successor() {
    let mut group = Group { flush: Some(Flush { sender: Some(2), ..Flush::default() }), ..Group::default() };
    let mut record = |node, issue_id, issue_requested_ms| {
        let integrations = vec![Integration { issue_id, issue_requested_ms, ..Integration::default() }];
        group.update(GroupUpdate { node, integrations, ..GroupUpdate::default() }, 1);
        (group.integrations[0].issue_id, group.integrations[0].issue_requested_ms)
    };
    assert_eq!(record(2, Some(7), Some(5)), (Some(7), Some(5)));
    assert_eq!(record(1, None, None), (Some(7), Some(5)));
    assert_eq!(record(2, Some(6), None), (Some(6), None));
}

#[test]
fn the_file_goes_with_the_last_node_that_has_one() {
    let mut replica = Replica::default();
    let mut set = |node, text: Option<&str>, departed| {
        replica.apply(&SetFile { node, config: text.map(config), departed }).unwrap();
        replica.state.file().map_or_else(String::new, |file| file.text.clone())
    };
    assert_eq!([set(1, Some("a"), vec![]), set(2, Some("a"), vec![]), set(3, Some("b"), vec![])], ["a", "a", "b"]);
    assert_eq!([set(3, None, vec![]), set(2, None, vec![1])], ["b", ""]);
}

#[test]
fn a_deleted_tenant_leaves_nothing_in_snapshots() {
    let mut replica = Replica::default();
    let set = |config, clears_state| SetConfig { tenant: "t".into(), config, clears_state };
    replica.apply(&AnnounceDispatcher { node: 1, dispatches: true }).unwrap();
    replica.apply(&set(Some(config("a")), false)).unwrap();
    let alerts = (0..1100).map(|n| encode_alert(&alert(&n.to_string(), 0, 1), None)).collect();
    replica.apply(&PutAlerts { tenant: "t".into(), alerts, ..PutAlerts::default() }).unwrap();
    replica.apply(&set(None, false)).unwrap();
    assert_eq!(replica.state.tenant(&tenant()).alerts.len(), 1100);
    replica.apply(&set(None, true)).unwrap();
    replica.apply(&AnnounceDispatcher { node: 1, dispatches: false }).unwrap();
    replica.pulse(1);
    let mut bytes = Vec::new();
    replica.state.snapshot().write(&mut bytes).unwrap();
    assert!(bytes.is_empty());
}
