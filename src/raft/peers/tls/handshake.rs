//! Opens and accepts connections between nodes.
//!
//! *Invariants:* a client tries its certificate, then its secret. It falls back to plain text only while the node allows
//! that, and only if the server speaks no TLS, so a wrong secret never goes unnoticed.
//!
//! *Not here:* the credentials, and when plain text is allowed (`peers::tls`).

use std::future::ready;
use std::io;
use std::time::Duration;

use futures::{Stream, StreamExt};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::rustls::{self, CertificateError};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Uri};

use super::keys::{Configs, verify_name};
use super::{PeerConnection, Tls, secret};
use crate::peers::CONNECT_TIMEOUT;
use metrolith_env::tls::advice::describe_error;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent incoming handshakes; further connections wait. The limit is high because a client that
/// sends nothing counts against it until [`HANDSHAKE_TIMEOUT`], and must not lock out other nodes.
const MAX_HANDSHAKES: usize = 4096;
/// The first byte of a TLS connection. That of HTTP/2 is a `P`.
const HANDSHAKE_RECORD: u8 = 0x16;
const OTHER_SECRET: &str = "the other side lacks this node's secret: give both the same cluster_secret_file";

impl Tls {
    /// Creates a channel that connects lazily.
    pub fn channel(&self, endpoint: Endpoint) -> Channel {
        let tls = self.clone();
        let dial = tower::service_fn(move |to: Uri| {
            let tls = tls.clone();
            Box::pin(async move { tls.dial(to.authority().map_or("", |it| it.as_str())).await.map(TokioIo::new) })
        });
        endpoint.connect_timeout(CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT).connect_with_connector_lazy(dial)
    }

    async fn dial(&self, address: &str) -> io::Result<PeerConnection> {
        let dialled = self.try_all_ways(address).await;
        let mut strangers = self.0.strangers.lock();
        match &dialled {
            Err(e) if e.to_string() == OTHER_SECRET => strangers.insert(address.to_owned()),
            _ => strangers.remove(address),
        };
        dialled
    }

    async fn try_all_ways(&self, address: &str) -> io::Result<PeerConnection> {
        let mut failure = None;
        for (configs, name) in self.ways()? {
            let handshake = TlsConnector::from(configs.client).connect(name, connect(address).await?);
            match timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(io::Error::from).flatten() {
                Ok(stream) => return Ok(PeerConnection::trusted(stream)),
                Err(e) => failure = Some(e),
            }
        }
        match failure.filter(|e| !(self.allows_plain() && speaks_no_tls(e))) {
            Some(e) => Err(self.record_failure(&format!("to {address}"), &e)),
            None => Ok(PeerConnection::plain(connect(address).await?, &self.0.requires_tls)),
        }
    }

    /// Whether a node that authenticates runs at `address`. It needs no credentials, because a refusal is an answer. An
    /// open port would not do: a service mesh accepts connections for pods that are gone.
    pub async fn is_spoken_at(address: &str) -> io::Result<bool> {
        let stranger = secret::SecretKeys::unshared().map_err(io::Error::other)?;
        let name = ServerName::try_from(secret::SERVER_NAME).map_err(io::Error::other)?;
        let handshake =
            async { TlsConnector::from(stranger.configs.client).connect(name, connect(address).await?).await };
        let outcome = timeout(CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT, handshake).await.map_err(io::Error::from).flatten();
        Ok(outcome.is_err_and(|e| tls_error(&e).is_some() && !speaks_no_tls(&e)))
    }

    /// This node's credentials, each with the server name that goes with it.
    fn ways(&self) -> io::Result<Vec<(Configs, ServerName<'static>)>> {
        let certificates = self.0.certificates.as_ref().map(|it| (it.keys.load().configs.clone(), it.name.clone()));
        let name = ServerName::try_from(secret::SERVER_NAME).map_err(io::Error::other)?;
        let secret = self.0.secret.load().as_ref().map(|secret| (secret.configs.clone(), name));
        Ok(certificates.into_iter().chain(secret).collect())
    }

    /// Yields the incoming connections that this node accepts.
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
        let accepted = timeout(HANDSHAKE_TIMEOUT, self.authenticate(tcp)).await.map_err(io::Error::from).flatten();
        accepted.map_err(|e| self.record_failure(&format!("from {from}"), &e)).ok().flatten()
    }

    /// `None` if the client has only checked that the port is open.
    async fn authenticate(&self, tcp: TcpStream) -> io::Result<Option<PeerConnection>> {
        let mut ways = self.ways()?;
        let mut first = [0];
        if !ways.is_empty() && tcp.peek(&mut first).await? == 0 {
            return Ok(None);
        }
        if first != [HANDSHAKE_RECORD] {
            return match self.allows_plain() {
                true => Ok(Some(PeerConnection::plain(tcp, &self.0.requires_tls))),
                false => Err(io::Error::other("the other side has neither cluster_secret_file nor grpc_tls")),
            };
        }
        let start = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
        let wants_secret = start.client_hello().server_name() == Some(secret::SERVER_NAME);
        let (configs, name) = ways.swap_remove(if wants_secret { ways.len() - 1 } else { 0 });
        let stream = start.into_stream(configs.server).await?;
        // The CA may also sign the certificates of other programs.
        if name.to_str() != secret::SERVER_NAME {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let certificate = certificate.ok_or(rustls::Error::NoCertificatesPresented).map_err(io::Error::other)?;
            verify_name(certificate, &name).map_err(io::Error::other)?;
        }
        Ok(Some(PeerConnection::trusted(stream)))
    }

    /// Records a failed handshake and returns an error with a readable reason.
    fn record_failure(&self, peer: &str, e: &io::Error) -> io::Error {
        let reason = match tls_error(e) {
            Some(rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)) => {
                OTHER_SECRET.to_owned()
            }
            _ if speaks_no_tls(e) && self.0.certificates.is_none() => {
                "the other side speaks no TLS: give all nodes the same cluster_secret_file".to_owned()
            }
            Some(e) => describe_error(e),
            None => e.to_string(),
        };
        let mut failures = self.0.failures.lock();
        failures.count += 1;
        failures.last = format!("{peer}: {reason}");
        io::Error::other(reason)
    }
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let tcp = timeout(CONNECT_TIMEOUT, metrolith_env::names::connect(address)).await??;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

fn tls_error(e: &io::Error) -> Option<&rustls::Error> {
    e.get_ref()?.downcast_ref()
}

/// A plain server answers with its HTTP/2 settings, or closes the connection first.
fn speaks_no_tls(e: &io::Error) -> bool {
    matches!(tls_error(e), Some(rustls::Error::InvalidMessage(_)))
        || matches!(e.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}
