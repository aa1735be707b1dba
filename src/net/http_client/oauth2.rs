//! Gets and caches OAuth 2 tokens with the client credentials grant (RFC 6749, section 4.4).
//!
//! *Invariants:* one token request runs at a time. A token is used until it is about to expire, a server refuses it, or
//! the client secret changes.
//!
//! *Not here:* using the token (`http_client`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::form_urlencoded;

use super::credentials::{Credentials, read_secret};
use super::guard::AddressGuard;
use super::message::{Request, Response};
use super::transport::{Redirects, Transport};
use metrolith_config::http::{OAuth2, within};
use metrolith_model::cold::Tree;

/// A token is replaced this long before it expires, so that it is still valid when it arrives.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

pub(super) struct Token {
    /// The scheme of the `Authorization` header.
    pub kind: String,
    pub value: String,
    requested_at: Instant,
    lifetime: Option<Duration>,
}

/// Where a request carries the client's id and secret. Servers differ in which they accept.
#[derive(Clone, Copy)]
enum AuthStyle {
    Header,
    Form,
}

struct Grant {
    token: Arc<Token>,
    client_secret: String,
    style: AuthStyle,
}

pub(super) struct TokenSource {
    config: OAuth2,
    transport: Transport,
    last_grant: Mutex<Option<Grant>>,
}

impl TokenSource {
    pub(super) fn new(config: &OAuth2, enable_http2: bool, guard: Option<AddressGuard>) -> Result<Self, String> {
        // The body may hold the secret, so it must not follow a redirect to another server.
        let transport =
            Transport::new(&config.tls_config, &config.proxy(), enable_http2, Redirects::SameOrigin, guard)?;
        Ok(Self { config: config.clone(), transport, last_grant: Mutex::default() })
    }

    /// Returns a valid token. If the cached one is `refused`, asks for another.
    pub(super) async fn get(&self, refused: Option<&Token>) -> Result<Arc<Token>, String> {
        let mut last_grant = self.last_grant.lock().await;
        let client_secret = read_secret(&self.config.client_secret.0, &self.config.client_secret_file).await?;
        if let Some(grant) = &*last_grant
            && grant.client_secret == client_secret
            && !grant.token.expires_soon()
            && refused.is_none_or(|refused| refused.value != grant.token.value)
        {
            return Ok(Arc::clone(&grant.token));
        }
        let (mut style, fallback) = match last_grant.as_ref().map(|grant| grant.style) {
            None | Some(AuthStyle::Header) => (AuthStyle::Header, AuthStyle::Form),
            Some(AuthStyle::Form) => (AuthStyle::Form, AuthStyle::Header),
        };
        let requested_at = Instant::now();
        let mut token = Token::parse(self.request(&client_secret, style).await?, requested_at);
        if token.is_err() {
            style = fallback;
            token = Token::parse(self.request(&client_secret, style).await?, requested_at);
        }
        let token = Arc::new(token.map_err(within("token_url"))?);
        *last_grant = Some(Grant { token: Arc::clone(&token), client_secret, style });
        Ok(token)
    }

    async fn request(&self, client_secret: &str, style: AuthStyle) -> Result<Response, String> {
        let OAuth2 { client_id, scopes, endpoint_params, token_url, .. } = &self.config;
        let escape = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let mut credentials = Credentials::default();
        for secret in endpoint_params.values().map(|value| value.0.as_str()).chain([client_secret]) {
            credentials.secrets.extend([secret.to_owned(), escape(secret)]);
        }
        let scope = scopes.join(" ");
        let mut form = BTreeMap::of([("grant_type", "client_credentials"), ("scope", scope.as_str())]);
        match style {
            AuthStyle::Header => credentials.authorize_basic(&escape(client_id), &escape(client_secret))?,
            AuthStyle::Form => form.extend([("client_id", client_id.as_str()), ("client_secret", client_secret)]),
        }
        form.retain(|_, value| !value.is_empty());
        form.extend(endpoint_params.iter().map(|(name, value)| (name.as_str(), value.0.as_str())));
        let request = Request::post_form(&token_url.0, form.into_iter())?;
        self.transport.send(&request, &credentials).await.map_err(within("token_url"))
    }
}

impl Token {
    /// Accepts the deviations that Go's client accepts: a form instead of JSON, and `expires_in` as a string.
    fn parse(response: Response, requested_at: Instant) -> Result<Self, String> {
        if !response.status.is_success() {
            return Err(response.describe());
        }
        let body = response.body?;
        let fields: Value = serde_json::from_slice(&body).unwrap_or_else(|_| form_urlencoded::parse(&body).collect());
        let text = |name: &str| fields[name].as_str().filter(|text| !text.is_empty());
        let seconds = fields["expires_in"].as_u64().or_else(|| text("expires_in")?.parse().ok());
        Ok(Self {
            // Many servers answer `bearer`, which many others do not accept.
            kind: text("token_type").filter(|kind| !kind.eq_ignore_ascii_case("bearer")).unwrap_or("Bearer").to_owned(),
            // The body is not quoted, because it may hold other tokens.
            value: text("access_token").ok_or("the response has no access_token")?.to_owned(),
            requested_at,
            lifetime: seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs),
        })
    }

    fn expires_soon(&self) -> bool {
        self.lifetime.is_some_and(|lifetime| self.requested_at.elapsed() + EXPIRY_MARGIN >= lifetime)
    }
}
