//! Delays and reorders the packets of one node.
//!
//! *Invariants:* no packet is lost. During the fault, the node's port moves to a separate bridge. This process forwards
//! frames between a TAP device on each bridge, delaying each frame independently.
//!
//! *Not here:* the bridge and its namespaces (`hosts`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use rand::Rng;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tun_rs::{AsyncDevice, DeviceBuilder, Layer};

use crate::hosts::{port, run};

/// Delay of a frame in each direction, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 40..120;
/// The separate bridge for the delayed node.
const DELAY_BRIDGE: &str = "br1";
const TAP_DEVICES: [&str; 2] = ["d0", "d1"];
/// Maximum size of a frame.
const MAX_FRAME_BYTES: usize = 65_536;

/// A delay that lasts until [`Delay::end`].
pub struct Delay {
    slot: usize,
    frames: Arc<AtomicU64>,
    forwarders: [JoinHandle<()>; 2],
}

impl Delay {
    /// Starts delaying a node's traffic in both directions.
    pub async fn begin(slot: usize) -> Result<Self> {
        let [main_tap, delay_tap] = [device(TAP_DEVICES[0])?, device(TAP_DEVICES[1])?].map(Arc::new);
        ip(&format!("link add {DELAY_BRIDGE} type bridge")).await?;
        ip(&format!("link set {} master br0 up", TAP_DEVICES[0])).await?;
        ip(&format!("link set {} master {DELAY_BRIDGE} up", TAP_DEVICES[1])).await?;
        ip(&format!("link set {DELAY_BRIDGE} up")).await?;
        ip(&format!("link set {} master {DELAY_BRIDGE}", port(slot))).await?;
        let frames = Arc::new(AtomicU64::new(0));
        let forwarder = |from: &Arc<AsyncDevice>, to: &Arc<AsyncDevice>| {
            tokio::spawn(forward_delayed(Arc::clone(from), Arc::clone(to), Arc::clone(&frames)))
        };
        let forwarders = [forwarder(&main_tap, &delay_tap), forwarder(&delay_tap, &main_tap)];
        Ok(Self { slot, frames, forwarders })
    }

    /// Ends the delay and returns the number of delayed frames.
    pub async fn end(self) -> Result<u64> {
        // Let in-flight frames arrive.
        tokio::time::sleep(Duration::from_millis(DELAY_MS.end)).await;
        ip(&format!("link set {} master br0", port(self.slot))).await?;
        ip(&format!("link delete {DELAY_BRIDGE}")).await?;
        for forwarder in self.forwarders {
            forwarder.abort();
            // Wait for the aborted task to drop the devices.
            let _ = forwarder.await;
        }
        Ok(self.frames.load(Ordering::Relaxed))
    }
}

async fn forward_delayed(from: Arc<AsyncDevice>, to: Arc<AsyncDevice>, frames: Arc<AtomicU64>) {
    let mut frame = vec![0; MAX_FRAME_BYTES];
    // An error means that the device was removed.
    while let Ok(length) = from.recv(&mut frame).await {
        frames.fetch_add(1, Ordering::Relaxed);
        let (frame, to) = (frame[..length].to_vec(), Arc::clone(&to));
        let delay = Duration::from_millis(rand::rng().random_range(DELAY_MS));
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let _ = to.send(&frame).await;
        });
    }
}

fn device(name: &str) -> Result<AsyncDevice> {
    let result = DeviceBuilder::new().name(name).layer(Layer::L2).build_async();
    result.with_context(|| format!("creating the TAP device {name}"))
}

async fn ip(args: &str) -> Result<()> {
    run(Command::new("ip").args(args.split(' ')), None).await.map(drop)
}
