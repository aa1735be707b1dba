//! An HTTP client with the settings of Prometheus' `http_config`.
//!
//! It is built on hyper, because reqwest cannot ask for a `server_name` other than the URL's host.
//!
//! *Flow:*
//! 1. The client reads its secrets (`credentials`) or gets a token (`oauth2`).
//! 2. `transport` sends the request and follows redirects, on connections from `connector` (`proxy`, `tls`).
//!
//! *Invariants:*
//! - Each request uses the current content of certificate and secret files.
//! - Credentials and configured headers go only to the host of the request's URL, and never from TLS to plain text.
//! - A client with a `guard` connects only to addresses that pass it. Clients never share connections.
//! - No error contains a secret. Time and response size are bounded, except for the body of a stream.
//!
//! *Not here:* the settings (`config::http`), retries and the meaning of a status (the caller).

pub mod aws;
mod buffer;
mod ca_flag;
mod connector;
mod credentials;
mod guard;
mod message;
mod oauth2;
mod proxy;
#[cfg(test)]
mod tests;
mod tls;
mod transport;
mod verifier;

use std::time::Duration;

use futures::FutureExt;
use hyper::StatusCode;
use hyper::body::Incoming;

pub use connector::{connect_tcp, start_tls};
use credentials::Credentials;
pub use credentials::read_file;
pub use guard::AddressGuard;
pub use message::redact;
pub use message::{Download, Request, Response};
use metrolith_config::http::{HttpConfig, within};
use metrolith_env::memory::Memory;
use oauth2::TokenSource;
pub use tls::client_config;
use transport::{Redirects, Transport};

#[derive(metrolith_macros::SendSync)]
pub struct HttpClient {
    config: HttpConfig,
    transport: Transport,
    tokens: Option<TokenSource>,
    timeout: Duration,
}

impl HttpClient {
    /// `timeout` covers a whole request: token, redirects and response body. An error names the invalid setting.
    pub fn new(config: HttpConfig, timeout: Duration) -> Result<Self, String> {
        Self::guarded(config, timeout, None)
    }

    /// The guard covers every connection: to the server, after a redirect, to a proxy and to `token_url`.
    pub fn guarded(config: HttpConfig, timeout: Duration, guard: Option<AddressGuard>) -> Result<Self, String> {
        let redirects = if config.follow_redirects { Redirects::All } else { Redirects::Never };
        let transport =
            Transport::new(&config.tls_config, &config.proxy, config.enable_http2, redirects, guard.clone())?;
        let tokens = config.oauth2.as_ref().map(|oauth2| TokenSource::new(oauth2, config.enable_http2, guard));
        let tokens = tokens.transpose().map_err(within("oauth2"))?;
        Ok(Self { config, transport, tokens, timeout })
    }

    /// Makes a body fail once the node has no room for it.
    pub fn within(mut self, memory: &Memory) -> Self {
        self.transport.memory = memory.clone();
        self
    }

    /// Fails if there is no response. Any status is a response.
    #[metrolith_macros::boxed]
    pub async fn send(&self, request: &Request) -> Result<Response, String> {
        self.in_time(async {
            let (response, credentials) = self.open(request).await?;
            Ok(self.transport.read(response, request.max_response_bytes, &credentials).await)
        })
        .await
    }

    /// Returns the body unread, for the caller to limit. The inner error is an answer that is no success.
    pub(crate) async fn stream(&self, request: &Request) -> Result<Result<Incoming, Response>, String> {
        Ok(self.download(request).await?.map(|download| download.body))
    }

    /// Like [`HttpClient::send`], but the caller reads a successful answer, and limits its size and time.
    #[metrolith_macros::boxed]
    pub async fn download(&self, request: &Request) -> Result<Result<Download, Response>, String> {
        self.in_time(async {
            let (response, credentials) = self.open(request).await?;
            if response.status().is_success() {
                let (head, body) = response.into_parts();
                return Ok(Ok(Download { headers: head.headers, body }));
            }
            Ok(Err(self.transport.read(response, request.max_response_bytes, &credentials).await))
        })
        .await
    }

    fn in_time<T>(&self, work: impl Future<Output = Result<T, String>>) -> impl Future<Output = Result<T, String>> {
        let limit = self.timeout;
        tokio::time::timeout(limit, work).map(move |result| result.map_err(|_| format!("timed out after {limit:?}"))?)
    }

    async fn open(&self, request: &Request) -> Result<(hyper::Response<Incoming>, Credentials), String> {
        let mut credentials = Credentials::read(&self.config, &request.url).await?;
        let Some(tokens) = &self.tokens else {
            return Ok((self.transport.open(request, &credentials).await?, credentials));
        };
        let token = tokens.get(None).await.map_err(within("oauth2"))?;
        credentials.authorize(&token.kind, &token.value)?;
        let response = self.transport.open(request, &credentials).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok((response, credentials));
        }
        // A token can be revoked long before it expires.
        let token = tokens.get(Some(&token)).await.map_err(within("oauth2"))?;
        credentials.authorize(&token.kind, &token.value)?;
        Ok((self.transport.open(request, &credentials).await?, credentials))
    }
}
