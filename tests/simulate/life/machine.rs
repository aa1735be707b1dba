//! What simulated processes share: the clock, the network and the buckets.
//!
//! *Invariants:* no address leads to a real socket. An address without a listener refuses connections.
//!
//! *Not here:* when a process runs (`scheduler`), lost messages and lost power (`metrolith::testkit::sim`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response, header};
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use metrolith::env::{Clock, SeededRng};
use metrolith::testkit::programs::Machine;
use object_store::ObjectStore;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::{Notify, oneshot};
use tower::ServiceExt;

use crate::bucket::Bucket;

pub(crate) const SECOND: i64 = 1000;
pub(crate) const MINUTE: i64 = 60 * SECOND;
pub(crate) const HOUR: i64 = 60 * MINUTE;
pub(crate) const DAY: i64 = 24 * HOUR;
/// The head window of this time stays open for over an hour.
pub(crate) const START_MS: i64 = 20_000 * DAY + 12 * HOUR + 40 * MINUTE;
const SOCKET_BYTES: usize = 1 << 20;

pub(crate) type Reply = oneshot::Receiver<Response<Bytes>>;
type Listener = (UnboundedSender<DuplexStream>, Weak<Mutex<UnboundedReceiver<DuplexStream>>>);
type Call = (Request<Bytes>, oneshot::Sender<Response<Bytes>>);

pub(crate) struct World {
    pub(crate) rng: SeededRng,
    pub(crate) next_round: Notify,
    /// The name of the process whose turn it is.
    pub(crate) running: Mutex<&'static str>,
    now_ms: AtomicI64,
    listeners: Mutex<BTreeMap<String, Listener>>,
    servers: Mutex<BTreeMap<String, UnboundedSender<Call>>>,
    buckets: Mutex<BTreeMap<String, Bucket>>,
}

impl World {
    pub(crate) fn new(seed: u64) -> &'static Self {
        let (next_round, running, listeners, servers, buckets) = Default::default();
        let (rng, now_ms) = (SeededRng::new(seed), START_MS.into());
        Box::leak(Box::new(Self { rng, next_round, running, now_ms, listeners, servers, buckets }))
    }

    pub(crate) fn now(&self) -> i64 {
        self.now_ms.load(SeqCst)
    }

    /// Moves the clocks, but not the timers of running processes.
    pub(crate) fn pass(&self, ms: i64) {
        self.now_ms.fetch_add(ms, SeqCst);
    }

    pub(crate) fn bucket(&'static self, url: &str) -> Bucket {
        self.buckets.lock().entry(url.to_owned()).or_insert_with(|| Bucket::new(self)).clone()
    }

    /// Connections wait in a backlog as long as any stream of the address exists.
    pub(crate) fn listen(&self, address: &str) -> BoxStream<'static, DuplexStream> {
        let mut listeners = self.listeners.lock();
        let backlog = listeners.get(address).and_then(|(_, backlog)| backlog.upgrade()).unwrap_or_else(|| {
            let (sender, connections) = unbounded();
            let backlog = Arc::new(Mutex::new(connections));
            listeners.insert(address.to_owned(), (sender, Arc::downgrade(&backlog)));
            backlog
        });
        futures::stream::poll_fn(move |context| backlog.lock().poll_next_unpin(context)).boxed()
    }

    /// Sends a request, as the operator unless it names another caller. Dropping the reply cancels it.
    pub(crate) fn request(&self, address: &str, mut request: Request<Bytes>) -> Reply {
        let ((sender, reply), length) = (oneshot::channel(), request.body().len());
        let headers = request.headers_mut();
        headers.insert(header::HOST, address.parse().unwrap());
        headers.insert(header::CONTENT_LENGTH, length.into());
        headers.entry(header::AUTHORIZATION).or_insert("Bearer operator".parse().unwrap());
        if let Some(server) = self.servers.lock().get(address) {
            // If the server is gone, the reply fails.
            drop(server.unbounded_send((request, sender)));
        }
        reply
    }
}

/// The machine of one process.
pub(crate) struct Host {
    pub(crate) world: &'static World,
    pub(crate) name: String,
    pub(crate) output: Mutex<String>,
    pub(crate) exit: Mutex<Option<Result<(), String>>>,
    /// Every address to which it has tried to connect.
    pub(crate) dialled: Mutex<BTreeSet<String>>,
    pub(crate) sigterm: Arc<Notify>,
    started_ms: i64,
}

impl Host {
    pub(crate) fn new(world: &'static World, name: &str) -> &'static Self {
        let (output, exit, dialled, sigterm) = Default::default();
        Box::leak(Box::new(Self { world, name: name.into(), output, exit, dialled, sigterm, started_ms: world.now() }))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.exit.lock().is_none()
    }

    pub(crate) fn exit_with(&self, exit: Result<(), String>) {
        self.exit.lock().get_or_insert(exit);
    }
}

impl Clock for Host {
    fn now_ms(&self) -> i64 {
        self.world.now()
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.world.now().abs_diff(self.started_ms))
    }

    /// Work takes no time.
    fn thread_cpu(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

impl Machine for Host {
    fn wait(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        crate::scheduler::wait(self, future);
    }

    fn listen(&self, address: SocketAddr) -> BoxStream<'static, DuplexStream> {
        self.world.listen(&address.to_string())
    }

    fn connect(&self, address: &str) -> io::Result<DuplexStream> {
        self.dialled.lock().insert(address.to_owned());
        let (near, far) = tokio::io::duplex(SOCKET_BYTES);
        let accepted = self.world.listeners.lock().get(address).and_then(|(sender, _)| sender.unbounded_send(far).ok());
        accepted.map(|()| near).ok_or(ErrorKind::ConnectionRefused.into())
    }

    fn serve(&self, address: SocketAddr, routes: Router) -> BoxFuture<'static, ()> {
        let (sender, mut calls) = unbounded();
        self.world.servers.lock().insert(address.to_string(), sender);
        Box::pin(async move {
            while let Some(call) = calls.next().await {
                tokio::spawn(answer(routes.clone(), call));
            }
        })
    }

    fn send(&self, request: reqwest::Request) -> BoxFuture<'static, io::Result<reqwest::Response>> {
        let (url, body) = (request.url(), request.body().map_or(&[][..], |body| body.as_bytes().unwrap()));
        let message = Request::builder().method(request.method()).uri(&url[url::Position::BeforePath..]);
        let mut message = message.body(Bytes::copy_from_slice(body)).unwrap();
        message.headers_mut().clone_from(request.headers());
        let reply = self.world.request(url.authority(), message);
        reply.map(|reply| reply.map(Into::into).map_err(|_| ErrorKind::ConnectionReset.into())).boxed()
    }

    fn bucket(&self, url: &str) -> Arc<dyn ObjectStore> {
        Arc::new(self.world.bucket(url))
    }

    fn print(&self, text: &str) {
        self.output.lock().push_str(text);
    }

    fn terminated(&self) -> BoxFuture<'static, ()> {
        Arc::clone(&self.sigterm).notified_owned().boxed()
    }
}

/// A body that fails ends like a broken connection: without a reply.
async fn answer(routes: Router, (request, mut client): Call) {
    let response = async {
        let (head, body) = routes.oneshot(request.map(Body::from)).await.unwrap().into_parts();
        to_bytes(body, usize::MAX).await.map(|body| Response::from_parts(head, body))
    };
    tokio::select! {
        biased;
        () = client.closed() => {}
        response = response => drop(response.map(|response| client.send(response).is_ok())),
    }
}
