//! Reports the progress of a cluster change and waits for it to complete.
//!
//! *Invariants:* a terminal shows one line, updated in place; redirected output gets at most one line per
//! [`POLLS_PER_LOG_LINE`] polls. The change continues in the cluster if this command is interrupted.
//!
//! *Not here:* requesting the change and the status (`cli::cluster`).

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::bail;
use tokio::time::Instant;

use super::table::group_name;
use super::view::{ClusterStatus, ReportedGroup};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_PER_LOG_LINE: u32 = 10;
/// Number of consecutive failed polls to tolerate before giving up.
const MAX_FAILED_POLLS: u32 = 120;
/// How long a group may have no leader, without which it cannot change its members or flush.
const MAX_SILENCE: Duration = Duration::from_secs(300);

/// The state in which a change is complete.
#[derive(Debug, Clone)]
pub(super) enum ChangeGoal {
    /// The node with this name or id votes in no group, so that it can be stopped and removed.
    Empty(String),
    /// The members of every shard match its placement, and no further moves are planned.
    InPlace,
    /// No shards of earlier epochs remain.
    Retired,
}

impl ChangeGoal {
    /// Describes the remaining work; `None` once the goal is reached.
    pub(super) fn remaining(&self, view: &ClusterStatus) -> Option<String> {
        match self {
            Self::Empty(name) => {
                let id = view.node(name)?.id;
                let is_on_node = |group: &&ReportedGroup| has_replica_on(group, id);
                let replicas = view.shard_groups().filter(is_on_node).count();
                let no_destination = !view.eligible_nodes().any(|node| node.id != id);
                let outlook =
                    if no_destination { "stay until another node accepts replicas" } else { "move to other nodes" };
                let held =
                    if replicas > 0 { format_shard_count(replicas) } else { "the cluster's own state".to_owned() };
                if view.groups.iter().any(|group| is_on_node(&group)) {
                    return Some(format!("{name} still has replicas of {held}, which {outlook}"));
                }
                // The placement changes before the replica moves. A server without `settled` asks no other node.
                (view.settled.is_some() && view.groups.iter().any(|group| group.members.is_none()))
                    .then(|| format!("some groups do not answer, and may have replicas on {name}"))
            }
            Self::InPlace => match view.shard_groups().filter(|group| group.is_moving()).count() {
                0 if view.settled == Some(false) => Some("more replicas are about to move".to_owned()),
                0 => None,
                moving => Some(format!("replicas of {} are moving", format_shard_count(moving))),
            },
            Self::Retired => {
                let is_earlier_epoch = |group: &&ReportedGroup| group.epoch.is_some_and(|epoch| epoch < view.epoch);
                let earlier_shards = view.groups.iter().filter(is_earlier_epoch).count();
                (earlier_shards > 0).then(|| {
                    format!(
                        "still to be written to the bucket: {} of earlier epochs",
                        format_shard_count(earlier_shards)
                    )
                })
            }
        }
    }

    /// The names of the groups that the change waits for, and that have no leader or do not answer.
    fn silent_groups(&self, view: &ClusterStatus) -> Vec<String> {
        let is_awaited = |group: &ReportedGroup| match self {
            Self::Empty(name) => {
                group.members.is_none() || view.node(name).is_some_and(|node| has_replica_on(group, node.id))
            }
            Self::InPlace => group.members.is_none() || group.is_moving(),
            Self::Retired => group.epoch.is_some_and(|epoch| epoch < view.epoch),
        };
        // A server without `findings` knows only the leaders of its own groups.
        let is_silent = |group: &ReportedGroup| match group.members {
            Some(_) => view.findings.is_some() && group.leader.is_none(),
            None => view.settled.is_some(),
        };
        view.groups.iter().filter(|group| is_awaited(group) && is_silent(group)).map(group_name).collect()
    }
}

/// A move that began before a drain may still bring a replica.
fn has_replica_on(group: &ReportedGroup, node: u64) -> bool {
    group.member_nodes().contains(&node) || group.replicas.iter().any(|replica| replica.node == node)
}

fn format_shard_count(n: usize) -> String {
    if n == 1 { "1 shard".to_owned() } else { format!("{n} shards") }
}

