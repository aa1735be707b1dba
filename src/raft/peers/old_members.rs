//! Keeps members away that may still run a release which this one cannot work with.
//!
//! *Invariants:* an *old* member exchanges requests with this node only if it runs this release. Its requests must name
//! the release. Requests to it name the release beside its id, which any other release takes for another node's. So an
//! old program gets no entry and no snapshot, and its disk stays as it is.
//!
//! *Not here:* which members are old, and opening their cluster (`node::old_cluster`).

use std::collections::BTreeSet;
use std::time::Duration;

use tonic::Status;
use tonic::metadata::MetadataMap;

use super::{FROM, IdentityInterceptor, PeerRegistry, Peers, connect, text_of};
use metrolith_formats::proto::v1::PingRequest;
use metrolith_model::NodeId;

/// Metadata that names the sender's release.
pub(super) const RELEASE: &str = "metrolith-release";
pub(super) const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The name of a recipient that only this release accepts.
pub(super) fn with_release(node: NodeId) -> String {
    format!("{node} of release {THIS_RELEASE}")
}

impl PeerRegistry {
    /// How requests name a recipient.
    pub(super) fn recipient(&self, node: NodeId) -> String {
        if self.old_members.contains(&node) { with_release(node) } else { node.to_string() }
    }
}

impl Peers {
    pub fn set_old_members(&self, nodes: BTreeSet<NodeId>) {
        let mut registry = self.0.write();
        for node in &nodes ^ &registry.old_members {
            registry.disconnect(node);
        }
        registry.old_members = nodes;
    }

    pub(super) fn check_sender(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let sender = text_of(metadata, FROM).and_then(|id| id.parse().ok()).map(NodeId);
        let is_old = sender.is_some_and(|sender| self.0.read().old_members.contains(&sender));
        if is_old && text_of(metadata, RELEASE) != Some(THIS_RELEASE) {
            return Err(Status::failed_precondition("this node runs a much newer release: upgrade the sender"));
        }
        Ok(())
    }

    /// The version of a member of any release, if it answers at `address`. It is empty up to release 0.3.0.
    pub async fn version_of(&self, node: NodeId, address: &str) -> Option<String> {
        let interceptor = IdentityInterceptor::of(self.me().as_ref(), Some(node.to_string()));
        let mut client = connect(address, interceptor, &self.tls()).ok()?;
        let limit = self.timing().reply_deadline(node, PING_TIMEOUT);
        let reply = tokio::time::timeout(limit, client.ping(PingRequest {})).await.ok()?.ok()?;
        Some(reply.into_inner().version)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Request;
    use tonic::service::Interceptor;

    use super::super::{Identity, Lane, TO};
    use super::*;

    #[test]
    fn an_old_member_takes_part_only_with_this_release() {
        let [a, b] = [1, 2].map(|node| {
            let peers = Peers::default();
            peers.identify(Identity { cluster: "c".into(), node: NodeId(node) });
            peers
        });
        let request = |from: &Peers, to| {
            let mut interceptor = from.0.read().interceptor(NodeId(to), Lane::Bulk);
            interceptor.call(Request::new(())).unwrap().metadata().clone()
        };
        // Released versions compare the recipient with their id, and name no release.
        let mut released = request(&b, 1);
        released.remove(RELEASE);
        for is_old in [false, true, false] {
            a.set_old_members(is_old.then_some(NodeId(2)).into_iter().collect());
            assert_eq!(text_of(&request(&a, 2), TO) == Some("2"), !is_old);
            assert_eq!(a.check(&released).is_ok(), !is_old);
            assert!(a.check(&request(&b, 1)).is_ok() && b.check(&request(&a, 2)).is_ok());
        }
    }
}
