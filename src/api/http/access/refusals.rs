//! Counts and logs the requests and connections that the web configuration refuses.
//!
//! *Invariants:* each refusal is counted. Per [`WINDOW`] and code, a client is logged once, and at most [`MAX_CLIENTS`]
//! are. A line holds no credentials: no query string, and a user name only if the file has it.
//!
//! *Not here:* the audit log (`api::http::audit`, `refused_changes`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderValue, Method, Uri};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use crate::http::audit::shortened;
use crate::http::request::TENANT_HEADER;

pub(super) const WINDOW: Duration = Duration::from_secs(60);
const MAX_CLIENTS: usize = 20;
pub(super) const MAX_FIELD_BYTES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Code {
    Unauthorized,
    Forbidden,
    RateLimited,
    Certificate,
}

impl Code {
    const ALL: [Self; 4] = [Self::Unauthorized, Self::Forbidden, Self::RateLimited, Self::Certificate];

    fn as_str(self) -> &'static str {
        match self {
            Self::Unauthorized => "401",
            Self::Forbidden => "403",
            Self::RateLimited => "429",
            Self::Certificate => "tls",
        }
    }
}

/// What is known of a request or connection, should it be refused.
#[derive(Default)]
pub(super) struct Attempt {
    pub(super) client: Option<IpAddr>,
    pub(super) caller: Option<String>,
    pub(super) request: Option<(Method, Uri)>,
    tenant: Option<HeaderValue>,
}

impl Attempt {
    pub(super) fn to_connect(client: IpAddr) -> Self {
        Self { client: Some(client), ..Self::default() }
    }

    pub(super) fn of(request: &Request, client: Option<IpAddr>) -> Self {
        let tenant = request.headers().get(TENANT_HEADER).cloned();
        Self { client, caller: None, request: Some((request.method().clone(), request.uri().clone())), tenant }
    }

    /// The tenant that the request names, for a log line.
    pub(super) fn tenant(&self) -> Option<String> {
        self.tenant.as_ref().map(|tenant| shortened(&String::from_utf8_lossy(tenant.as_bytes()), MAX_FIELD_BYTES))
    }
}

#[derive(Default)]
pub(super) struct Refusals {
    counts: Family<[(&'static str, &'static str); 1], Counter>,
    /// By code, so that strangers cannot crowd out the lines about known callers.
    windows: Mutex<BTreeMap<Code, LogWindow>>,
}

impl Refusals {
    pub(super) fn register(&self, registry: &mut Registry) {
        for code in Code::ALL {
            drop(self.counts.get_or_create(&[("code", code.as_str())]));
        }
        let help = "Requests refused for their credentials, permissions or rate, and refused client certificates";
        registry.register("http_requests_refused", help, self.counts.clone());
    }

    pub(super) fn record(&self, code: Code, attempt: &Attempt, reason: &str) {
        self.counts.get_or_create(&[("code", code.as_str())]).inc();
        let tenant = attempt.tenant();
        let client = (attempt.client, attempt.caller.clone(), tenant.clone());
        let Some(unlogged) = self.windows.lock().entry(code).or_default().admit(client) else { return };
        tracing::warn!(
            code = code.as_str(),
            client = attempt.client.map(|client| client.to_string()),
            caller = attempt.caller,
            tenant,
            method = attempt.request.as_ref().map(|(method, _)| shortened(method.as_str(), MAX_FIELD_BYTES)),
            path = attempt.request.as_ref().map(|(_, uri)| shortened(uri.path(), MAX_FIELD_BYTES)),
            reason = shortened(reason, MAX_FIELD_BYTES),
            unlogged,
            "refused a request"
        );
    }
}

/// Address, caller and tenant. Behind a proxy, only the last two tell clients apart.
type Client = (Option<IpAddr>, Option<String>, Option<String>);

#[derive(Default)]
struct LogWindow {
    start: Option<Instant>,
    logged: BTreeSet<Client>,
    unlogged: u64,
}

impl LogWindow {
    /// If this refusal gets a line, returns the number of those since the last line that got none.
    fn admit(&mut self, client: Client) -> Option<u64> {
        if self.start.is_none_or(|start| start.elapsed() >= WINDOW) {
            self.start = Some(Instant::now());
            self.logged.clear();
        }
        if self.logged.len() < MAX_CLIENTS && self.logged.insert(client) {
            return Some(std::mem::take(&mut self.unlogged));
        }
        self.unlogged += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_lines_of_a_window_are_bounded_and_the_rest_is_counted() {
        let (mut window, client) = (LogWindow::default(), |n: u8| (Some([10, 0, 0, n].into()), None, None));
        assert_eq!([0, 0, 0, 1].map(|n| window.admit(client(n))), [Some(0), None, None, Some(2)]);
        assert_eq!((2..100).filter_map(|n| window.admit(client(n))).count(), MAX_CLIENTS - 2);
        tokio::time::sleep(WINDOW).await;
        assert_eq!(window.admit(client(0)), Some(100 - MAX_CLIENTS as u64));
    }
}
