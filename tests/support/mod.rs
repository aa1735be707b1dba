//! Support for end-to-end tests: real programs on free loopback ports, each in its own directory.
//!
//! *Invariants:* every program started here is killed by its process id, even if the test fails. A missing tool fails
//! the test when `CI=true`; otherwise the test prints one line and passes.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "test code, of which each binary uses its own part"
)]

pub(crate) mod cluster;
pub(crate) mod http;
pub(crate) mod memory;
pub(crate) mod node;
pub(crate) mod program;
pub(crate) mod prometheus;
pub(crate) mod python;
pub(crate) mod s3;
pub(crate) mod writer;

use std::future::Future;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use metrolith::env::{Clock, SystemClock};
pub(crate) use metrolith::testkit::tool;

/// Root of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Reports that a test is skipped because `name` is missing; panics on CI.
pub(crate) fn missing(name: &str) {
    metrolith::testkit::skip(&format!("{name} is missing: run `make tools`"));
}

/// Like `tool`, for a build of Debian's Alertmanager, which does not start without its installed templates.
pub(crate) fn alertmanager_tool(name: &str) -> Option<std::path::PathBuf> {
    let program = tool(name)?;
    if !Path::new("/usr/share/prometheus/alertmanager/default.tmpl").exists() {
        missing("the package prometheus-alertmanager, whose templates are in /usr/share,");
        return None;
    }
    Some(program)
}

/// Ports for the programs that tests start. The range lies below the ephemeral ports, so that no outgoing connection
/// can take a port before the program binds it.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// Returns a free port that no other test in this process gets. Each process starts at a different offset.
pub(crate) fn free_port() -> u16 {
    static PORTS_TRIED: AtomicU16 = AtomicU16::new(0);
    let first = (std::process::id() * 101 % PORTS.len() as u32) as u16;
    let is_free = |port: &u16| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let mut ports = std::iter::repeat_with(|| {
        let next = u32::from(first) + u32::from(PORTS_TRIED.fetch_add(1, Ordering::Relaxed));
        PORTS.start + (next % PORTS.len() as u32) as u16
    });
    ports.by_ref().take(PORTS.len()).find(is_free).expect("no free port")
}

/// The wall time in milliseconds.
pub(crate) fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

thread_local! {
    /// What this test waited for in vain. It is repeated after the logs, because CI shows only the end of the output.
    static AWAITED: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) };
}

/// Polls until `poll` returns a value. Panics with `description` after `timeout`.
pub(crate) async fn until<T, F: Future<Output = Option<T>>>(
    description: &str,
    timeout: Duration,
    mut poll: impl FnMut() -> F,
) -> T {
    let clock = SystemClock::new();
    loop {
        if let Some(value) = poll().await {
            return value;
        }
        if clock.monotonic() >= timeout {
            AWAITED.set(description.to_owned());
            panic!("waited {timeout:?} for {description}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
