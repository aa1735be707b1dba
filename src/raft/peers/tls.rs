//! Mutual TLS between nodes.
//!
//! *Terms:* the *keys* are the client and server configurations built from the certificate, key and CA files.
//!
//! *Flow:* [`Tls::open`] loads the files; [`Tls::watch`] polls them and swaps in new keys when they change.
//!
//! *Invariants:* every new connection is fully verified with the current files; open connections survive a reload. An
//! invalid or inconsistent set of files is ignored, and the previous set stays in use.
//!
//! *Not here:* validating the files (`keys`), checking a request's recipient (`peers`).

mod keys;
mod validity;

use std::future::ready;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::{Stream, StreamExt};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{client, rustls};
use tonic::transport::server::{Connected, TcpIncoming};
use tonic::transport::{Channel, Endpoint, Uri};

use super::CONNECT_TIMEOUT;
use crate::config::GrpcTls;
use crate::env::Clock;
use crate::tls::advice::describe_error;
pub use keys::TlsError;
use keys::{TlsFiles, TlsKeys, verify_name};
#[doc(hidden)]
pub use validity::Validity;

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent incoming handshakes; further connections wait. The limit is high because a client that
/// sends nothing counts against it until [`HANDSHAKE_TIMEOUT`], and must not lock out other nodes.
const MAX_HANDSHAKES: usize = 4096;

/// This node's TLS credentials and verification settings; clones share them.
#[derive(Clone)]
pub struct Tls(Arc<TlsState>);

struct TlsState {
    settings: GrpcTls,
    /// The name for which every node's certificate must be valid.
    name: Option<ServerName<'static>>,
    clock: Arc<dyn Clock>,
    keys: ArcSwap<TlsKeys>,
    failures: Mutex<HandshakeFailures>,
    expiry: Gauge,
}

/// The handshakes that failed since the last warning.
#[derive(Default)]
struct HandshakeFailures {
    count: u64,
    last: String,
}

impl Tls {
    /// Loads the files; `None` if TLS is not configured.
    pub async fn open(
        settings: &GrpcTls,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Result<Option<Self>, TlsError> {
        if *settings == GrpcTls::default() {
            return Ok(None);
        }
        let name = match settings.server_name.as_str() {
            "" => None,
            name => Some(ServerName::try_from(name.to_owned()).map_err(|e| TlsError {
                setting: "server_name",
                value: name.to_owned(),
                reason: e.to_string(),
            })?),
        };
        let keys = TlsKeys::new(TlsFiles::read(settings).await?, name.as_ref(), &clock)?;
        let expiry = Gauge::default();
        expiry.set(keys.expires());
        let help = "Expiry time of the certificate that this node presents to other nodes";
        registry.register("grpc_certificate_expiry_timestamp_seconds", help, expiry.clone());
        let (settings, keys, failures) = (settings.clone(), ArcSwap::from_pointee(keys), Mutex::default());
        Ok(Some(Self(Arc::new(TlsState { settings, name, clock, keys, failures, expiry }))))
    }

    /// Periodically reloads the files and logs failures. Never returns.
    #[metrolith_macros::boxed]
    pub async fn watch(self) {
        let mut previous_failure = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let failure = self.reload().await.err();
            if let Some(e) = failure.as_ref().filter(|_| failure != previous_failure) {
                tracing::warn!(error = %e, "new certificates cannot be used, keeping the previous ones");
            }
            previous_failure = failure;
            let HandshakeFailures { count, last } = std::mem::take(&mut *self.0.failures.lock());
            if count > 0 {
                tracing::warn!(count, last, "TLS handshakes with other nodes failed");
            }
        }
    }

    /// Rereads the files. If they have changed and are valid, new connections use them.
    pub async fn reload(&self) -> Result<(), TlsError> {
        let this = &*self.0;
        let files = TlsFiles::read(&this.settings).await?;
        if files == this.keys.load().files {
            return Ok(());
        }
        let keys = TlsKeys::new(files, this.name.as_ref(), &this.clock)?;
        tracing::info!(expires = keys.expires(), "new connections between nodes use the new certificates");
        this.expiry.set(keys.expires());
        this.keys.store(Arc::new(keys));
        Ok(())
    }

    pub(super) fn validity(&self) -> Option<Validity> {
        self.0.keys.load().validity
    }

    /// Creates a channel that connects lazily over TLS.
    pub fn channel(&self, endpoint: Endpoint) -> Channel {
        let tls = self.clone();
        let dial = tower::service_fn(move |to: Uri| {
            let tls = tls.clone();
            async move { tls.dial(&to).await.map(TokioIo::new) }
        });
        endpoint.connect_timeout(CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT).connect_with_connector_lazy(dial)
    }

    async fn dial(&self, to: &Uri) -> io::Result<client::TlsStream<TcpStream>> {
        let (address, host) = (to.authority().map_or("", |a| a.as_str()), to.host().unwrap_or_default());
        let name = match &self.0.name {
            Some(name) => name.clone(),
            // IPv6 addresses are enclosed in brackets.
            None => ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?,
        };
        let tcp = timeout(CONNECT_TIMEOUT, crate::env::names::connect(address)).await??;
        tcp.set_nodelay(true)?;
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.0.keys.load_full().client.connect(name, tcp)).await;
        handshake.map_err(io::Error::from).flatten().map_err(|e| self.record_failure(&format!("to {address}"), &e))
    }

    /// Performs the handshake on each incoming connection and yields the authenticated ones.
    pub fn incoming(self, incoming: TcpIncoming) -> impl Stream<Item = io::Result<PeerConnection>> {
        let handshake = incoming.map(move |connection| {
            let tls = self.clone();
            async move {
                match connection {
                    Ok(tcp) => tls.accept(tcp).await.map(Ok),
                    Err(e) => Some(Err(e)),
                }
            }
        });
        handshake.buffer_unordered(MAX_HANDSHAKES).filter_map(ready)
    }

    async fn accept(&self, tcp: TcpStream) -> Option<PeerConnection> {
        let from = tcp.peer_addr().map_or_else(|e| e.to_string(), |address| address.ip().to_string());
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.0.keys.load_full().server.accept(tcp)).await;
        let handshake = handshake.map_err(io::Error::from).flatten().and_then(|stream| {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            if let Some(name) = &self.0.name {
                let certificate =
                    certificate.ok_or(rustls::Error::NoCertificatesPresented).map_err(io::Error::other)?;
                verify_name(certificate, name).map_err(io::Error::other)?;
            }
            Ok(PeerConnection(Box::new(stream)))
        });
        handshake.map_err(|e| self.record_failure(&format!("from {from}"), &e)).ok()
    }

    /// Records a failed handshake and returns an error with a readable reason.
    fn record_failure(&self, peer: &str, e: &io::Error) -> io::Error {
        let tls = e.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>());
        let reason = tls.map_or_else(|| e.to_string(), describe_error);
        let mut failures = self.0.failures.lock();
        failures.count += 1;
        failures.last = format!("{peer}: {reason}");
        io::Error::other(reason)
    }
}

/// A connection from another node, with or without TLS.
pub struct PeerConnection(Box<dyn Socket>);

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl PeerConnection {
    pub fn plain(tcp: TcpStream) -> Self {
        Self(Box::new(tcp))
    }

    #[doc(hidden)]
    pub fn simulated(stream: tokio::io::DuplexStream) -> Self {
        Self(Box::new(stream))
    }
}

impl Connected for PeerConnection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for PeerConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl AsyncWrite for PeerConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, from)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, from)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[doc(hidden)]
pub use crate::peers::compat::in_tls::*;
