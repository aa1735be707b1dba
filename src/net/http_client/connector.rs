//! Opens connections: TCP, then a proxy's handshake, then TLS.
//!
//! *Invariants:* [`connect_tcp`] opens every TCP socket. A proxy never sees the content of an `https` request.
//!
//! *Not here:* choosing the proxy (`proxy`), pooling (`transport`).

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tower::{Service, ServiceExt, service_fn};

use super::guard::AddressGuard;
use super::proxy::{Proxies, Proxy, host_of, is_https, port_of};
use super::tls::{HTTP_2, Tls, TlsPems};
use metrolith_config::http::{TlsConfig, within};
use metrolith_env::tls::advice::remedy;
use metrolith_env::work::run_blocking;
use metrolith_env::{machine, names};
use metrolith_model::error::root_cause;

/// The pool finishes a connection in the background if another became free first. No request's timeout covers that.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

#[derive(Clone)]
pub(super) struct Connector {
    pub tls: Arc<Tls>,
    pub proxies: Arc<Proxies>,
    pub guard: Option<AddressGuard>,
    pub unix_socket: Option<Arc<Path>>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = String;
    type Future = BoxFuture<'static, Result<Self::Response, String>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.clone().connect(server));
        Box::pin(async { connecting.await.map_err(|_| "connecting timed out")?.map(TokioIo::new) })
    }
}

impl Connector {
    async fn connect(self, server: Uri) -> Result<Stream, String> {
        let stream = match (&self.unix_socket, self.proxies.find(&server)) {
            (Some(_), _) if self.guard.is_some() => return Err("a Unix socket is not allowed".into()),
            (Some(path), _) => dial_unix(path).await?,
            (None, Some(proxy)) => {
                self.through(proxy, &server).await.map_err(|e| format!("proxy {}: {e}", proxy.uri))?
            }
            (None, None) => dial(&server, self.guard.as_ref()).await?,
        };
        if !is_https(&server) {
            return Ok(stream);
        }
        let name = self.tls.server_name.clone().map_or_else(|| name_of(host_of(&server)), Ok)?;
        stream.encrypt(&self.tls.to_server, name).await
    }

    async fn through(&self, proxy: &Proxy, server: &Uri) -> Result<Stream, String> {
        let mut stream = dial(&proxy.uri, self.guard.as_ref()).await?;
        if is_https(&proxy.uri) {
            stream = stream.encrypt(&self.tls.without_alpn, name_of(host_of(&proxy.uri))?).await?;
        }
        if proxy.forwards(server) {
            return Ok(Stream { is_forwarded: true, ..stream });
        }
        // hyper's handshakes take a connector, and assume port 443 for any scheme.
        let mut stream = Some(TokioIo::new(stream));
        let connected = service_fn(move |_: Uri| {
            std::future::ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected)))
        });
        let address = format!("{}:{}", server.host().unwrap_or_default(), port_of(server));
        let address: Uri = address.parse().map_err(|e| root_cause(&e))?;
        let tunnel = if proxy.is_socks() {
            let mut socks = SocksV5::new(proxy.uri.clone(), connected);
            if let Some((user, password)) = proxy.login.clone() {
                socks = socks.with_auth(user, password);
            }
            socks.oneshot(address).await.map_err(|e| root_cause(&e))?
        } else {
            let tunnel = Tunnel::new(proxy.uri.clone(), connected).with_headers(proxy.connect_headers.clone());
            tunnel.oneshot(address).await.map_err(|e| root_cause(&e))?
        };
        Ok(tunnel.into_inner())
    }
}

async fn dial(uri: &Uri, guard: Option<&AddressGuard>) -> Result<Stream, String> {
    let (host, port) = (host_of(uri), port_of(uri));
    let io: Box<dyn Io> = match machine::current() {
        Some(machine) => Box::new(machine.connect(&format!("{host}:{port}")).map_err(|e| e.to_string())?),
        None => Box::new(connect_tcp(host, port, guard).await?),
    };
    Ok(Stream { io, is_http2: false, is_forwarded: false })
}

