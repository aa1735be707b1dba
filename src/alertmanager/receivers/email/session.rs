//! A connection to a mail server.
//!
//! lettre speaks the protocol. The socket and its TLS come from `http_client`, so that the address guard and all of
//! `tls_config` apply as they do to other receivers.
//!
//! *Invariants:* nothing that arrived before STARTTLS is read after it.
//!
//! *Not here:* logging in (`login`), sending (`smtp`).

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use lettre::transport::smtp::Error;
use lettre::transport::smtp::client::{AsyncSmtpConnection, AsyncTokioStream};
use lettre::transport::smtp::extension::{ClientId, Extension};
use lettre::transport::smtp::response::Response;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::super::attempt::Verdict;
use super::settings::SmtpGlobals;
use crate::http_client::{AddressGuard, connect_tcp, start_tls};

const IMPLICIT_TLS_PORT: u16 = 465;

/// Why a mail was not sent. The text may quote a secret.
pub(super) struct Failure {
    pub verdict: Verdict,
    pub code: Option<u16>,
    pub text: String,
}

impl Failure {
    pub(super) fn retry(text: impl Display) -> Self {
        Self { verdict: Verdict::Retry, code: None, text: text.to_string() }
    }

    pub(super) fn rejected(text: impl Display) -> Self {
        Self { verdict: Verdict::Rejected, ..Self::retry(text) }
    }

    /// A 5xx reply is final. A 4xx reply and a broken connection are not.
    pub(super) fn at(step: &str, error: &Error) -> Self {
        let verdict = if error.is_permanent() || error.is_client() { Verdict::Rejected } else { Verdict::Retry };
        Self { verdict, code: error.status().map(u16::from), text: format!("{step}: {error}") }
    }
}

pub(super) struct Session(pub AsyncSmtpConnection);

impl Session {
    /// Connects, and encrypts as the settings demand.
    pub(super) async fn open(settings: &SmtpGlobals, guard: Option<&AddressGuard>) -> Result<Self, Failure> {
        let tcp = connect_tcp(&settings.host, settings.port, guard).await.map_err(|error| {
            let text = format!("cannot connect to the smarthost: {error}");
            if AddressGuard::has_refused(&error) { Failure::rejected(text) } else { Failure::retry(text) }
        })?;
        if settings.force_implicit_tls.unwrap_or(settings.port == IMPLICIT_TLS_PORT) {
            return Self::encrypt(settings, tcp, b"").await;
        }
        if !settings.require_tls {
            return Self::greet(settings, Box::new(tcp)).await;
        }
        // lettre does not give a socket back, so TLS starts on a second handle, as a new connection.
        let handle = tcp.as_fd().try_clone_to_owned().map_err(Failure::retry)?;
        let mut plain = Self::greet(settings, Box::new(tcp)).await?;
        if !plain.supports(Extension::StartTls) {
            return Err(Failure::retry(
                "the smarthost offers no STARTTLS; require_tls: false sends without encryption",
            ));
        }
        plain.command("STARTTLS", "STARTTLS").await?;
        drop(plain);
        Self::encrypt(settings, TcpStream::from_std(handle.into()).map_err(Failure::retry)?, b"220 ready\r\n").await
    }

    async fn encrypt(settings: &SmtpGlobals, tcp: TcpStream, greeting: &'static [u8]) -> Result<Self, Failure> {
        let stream = start_tls(&settings.tls, &settings.host, tcp).await.map_err(Failure::retry)?;
        Self::greet(settings, Box::new(Encrypted { greeting, stream })).await
    }

    async fn greet(settings: &SmtpGlobals, stream: Box<dyn AsyncTokioStream>) -> Result<Self, Failure> {
        let hello = ClientId::Domain(settings.hello.to_string());
        AsyncSmtpConnection::connect_with_transport(stream, &hello).await.map(Self).map_err(|e| Failure::at("EHLO", &e))
    }

    pub(super) fn supports(&self, extension: Extension) -> bool {
        self.0.server_info().supports_feature(extension)
    }

    /// Sends a line, and returns the reply if it is positive. `step` names it in the failure.
    pub(super) async fn command(&mut self, step: &str, line: &str) -> Result<Response, Failure> {
        self.0.command(format!("{line}\r\n")).await.map_err(|error| Failure::at(step, &error))
    }
}

#[derive(Debug)]
struct Encrypted {
    /// Read first. lettre waits for a greeting, which a server does not repeat after STARTTLS.
    greeting: &'static [u8],
    stream: TlsStream<TcpStream>,
}

impl AsyncTokioStream for Encrypted {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().0.peer_addr()
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.greeting {
            [] => Pin::new(&mut self.stream).poll_read(cx, buf),
            _ => Pin::new(&mut self.greeting).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
