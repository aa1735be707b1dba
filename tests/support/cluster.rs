//! A cluster of real nodes.
//!
//! *Invariants:* the first node bootstraps the cluster and the others join it; all share one bucket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::http::Api;
use super::node::{Node, Setup};
use super::until;

/// Allows for debug builds on a busy machine.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster and all its nodes, running or stopped, numbered from 0.
pub(crate) struct Cluster {
    dir: PathBuf,
    flags: Vec<(String, String)>,
    env: Vec<(&'static str, String)>,
    setups: Vec<Setup>,
    nodes: Vec<Option<Node>>,
}

impl Cluster {
    /// Starts `n` nodes and waits for the cluster to converge.
    pub(crate) async fn start(dir: &Path, n: usize, flags: &[(&str, &str)]) -> Self {
        Self::start_with_env(dir, n, flags, Vec::new()).await
    }

    /// Like `start`, with environment variables for every node.
    pub(crate) async fn start_with_env(
        dir: &Path,
        n: usize,
        flags: &[(&str, &str)],
        env: Vec<(&'static str, String)>,
    ) -> Self {
        let flags = flags.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let mut this = Self { dir: dir.to_owned(), flags, env, setups: Vec::new(), nodes: Vec::new() };
        for _ in 0..n {
            this.add().await;
        }
        this.wait_until_converged().await;
        this
    }

    /// Adds a node and returns its number.
    pub(crate) async fn add(&mut self) -> usize {
        let n = self.setups.len();
        let dir = self.dir.join(format!("n{n}"));
        std::fs::create_dir_all(&dir).unwrap();
        let bucket = format!("file://{}", self.dir.join("bucket").display());
        let mut setup = Setup::new(&dir).flag("node-name", &format!("n{n}")).flag("bucket", &bucket);
        for (name, value) in &self.flags {
            setup = setup.flag(name, value);
        }
        for (name, value) in &self.env {
            setup = setup.env(name, value);
        }
        if n > 0 {
            let others: Vec<String> = self.setups.iter().map(Setup::grpc).collect();
            setup = setup.flag("join", &others.join(","));
        }
        self.nodes.push(Some(setup.start().await));
        self.setups.push(setup);
        n
    }

    /// Returns node `n`, which must be running.
    pub(crate) fn node(&mut self, n: usize) -> &mut Node {
        self.nodes[n].as_mut().unwrap()
    }

    /// Returns the numbers of the running nodes.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].is_some()).collect()
    }

    /// Returns a client for every node, running or not.
    pub(crate) fn apis(&self) -> Vec<Api> {
        self.setups.iter().map(Setup::api).collect()
    }

    pub(crate) fn kill9(&mut self, n: usize) {
        self.nodes[n].take().unwrap().program.kill9();
    }

    /// Stops a node gracefully.
    pub(crate) async fn stop(&mut self, n: usize) {
        self.nodes[n].take().unwrap().stop().await;
    }

    /// Restarts a stopped node with its existing data.
    pub(crate) async fn restart(&mut self, n: usize) {
        self.nodes[n] = Some(self.setups[n].start().await);
    }

    /// Restarts stopped nodes concurrently.
    pub(crate) async fn restart_all(&mut self, numbers: &[usize]) {
        let started = futures::future::join_all(numbers.iter().map(|n| self.setups[*n].start())).await;
        for (n, node) in numbers.iter().zip(started) {
            self.nodes[*n] = Some(node);
        }
    }

    /// Assigns new gRPC addresses to all nodes, which must be stopped.
    pub(crate) fn move_all(&mut self) {
        self.setups = std::mem::take(&mut self.setups).into_iter().map(Setup::with_new_grpc_port).collect();
        let addresses: Vec<String> = self.setups.iter().map(Setup::grpc).collect();
        let with_join = |setup: Setup| setup.flag("join", &addresses.join(","));
        self.setups = std::mem::take(&mut self.setups).into_iter().map(with_join).collect();
    }

    /// Sets a flag of a stopped node.
    pub(crate) fn set(&mut self, n: usize, name: &str, value: &str) {
        let setup = self.setups.remove(n).flag(name, value);
        self.setups.insert(n, setup);
    }

    /// Sets an environment variable of a stopped node.
    pub(crate) fn set_env(&mut self, n: usize, name: &str, value: &str) {
        self.setups[n] = self.setups[n].clone().env(name, value);
    }

    /// Gives all nodes one join list, as the chart does, from their next start.
    pub(crate) fn share_join_list(&mut self) {
        let addresses = Vec::from_iter(self.setups.iter().map(Setup::grpc)).join(",");
        (0..self.setups.len()).for_each(|n| self.set(n, "join", &addresses));
    }

    pub(crate) fn setup(&self, n: usize) -> &Setup {
        &self.setups[n]
    }

    /// Stops all nodes gracefully.
    pub(crate) async fn stop_all(mut self) {
        let shutdowns = self.nodes.iter_mut().filter_map(Option::take).map(Node::stop);
        futures::future::join_all(shutdowns).await;
    }

    /// Returns the cluster status from the first running node.
    pub(crate) async fn status(&self) -> Option<Value> {
        let first = self.nodes.iter().flatten().next()?;
        let (status, text) = first.api.get("/api/v1/cluster").await.ok()?;
        (status == 200).then(|| serde_json::from_str::<Value>(&text).unwrap()["data"].take())
    }

    /// Waits until every group's members match its placement, with as many replicas as the running nodes allow.
    pub(crate) async fn wait_until_converged(&self) {
        let reason = std::sync::Mutex::new(String::new());
        let converged = try_until("the cluster to converge", CONVERGE_TIMEOUT, || async {
            let status = self.status().await?;
            match unconverged_group(&status, self.running().len()) {
                None => Some(()),
                Some(group) => {
                    *reason.lock().unwrap() = group;
                    None
                }
            }
        });
        if converged.await.is_none() {
            panic!("the cluster does not converge: {}", reason.lock().unwrap());
        }
    }
}

/// Like `until`, but returns `None` after `timeout` instead of panicking.
async fn try_until<F: Future<Output = Option<()>>>(
    description: &str,
    timeout: Duration,
    poll: impl FnMut() -> F,
) -> Option<()> {
    tokio::time::timeout(timeout, until(description, timeout * 2, poll)).await.ok()
}

/// Returns a group that has not converged, if any.
fn unconverged_group(status: &Value, running: usize) -> Option<String> {
    let min_replicas = status["replication"].as_u64().unwrap().min(running as u64);
    // Round down to an odd number.
    let min_replicas = if min_replicas.is_multiple_of(2) { min_replicas - 1 } else { min_replicas };
    let groups = status["groups"].as_array().unwrap();
    let nodes = |list: &Value| -> Vec<u64> {
        let mut nodes: Vec<u64> = list.as_array().into_iter().flatten().filter_map(|r| r["node"].as_u64()).collect();
        nodes.sort_unstable();
        nodes
    };
    let unconverged = groups.iter().find(|group| {
        let replicas = nodes(&group["replicas"]);
        let has_members = !group["members"].is_null();
        let matches_placement = nodes(&group["members"]) == replicas && !group["leader"].is_null();
        // Skip meta: it has a replica on every node and converges with the other groups.
        group["group"] != "0" && ((replicas.len() as u64) < min_replicas || (has_members && !matches_placement))
    });
    unconverged.map(ToString::to_string)
}
