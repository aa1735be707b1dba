//! Records the names and digests of each node's scrape jobs. Their settings, secrets included, stay in its file.
//!
//! *Invariants:* a node without jobs has no record, unless it is leaving. A record outlives an eviction.
//!
//! *Not here:* when the command is proposed (`scrape::driver`), its effect on ownership (`scrape::members`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::state::State;
use crate::messages::{AnnounceJobs, ScrapeJobs};
use metrolith_model::NodeId;
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_model::cold::CollectTree;

message_command!(24 AnnounceJobs -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let AnnounceJobs { node, jobs, departed } = read_message(r)?;
    state.scrape_jobs.retain(|known, _| known.0 != node && !departed.contains(&known.0));
    if let Some(jobs) = jobs.filter(|jobs| *jobs != ScrapeJobs::default()) {
        state.scrape_jobs.insert(NodeId(node), Arc::new(jobs));
    }
    Ok(reply(Ok(())))
}

pub(crate) fn collect(state: &State) -> BTreeMap<u64, ScrapeJobs> {
    state.scrape_jobs.iter().map(|(node, jobs)| (node.0, ScrapeJobs::clone(jobs))).collect_tree()
}

pub(crate) fn restore(state: &mut State, section: &BTreeMap<u64, ScrapeJobs>) {
    state.scrape_jobs = section.iter().map(|(node, jobs)| (NodeId(*node), Arc::new(jobs.clone()))).collect_tree();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::{dispatch, snapshot};
    use metrolith_catalog::meta::protocol;

    #[test]
    fn a_snapshot_holds_the_jobs_of_the_nodes_that_still_have_some() {
        let mut state = State { level: protocol::OLDEST, ..State::default() };
        let jobs = ScrapeJobs { digests: [("t/a".to_owned(), 7)].into(), ..ScrapeJobs::default() };
        let none = ScrapeJobs::default();
        for (node, jobs, departed) in [(1, &jobs, vec![]), (2, &jobs, vec![]), (3, &jobs, vec![]), (1, &none, vec![2])]
        {
            let command = AnnounceJobs { node, jobs: Some(jobs.clone()), departed };
            dispatch::apply(&mut state, 1, &Command::encode(&command)).unwrap();
        }
        let bytes: Vec<u8> = snapshot::encode(&state).flatten().collect();
        assert_eq!(collect(&snapshot::decode(&bytes).unwrap()), BTreeMap::from([(3, jobs)]));
    }
}