/// Polls until the goal is reached, showing the remaining work. Only silence has a time limit: a move may take hours.
pub(super) async fn wait(
    goal: &ChangeGoal,
    mut poll: impl AsyncFnMut() -> anyhow::Result<ClusterStatus>,
) -> anyhow::Result<()> {
    let mut progress = ProgressLine { is_terminal: std::io::stderr().is_terminal(), message: String::new(), polls: 0 };
    let (mut failures, mut silent_since) = (0, BTreeMap::<String, Instant>::new());
    loop {
        let text = match poll().await {
            Ok(view) => {
                failures = 0;
                let silent = goal.silent_groups(&view);
                silent_since.retain(|group, _| silent.contains(group));
                for group in silent {
                    silent_since.entry(group).or_insert_with(Instant::now);
                }
                match (goal.remaining(&view), silent_since.iter().min_by_key(|(_, since)| **since)) {
                    (Some(remaining), Some((group, since))) if since.elapsed() >= MAX_SILENCE => {
                        progress.end();
                        bail!(
                            "gave up waiting: {remaining}, and no leader of {group} has answered for {} minutes. The \
                             change continues once one does: see `metrolith cluster status`, and stop no further node",
                            MAX_SILENCE.as_secs() / 60
                        );
                    }
                    (Some(remaining), Some((group, _))) => {
                        Some(format!("{remaining}; waiting for a leader of {group}"))
                    }
                    (remaining, _) => remaining,
                }
            }
            // The polled node may be restarting.
            Err(e) if failures < MAX_FAILED_POLLS => {
                failures += 1;
                Some(crate::cli::server::without_passwords(&format!("waiting for a response: {e:#}")))
            }
            Err(e) => {
                progress.end();
                return Err(e.context("gave up waiting; the change continues in the cluster"));
            }
        };
        let Some(text) = text else {
            progress.end();
            return Ok(());
        };
        progress.show(text);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct ProgressLine {
    is_terminal: bool,
    message: String,
    polls: u32,
}

impl ProgressLine {
    fn show(&mut self, text: String) {
        let is_due = self.is_terminal || self.polls.is_multiple_of(POLLS_PER_LOG_LINE);
        self.polls += 1;
        if text == self.message || !is_due {
            return;
        }
        let mut out = std::io::stderr().lock();
        // Keep waiting even if standard error is closed.
        let _ = if self.is_terminal { write!(out, "\r\x1b[K{text}") } else { writeln!(out, "{text}") };
        let _ = out.flush();
        self.message = text;
    }

    fn end(&self) {
        if self.is_terminal && !self.message.is_empty() {
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn view(settled: Value, members: &[u64], nodes: &[u64]) -> ClusterStatus {
        let replicas_on = |nodes: &[u64]| nodes.iter().map(|node| json!({"node": node})).collect::<Vec<_>>();
        let node = |id: &u64| json!({"id": id, "name": format!("n{id}"), "status": "active"});
        let data = json!({
            "epoch": 2, "settled": settled, "nodes": nodes.iter().map(node).collect::<Vec<_>>(),
            "groups": [
                {"shard": null, "replicas": replicas_on(&[1]), "learners": replicas_on(&nodes[1..])},
                {"shard": 0, "epoch": 1, "replicas": replicas_on(&[1]), "members": replicas_on(members)},
            ],
        });
        serde_json::from_value(data).unwrap()
    }

    #[test]
    fn drain_waits_until_the_node_has_left_every_shard() {
        let goal = ChangeGoal::Empty("n2".to_owned());
        let remaining = |members: &[u64], nodes: &[u64]| goal.remaining(&view(Value::Null, members, nodes));
        assert_eq!(
            remaining(&[1, 2], &[1, 2]).as_deref(),
            Some("n2 still has replicas of 1 shard, which move to other nodes")
        );
        assert_eq!(remaining(&[1], &[1, 2]), None, "a learner of meta does not count");
        let message = remaining(&[2], &[2]).unwrap();
        assert!(message.ends_with("which stay until another node accepts replicas"), "{message}");
        assert_eq!(remaining(&[2], &[1]), None, "it was removed");
        let arriving = ChangeGoal::Empty("n1".to_owned()).remaining(&view(Value::Null, &[2], &[1, 2]));
        assert!(arriving.is_some(), "the placement still names it");
    }

    #[test]
    fn drain_waits_for_the_votes_of_meta_and_for_groups_that_do_not_answer() {
        let remaining = |placed: u64, voter: Option<u64>| {
            let mut view = view(json!(false), &[1], &[1, 2]);
            let group = json!({"replicas": [{"node": placed}], "members": voter.map(|node| [json!({"node": node})])});
            view.groups[0] = serde_json::from_value(group).unwrap();
            ChangeGoal::Empty("n2".to_owned()).remaining(&view)
        };
        let moving = Some("n2 still has replicas of the cluster's own state, which move to other nodes");
        assert_eq!(remaining(2, Some(2)).as_deref(), moving);
        assert_eq!(remaining(1, Some(2)).as_deref(), moving);
        assert_eq!(remaining(1, None).as_deref(), Some("some groups do not answer, and may have replicas on n2"));
        assert_eq!(remaining(1, Some(1)), None, "moves between other nodes do not count");
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_gives_up_on_a_silent_group_but_not_on_a_slow_move_or_an_election() {
        for (silent_seconds, has_members, gives_up) in [(299, false, false), (400, false, true), (400, true, true)] {
            let start = Instant::now();
            let poll = async || {
                let seconds = start.elapsed().as_secs();
                let mut view = view(json!(false), if seconds < 1000 { &[1, 2] } else { &[1] }, &[1, 2]);
                view.findings = Some(Vec::new());
                view.groups.remove(0);
                if seconds % 400 >= silent_seconds {
                    view.groups[0].leader = Some(1);
                } else if !has_members {
                    view.groups[0].members = None;
                }
                anyhow::Ok(view)
            };
            let error = wait(&ChangeGoal::Empty("n2".to_owned()), poll).await.err().map(|e| e.to_string());
            assert_eq!(error.map(|text| text.contains("no leader of shard 0, epoch 1")), gives_up.then_some(true));
        }
    }

    #[test]
    fn waits_for_running_and_planned_replica_moves() {
        let remaining = |settled, members: &[u64]| ChangeGoal::InPlace.remaining(&view(settled, members, &[1, 2]));
        assert_eq!(remaining(json!(true), &[1]), None);
        assert_eq!(remaining(Value::Null, &[1]), None, "an earlier release does not report planned moves");
        assert_eq!(remaining(json!(false), &[1]).as_deref(), Some("more replicas are about to move"));
        assert_eq!(remaining(json!(false), &[2]).as_deref(), Some("replicas of 1 shard are moving"));
        let message = ChangeGoal::Retired.remaining(&view(Value::Null, &[1], &[1]));
        assert_eq!(message.as_deref(), Some("still to be written to the bucket: 1 shard of earlier epochs"));
    }
}
