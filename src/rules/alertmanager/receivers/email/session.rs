//! A connection to a mail server.
//!
//! lettre speaks the protocol. The socket and its TLS come from `http_client`, so that the address guard and all of
//! `tls_config` apply as they do to other receivers.
//!
//! *Invariants:* nothing that arrived before STARTTLS is read after it.
//!
//! *Not here:* logging in (`login`), sending (`smtp`).

use std::fmt::Display;
use std::os::fd::AsFd;

use lettre::transport::smtp::Error;
use lettre::transport::smtp::client::AsyncSmtpConnection;
use lettre::transport::smtp::extension::{ClientId, Extension};
use lettre::transport::smtp::response::Response;
use tokio::net::TcpStream;
use tokio_util::either::Either;

use super::super::attempt::Verdict;
use super::settings::SmtpGlobals;
use super::wire::Wire;
use metrolith_net::http_client::{AddressGuard, connect_tcp, start_tls};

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
        match Self::connect(settings, guard, false).await {
            // The replies of a server that does not know EHLO (RFC 5321, 4.1.4). lettre has hung up on it.
            Err(first @ Failure { code: Some(500..=502 | 550), .. }) => {
                Self::connect(settings, guard, true).await.or(Err(first))
            }
            session => session,
        }
    }

    async fn connect(settings: &SmtpGlobals, guard: Option<&AddressGuard>, says_helo: bool) -> Result<Self, Failure> {
        let plain = |tcp| Wire { stream: Either::Left(tcp), greeting: b"", says_helo };
        let tcp = connect_tcp(&settings.host, settings.port, guard).await.map_err(|error| {
            let text = format!("cannot connect to the smarthost: {error}");
            if AddressGuard::has_refused(&error) { Failure::rejected(text) } else { Failure::retry(text) }
        })?;
        if settings.has_implicit_tls() {
            return Self::encrypt(settings, tcp, b"", says_helo).await;
        }
        if !settings.require_tls {
            return Self::greet(settings, plain(tcp)).await;
        }
        // lettre does not give a socket back, so TLS starts on a second handle, as a new connection.
        let handle = tcp.as_fd().try_clone_to_owned().map_err(Failure::retry)?;
        let mut plain = Self::greet(settings, plain(tcp)).await?;
        if !plain.supports(Extension::StartTls) {
            return Err(Failure::retry(
                "the smarthost offers no STARTTLS; require_tls: false sends without encryption",
            ));
        }
        plain.command("STARTTLS", "STARTTLS").await?;
        drop(plain);
        Self::encrypt(
            settings,
            TcpStream::from_std(handle.into()).map_err(Failure::retry)?,
            b"220 ready\r\n",
            says_helo,
        )
        .await
    }

    async fn encrypt(
        settings: &SmtpGlobals,
        tcp: TcpStream,
        greeting: &'static [u8],
        says_helo: bool,
    ) -> Result<Self, Failure> {
        let stream = start_tls(&settings.tls, &settings.host, tcp).await.map_err(Failure::retry)?;
        Self::greet(settings, Wire { stream: Either::Right(stream), greeting, says_helo }).await
    }

    async fn greet(settings: &SmtpGlobals, wire: Wire) -> Result<Self, Failure> {
        let hello = ClientId::Domain(settings.hello.to_string());
        AsyncSmtpConnection::connect_with_transport(Box::new(wire), &hello)
            .await
            .map(Self)
            .map_err(|e| Failure::at("EHLO", &e))
    }

    pub(super) fn supports(&self, extension: Extension) -> bool {
        self.0.server_info().supports_feature(extension)
    }

    /// Sends a line, and returns the reply if it is positive. `step` names it in the failure.
    pub(super) async fn command(&mut self, step: &str, line: &str) -> Result<Response, Failure> {
        self.0.command(format!("{line}\r\n")).await.map_err(|error| Failure::at(step, &error))
    }
}
