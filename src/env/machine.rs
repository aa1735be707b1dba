//! A simulated machine, on which a whole node or command runs unchanged.
//!
//! A simulation of components passes them a clock, a disk and a network. A whole program makes its own, so the few
//! functions that reach the operating system first ask whether their thread belongs to a [`Machine`].
//!
//! *Invariants:* without the feature `testkit` there is no machine, and asking costs nothing.
//!
//! *Not here:* the implementation (`tests/simulate/life/`). Files, which stay real.

#![cfg_attr(not(any(test, feature = "testkit")), allow(unreachable_pub, reason = "testkit exports the trait"))]

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use object_store::ObjectStore;
use tokio::io::DuplexStream;

use crate::Clock;

/// What a process gets from the operating system and from the network.
pub trait Machine: Clock {
    /// Blocks this thread until `future` completes.
    fn wait(&self, future: Pin<&mut dyn Future<Output = ()>>);
    /// Accepts connections until the stream is dropped.
    fn listen(&self, address: SocketAddr) -> BoxStream<'static, DuplexStream>;
    /// Connects to `host:port`.
    fn connect(&self, address: &str) -> io::Result<DuplexStream>;
    /// Answers HTTP requests until the future is dropped.
    fn serve(&self, address: SocketAddr, routes: axum::Router) -> BoxFuture<'static, ()>;
    /// Sends a command's request to a machine that serves it.
    fn send(&self, request: reqwest::Request) -> BoxFuture<'static, io::Result<reqwest::Response>>;
    /// The object store at a URL.
    fn bucket(&self, url: &str) -> Arc<dyn ObjectStore>;
    /// Writes to standard output.
    fn print(&self, text: &str);
    /// Waits for SIGTERM.
    fn terminated(&self) -> BoxFuture<'static, ()>;
}

thread_local! {
    static CURRENT: Cell<Option<&'static dyn Machine>> = const { Cell::new(None) };
}

/// The machine of this thread, if it is simulated.
#[inline]
pub fn current() -> Option<&'static dyn Machine> {
    if cfg!(any(test, feature = "testkit")) { CURRENT.get() } else { None }
}

/// Moves this thread to a machine, or with `None` back to the real one.
#[cfg(any(test, feature = "testkit"))]
pub fn enter(machine: Option<&'static dyn Machine>) {
    CURRENT.set(machine);
}
