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
//! - Credentials and configured headers go only to the origin of the request's URL.
//! - No error contains a secret. Time and response size are bounded.
//!
//! *Not here:* the settings (`config::http`), retries and the meaning of a status (the caller).

mod connector;
mod credentials;
mod message;
mod oauth2;
mod proxy;
#[cfg(test)]
mod tests;
mod tls;
mod transport;
mod verifier;

use std::time::Duration;

use hyper::StatusCode;

use crate::config::http::{HttpConfig, within};
use credentials::Credentials;
pub(crate) use message::{Request, Response};
use oauth2::TokenSource;
use transport::{Redirects, Transport};

pub(crate) struct HttpClient {
    config: HttpConfig,
    transport: Transport,
    tokens: Option<TokenSource>,
    timeout: Duration,
}

impl HttpClient {
    /// `timeout` covers a whole request: token, redirects and response body. An error names the invalid setting.
    pub(crate) fn new(config: HttpConfig, timeout: Duration) -> Result<Self, String> {
        let redirects = if config.follow_redirects { Redirects::All } else { Redirects::Never };
        let transport = Transport::new(&config.tls_config, &config.proxy, config.enable_http2, redirects)?;
        let tokens = config.oauth2.as_ref().map(|oauth2| TokenSource::new(oauth2, config.enable_http2));
        let tokens = tokens.transpose().map_err(within("oauth2"))?;
        Ok(Self { config, transport, tokens, timeout })
    }

    /// Fails if there is no response. Any status is a response.
    pub(crate) async fn send(&self, request: &Request) -> Result<Response, String> {
        let response = tokio::time::timeout(self.timeout, self.authenticate_and_send(request)).await;
        response.map_err(|_| format!("timed out after {:?}", self.timeout))?
    }

    async fn authenticate_and_send(&self, request: &Request) -> Result<Response, String> {
        let mut credentials = Credentials::read(&self.config, &request.url).await?;
        let Some(tokens) = &self.tokens else { return self.transport.send(request, &credentials).await };
        let token = tokens.get(None).await.map_err(within("oauth2"))?;
        credentials.authorize(&token.kind, &token.value)?;
        let response = self.transport.send(request, &credentials).await?;
        if response.status != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        // A token can be revoked long before it expires.
        let token = tokens.get(Some(&token)).await.map_err(within("oauth2"))?;
        credentials.authorize(&token.kind, &token.value)?;
        self.transport.send(request, &credentials).await
    }
}
