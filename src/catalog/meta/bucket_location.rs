//! Keeps the bucket of a cluster with several nodes out of their data directories, so that it is lost with none.
//!
//! *Invariants:*
//! - The directory moves before meta records its new URL. A node that finds the link completes the move.
//! - It moves only if all nodes run on one machine. Other machines would not see the new directory.
//!
//! *Not here:* moving the directory (`store::relocation`), following it (`node::bucket_location`).

use std::net::IpAddr;

use super::editor::to_error;
use super::{Client, Command, MetaReply, State};
use crate::store::relocation;
use metrolith_config::bucket_beside;
use metrolith_env::work::run_blocking;
use metrolith_model::error::{Error, Kind};

/// Moves the bucket out of a data directory of this machine, if it is in one. `joining` is the address of a node that
/// is about to join. Fails with `Invalid` if only an operator can move the bucket.
#[metrolith_macros::boxed]
pub async fn keep_apart(meta: &Client, joining: Option<&str>) -> Result<(), Error> {
    let state = meta.views.current();
    if !state.bucket.starts_with("file://") {
        return Ok(());
    }
    let addresses = state.nodes.values().filter(|node| !node.is_lost()).map(|node| node.grpc.as_str());
    let (url, is_one_machine) = (state.bucket.clone(), is_one_machine(&Vec::from_iter(addresses.chain(joining))));
    let moved = run_blocking(move || move_out(&url, is_one_machine)).await;
    let moved = moved.map_err(|e| Error::new(Kind::Internal, format!("move the bucket: {e}")))?;
    let Some(url) = moved? else { return Ok(()) };
    match meta.propose(Command::MoveBucket(url.clone())).await? {
        MetaReply::Done => tracing::info!(from = state.bucket, to = url, "moved the bucket out of the data directory"),
        reply => return Err(Error::new(Kind::Internal, format!("BUG: meta rejected the bucket's move: {reply:?}"))),
    }
    meta.barrier().await.map(drop).map_err(to_error)
}

/// Returns the new URL, unless the bucket is in no data directory and has left none.
fn move_out(url: &str, is_one_machine: bool) -> Result<Option<String>, Error> {
    let Some(data_dir) = relocation::data_dir_around(url) else { return Ok(relocation::moved_from(url)) };
    let reason = match is_one_machine.then(|| relocation::move_out(url, &data_dir)) {
        Some(Ok(moved)) => return Ok(Some(moved)),
        Some(Err(e)) => e.to_string(),
        None => "the nodes have the addresses of different machines".to_owned(),
    };
    let text = format!(
        "all history would be lost with the data directory {}, because the bucket {url} lies in it and cannot move \
         out ({reason}). Stop the cluster, move the bucket's files to storage that all nodes share, and start it with \
         the setting bucket at that location (\"Move data\" in docs/backup.md)",
        data_dir.display()
    );
    Err(Error::new(Kind::Invalid, text))
}

fn is_one_machine(addresses: &[&str]) -> bool {
    fn host(address: &str) -> &str {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        if host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) { "localhost" } else { host }
    }
    addresses.windows(2).all(|pair| host(pair[0]) == host(pair[1]))
}

/// The bucket that a joining node means. Its setting may name the place that the cluster's bucket has left.
pub fn as_meant(state: &State, told: String) -> String {
    bucket_beside(&told).filter(|beside| *beside == state.bucket).unwrap_or(told)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_share_a_machine_if_they_have_one_host_or_only_loopback_addresses() {
        assert!(is_one_machine(&["127.0.0.1:1", "127.0.0.2:1", "[::1]:2", "localhost:3"]));
        assert!(is_one_machine(&["a.example:1", "a.example:2"]));
        assert!(!is_one_machine(&["a.example:1", "a.example:2", "b.example:1"]));
        assert!(!is_one_machine(&["127.0.0.1:1", "192.0.2.1:2"]));
    }

    #[test]
    fn other_machines_keep_only_a_bucket_in_a_data_directory_from_being_used() {
        let root = tempfile::tempdir().unwrap();
        for name in ["n1/node.json", "n1/raft", "n1/bucket", "shared"] {
            std::fs::create_dir_all(root.path().join(name)).unwrap();
        }
        let url = |name: &str| format!("file://{}", root.path().join(name).display());
        assert_eq!(move_out(&url("shared"), false).unwrap(), None);
        let refusal = move_out(&url("n1/bucket"), false).unwrap_err();
        assert!(refusal.kind == Kind::Invalid && refusal.message.contains("different machines"), "{refusal}");
        for is_one_machine in [true, false] {
            assert_eq!(move_out(&url("n1/bucket"), is_one_machine).unwrap(), Some(url("n1-bucket")));
        }
    }
}