/// Resolves `host` once, so the guard sees exactly the addresses that are tried. The caller limits the time.
pub async fn connect_tcp(host: &str, port: u16, guard: Option<&AddressGuard>) -> Result<TcpStream, String> {
    let mut addresses = names::lookup(host, port).await.map_err(|e| root_cause(&e))?;
    if let Some(guard) = guard {
        guard.filter(&mut addresses)?;
    }
    // hyper races IPv6 against IPv4. It asks its resolver only about names, so it gets one in place of the host.
    let resolver = service_fn(move |_: Name| std::future::ready(io::Result::Ok(addresses.clone().into_iter())));
    let uri: Uri = format!("http://resolved:{port}").parse().map_err(|e| root_cause(&e))?;
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(TCP_KEEPALIVE));
    Ok(tcp.call(uri).await.map_err(|e| root_cause(&e))?.into_inner())
}

/// Encrypts a connection of another protocol than HTTP, with the current content of the files in `config`.
pub async fn start_tls(config: &TlsConfig, host: &str, tcp: TcpStream) -> Result<TlsStream<TcpStream>, String> {
    let config = config.clone();
    let loaded = run_blocking(move || Tls::new(&config, &TlsPems::read(&config)?, false)).await;
    let tls = loaded.map_err(|e| e.to_string())?.map_err(within("tls_config"))?;
    let name = tls.server_name.map_or_else(|| name_of(host), Ok)?;
    tls.without_alpn.connect(name, tcp).await.map_err(|e| with_remedy(&e))
}

async fn dial_unix(path: &Path) -> Result<Stream, String> {
    let socket = UnixStream::connect(path).await.map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(Stream { io: Box::new(socket), is_http2: false, is_forwarded: false })
}

fn name_of(host: &str) -> Result<ServerName<'static>, String> {
    host.to_owned().try_into().map_err(|_| format!("{host:?} is not a valid name for TLS"))
}

pub(super) struct Stream {
    io: Box<dyn Io>,
    is_http2: bool,
    /// Whether the other end is a proxy that expects absolute URLs.
    is_forwarded: bool,
}

impl Stream {
    async fn encrypt(self, tls: &TlsConnector, name: ServerName<'static>) -> Result<Self, String> {
        let io = tls.connect(name, self.io).await.map_err(explain_handshake)?;
        Ok(Self { is_http2: io.get_ref().1.alpn_protocol() == Some(HTTP_2), io: Box::new(io), is_forwarded: false })
    }
}

fn explain_handshake(error: io::Error) -> String {
    use tokio_rustls::rustls::AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
    use tokio_rustls::rustls::{CertificateError, Error, InvalidMessage};
    let hint = match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            return "TLS handshake: the server does not speak TLS; try the scheme http".to_owned();
        }
        Some(
            Error::PeerIncompatible(_)
            | Error::AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion),
        ) => "; the server wants a client certificate, or lacks TLS 1.2 with ECDHE and AES-GCM or ChaCha20",
        Some(Error::InvalidCertificate(CertificateError::Other(other))) => match other.0.downcast_ref() {
            Some(webpki::Error::UnsupportedCertVersion) => "; issue the server's certificate with a subjectAltName",
            Some(webpki::Error::CaUsedAsEndEntity) => "; name the server's certificate or its CA in ca_file",
            _ => return with_remedy(&error),
        },
        _ => return with_remedy(&error),
    };
    format!("TLS handshake: {error}{hint}")
}

fn with_remedy(error: &io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<tokio_rustls::rustls::Error>()).and_then(remedy) {
        Some(remedy) => format!("TLS handshake: {error}; {remedy}"),
        None => format!("TLS handshake: {error}"),
    }
}

/// Whether a connection has carried a response. Its responses and errors have it as an extension.
#[derive(Clone, Default)]
pub(super) struct HasAnswered(pub Arc<AtomicBool>);

impl Connection for Stream {
    fn connected(&self) -> Connected {
        let connected = Connected::new().proxy(self.is_forwarded).extra(HasAnswered::default());
        if self.is_http2 { connected.negotiated_h2() } else { connected }
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.io).poll_read(cx, buf) {
            // Many servers close without TLS' close_notify. HTTP still notices a cut in a body with a length or chunks.
            Poll::Ready(Err(e)) if e.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => read,
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
