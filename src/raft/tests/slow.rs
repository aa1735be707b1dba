//! Three replicas behind slow links or on slow disks, in simulated time. Nothing is probed, as while nodes start.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::reads::TestNetwork;
use super::*;
use metrolith_env::disk::DiskFile;

pub(super) struct SlowDisk(pub SimDisk, pub Duration);

impl Disk for SlowDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.0.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn device_time(&self) -> Option<Duration> {
        Some(self.1)
    }
}

async fn start(network: &Arc<TestNetwork>, node: u64, fsync: Duration) -> Group {
    let options = HostOptions { segment_bytes: 64 << 10, ..HostOptions::new("/node", NodeId(node)) };
    let (disk, rng) = (Arc::new(SlowDisk(SimDisk::new(node), fsync)), Arc::new(SeededRng::new(node)));
    let router = Arc::new(Router::over(network.peers()));
    let host = Host::open_with_router(options, disk, clock(), rng, metrics(), router).await.unwrap();
    network.hosts.lock().insert(NodeId(node), host.clone());
    let members = (1..=3).map(|n| (ReplicaId(n), Peer { node: NodeId(n) })).collect();
    let bootstrap = Bootstrap::Members { replica: ReplicaId(node), members };
    host.start_group(GROUP, Box::new(Journal::default()), bootstrap).await.unwrap()
}

/// Waits until a replica commits an entry.
async fn leader(replicas: &[Group]) -> &Group {
    loop {
        for replica in replicas {
            if replica.propose(payload(0)).await.is_ok() {
                return replica;
            }
        }
        sleep(Duration::from_millis(250)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_group_elects_keeps_and_replaces_its_leader() {
    for (round_trip_ms, fsync_ms) in [(400, 1), (1, 1000), (400, 1000)] {
        let network = Arc::new(TestNetwork::default());
        *network.round_trip.lock() = Duration::from_millis(round_trip_ms);
        let replicas = join_all((1..=3).map(|node| start(&network, node, Duration::from_millis(fsync_ms)))).await;
        sleep(Duration::from_secs(10)).await;
        let first = timeout(Duration::from_secs(30), leader(&replicas)).await.unwrap();
        let vote = first.inner.log.state.lock().vote;
        for n in 1..8 {
            let (written, read) = tokio::join!(first.propose(payload(n)), first.leader_read_index());
            assert!(written.unwrap().index >= read.unwrap());
        }
        let read_meanwhile = async {
            sleep(Duration::from_millis(50)).await;
            // One heartbeat may be under way already.
            timeout(Duration::from_millis(2 * round_trip_ms + 300), first.leader_read_index()).await
        };
        let (written, read) = tokio::join!(first.propose(payload(8)), read_meanwhile);
        assert!(written.unwrap().index >= read.expect("a read waits for no fsync").unwrap());
        assert!(replicas.iter().all(|replica| replica.inner.log.state.lock().vote == vote));
        first.shutdown().await;
        let second = timeout(Duration::from_secs(30), leader(&replicas)).await.unwrap();
        assert!(second.applied_index() > first.applied_index());
        for other in replicas.iter().filter(|other| other.replica() != second.replica()) {
            assert_eq!(second.keeps_up(other.replica()).await, other.replica() != first.replica());
        }
        let hosts = std::mem::take(&mut *network.hosts.lock());
        join_all(hosts.values().map(Host::shutdown)).await;
    }
}
