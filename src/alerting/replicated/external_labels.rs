//! Chooses the external labels under which the cluster sends by remote write. Nodes may have different ones, such as
//! `${HOSTNAME}`.
//!
//! *Invariants:* a label keeps its value until a node that has this value changes it. Once no node has it any more, it
//! takes the next change, or the value that all nodes share. So nodes can restart, join and leave without any effect.
//!
//! *Not here:* when the command is proposed (`sending::labels`).

use std::collections::BTreeSet;

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::state::State;
use crate::messages::{AnnounceLabels, ExternalLabels, NodeLabels};
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_model::cold::Tree;

message_command!(34 AnnounceLabels -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let AnnounceLabels { node, labels, departed } = read_message(r)?;
    let ExternalLabels { in_force, by_node } = &mut state.external_labels;
    by_node.retain(|known, _| !departed.contains(known));
    let before = by_node.insert(node, NodeLabels { labels: labels.clone() });
    for name in BTreeSet::of(labels.keys().chain(in_force.keys()).cloned()) {
        let (current, new) = (in_force.get(&name), labels.get(&name));
        let holders = |value| by_node.values().filter(|node| node.labels.get(&name) == value).count();
        let changed_from = before.as_ref().map(|before| before.labels.get(&name)).filter(|old| *old != new);
        if changed_from.is_some_and(|old| old == current || holders(current) == 0) || holders(new) == by_node.len() {
            match new {
                Some(value) => in_force.insert(name, value.clone()),
                None => in_force.remove(&name),
            };
        }
    }
    Ok(reply(Ok(())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::{dispatch, snapshot};
    use metrolith_fixtures::golden::golden_list;

    #[test]
    fn only_an_edit_changes_the_labels_of_the_cluster() {
        let (mut state, mut bytes) = (State { level: 13, ..State::default() }, Vec::new());
        for (event, node, labels, departed, expected) in [
            ("the first node", 2, "dc=a host=2", None, "dc=a host=2"),
            ("a join", 1, "dc=a host=1", None, "dc=a host=2"),
            ("a join with another file", 3, "dc=x host=3 more=y", None, "dc=a host=2"),
            ("a restart", 1, "dc=a host=1", None, "dc=a host=2"),
            ("a new host name", 1, "dc=a host=9", None, "dc=a host=2"),
            ("an edit", 1, "dc=b host=9", None, "dc=b host=2"),
            ("a restart with the old file", 2, "dc=a host=2", None, "dc=b host=2"),
            ("a removal", 1, "dc=b host=9", Some(2), "dc=b host=2"),
            ("an edit of the host label", 1, "dc=b host=r9", None, "dc=b host=r9"),
            ("the same edit elsewhere", 3, "dc=b host=r3", None, "dc=b host=r9"),
            ("a renamed label", 3, "host=r3 zone=b", None, "host=r9 zone=b"),
        ] {
            let pairs = |text: &str| {
                text.split(' ').filter_map(|pair| pair.split_once('=')).map(|(k, v)| (k.into(), v.into())).collect()
            };
            let command = AnnounceLabels { node, labels: pairs(labels), departed: Vec::from_iter(departed) };
            bytes = vec![Command::encode(&command).to_vec()];
            dispatch::apply(&mut state, 1, &bytes[0]).unwrap();
            bytes.push(snapshot::encode(&state).flatten().collect());
            state = snapshot::decode(&bytes[1]).unwrap();
            assert_eq!(state.external_labels.in_force, pairs(expected), "{event}");
        }
        golden_list("alerting_external_labels_1.bin", &bytes);
    }
}
