//! Reports the progress of a cluster change and waits for it to complete.
//!
//! *Invariants:* a terminal shows one line, updated in place; a log gets at most one line per [`POLLS_PER_LOG_LINE`]
//! polls. The change does not depend on this command and continues if it is interrupted.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use super::view::{Group, View};

const LOOK: Duration = Duration::from_secs(1);
const LOG_EVERY: u32 = 10;
/// Number of consecutive failed polls to tolerate before giving up.
const PATIENCE: u32 = 120;

/// The state in which a change is complete.
#[derive(Debug, Clone)]
pub(super) enum Goal {
    /// A node holds no replicas.
    Empty(String),
    /// All replicas are where they should be.
    Settled,
    /// No shards of earlier epochs remain.
    Retired,
}

impl Goal {
    /// Describes the remaining work; `None` once the goal is reached.
    pub fn missing(&self, view: &View) -> Option<String> {
        match self {
            Self::Empty(name) => {
                let id = view.node(name)?.id;
                let held = view.shard_groups().filter(|group| group.on().contains(&id)).count();
                let nowhere = !view.takers().any(|node| node.id != id);
                let rest = if nowhere { "stay until another node accepts replicas" } else { "move to other nodes" };
                (held > 0).then(|| format!("{name} still has replicas of {}, which {rest}", shards(held)))
            }
            Self::Settled => match view.shard_groups().filter(|group| group.moves()).count() {
                0 if view.settled == Some(false) => Some("more replicas are about to move".to_owned()),
                0 => None,
                moving => Some(format!("replicas of {} are moving", shards(moving))),
            },
            Self::Retired => {
                let is_older = |group: &&Group| group.epoch.is_some_and(|epoch| epoch < view.epoch);
                let older = view.groups.iter().filter(is_older).count();
                (older > 0).then(|| format!("still to be written to the bucket: {} of earlier epochs", shards(older)))
            }
        }
    }
}

fn shards(n: usize) -> String {
    if n == 1 { "1 shard".to_owned() } else { format!("{n} shards") }
}

/// Polls until the goal is reached, showing the remaining work.
pub(super) async fn wait(goal: &Goal, mut look: impl AsyncFnMut() -> anyhow::Result<View>) -> anyhow::Result<()> {
    let mut progress = Progress { is_terminal: std::io::stderr().is_terminal(), said: String::new(), looks: 0 };
    let mut failures = 0;
    loop {
        let text = match look().await {
            Ok(view) => {
                failures = 0;
                goal.missing(&view)
            }
            // The polled node may be restarting.
            Err(e) if failures < PATIENCE => {
                failures += 1;
                Some(format!("waiting for a response: {e:#}"))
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
        tokio::time::sleep(LOOK).await;
    }
}

struct Progress {
    is_terminal: bool,
    said: String,
    looks: u32,
}

impl Progress {
    fn show(&mut self, text: String) {
        let is_due = self.is_terminal || self.looks.is_multiple_of(LOG_EVERY);
        self.looks += 1;
        if text == self.said || !is_due {
            return;
        }
        let mut out = std::io::stderr().lock();
        // Keep waiting even if standard error is closed.
        let _ = if self.is_terminal { write!(out, "\r\x1b[K{text}") } else { writeln!(out, "{text}") };
        let _ = out.flush();
        self.said = text;
    }

    fn end(&self) {
        if self.is_terminal && !self.said.is_empty() {
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn view(settled: Value, members: &[u64], nodes: &[u64]) -> View {
        let on = |nodes: &[u64]| nodes.iter().map(|node| json!({"node": node})).collect::<Vec<_>>();
        let node = |id: &u64| json!({"id": id, "name": format!("n{id}"), "status": "active"});
        let data = json!({
            "epoch": 2, "settled": settled, "nodes": nodes.iter().map(node).collect::<Vec<_>>(),
            "groups": [
                {"shard": null, "replicas": on(nodes)},
                {"shard": 0, "epoch": 1, "replicas": on(&[1]), "members": on(members)},
            ],
        });
        serde_json::from_value(data).unwrap()
    }

    #[test]
    fn a_drained_node_is_waited_for_until_no_shard_has_it_as_a_member() {
        let goal = Goal::Empty("n2".to_owned());
        let missing = |members: &[u64], nodes: &[u64]| goal.missing(&view(Value::Null, members, nodes));
        assert_eq!(
            missing(&[1, 2], &[1, 2]).as_deref(),
            Some("n2 still has replicas of 1 shard, which move to other nodes")
        );
        assert_eq!(missing(&[1], &[1, 2]), None, "its meta replica does not count");
        let said = missing(&[2], &[2]).unwrap();
        assert!(said.ends_with("which stay until another node accepts replicas"), "{said}");
        assert_eq!(missing(&[2], &[1]), None, "it was removed");
    }

    #[test]
    fn replicas_are_waited_for_that_move_or_are_about_to() {
        let missing = |settled, members: &[u64]| Goal::Settled.missing(&view(settled, members, &[1, 2]));
        assert_eq!(missing(json!(true), &[1]), None);
        assert_eq!(missing(Value::Null, &[1]), None, "an earlier release does not report planned moves");
        assert_eq!(missing(json!(false), &[1]).as_deref(), Some("more replicas are about to move"));
        assert_eq!(missing(json!(false), &[2]).as_deref(), Some("replicas of 1 shard are moving"));
        let older = Goal::Retired.missing(&view(Value::Null, &[1], &[1]));
        assert_eq!(older.as_deref(), Some("still to be written to the bucket: 1 shard of earlier epochs"));
    }
}
