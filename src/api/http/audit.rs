//! The audit log: one line for each request that asks for a change, with its caller and its outcome.
//!
//! *Invariants:* a route is audited unless [`kind_of`] exempts it, so a new one cannot be forgotten. A request whose
//! client hangs up is logged too, because its change may take effect. No line holds credentials or an uploaded file.
//!
//! *Not here:* changes that are refused (`access::refused_changes`).

use std::fmt::{Display, Write};
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;

use super::access::caller::Caller;
use super::app::App;
use super::request::{ClientAddress, user_name};
use metrolith_model::TenantId;

/// Container runtimes split lines of more than 16 KiB.
const MAX_DETAILS_BYTES: usize = 8 << 10;
const MAX_PATH_BYTES: usize = 1024;

/// The kind of a change, by a part of its route. The first match counts.
const KINDS: [(&str, &str); 15] = [
    ("/tables/", "recovery"),
    ("/archive/", "recovery"),
    ("/delete_tenant_config", "receivers"),
    ("/delete", "delete"),
    ("/clean_tombstones", "delete"),
    ("/metrics/job", "delete"),
    ("/import", "import"),
    ("/rules", "rules"),
    ("/admin/backfills", "delete"),
    ("/backfills", "rules"),
    ("/limits", "limits"),
    ("/silence", "silences"),
    ("/cluster/", "cluster"),
    ("/api/v1/alerts", "receivers"),
    ("/receivers", "receivers"),
];

tokio::task_local! {
    static ENTRY: Mutex<Entry>;
}

/// Marks a response whose request has its line in the log.
#[derive(Clone, Copy)]
pub(super) struct Audited;

/// A line of the log, which is written when this is dropped.
struct Entry {
    kind: &'static str,
    caller: Option<Arc<Caller>>,
    /// The name that a proxy has vouched for.
    user: Option<String>,
    client: Option<ClientAddress>,
    method: Method,
    path: String,
    tenant: Option<TenantId>,
    details: String,
    status: Option<StatusCode>,
}

/// Middleware for routes on which every method but GET, HEAD and OPTIONS changes something.
pub(super) async fn changes(State(app): State<App>, request: Request, next: Next) -> Response {
    let Some(kind) = kind_of(&request) else { return next.run(request).await };
    let (parts, body) = request.into_parts();
    let caller = parts.extensions.get::<Arc<Caller>>().cloned();
    let entry = Entry {
        kind,
        user: user_name(&app, &parts).filter(|user| caller.as_ref().is_none_or(|caller| caller.name != *user)),
        caller,
        client: parts.extensions.get().copied(),
        method: parts.method.clone(),
        path: shortened(parts.uri.path(), MAX_PATH_BYTES),
        tenant: None,
        details: String::new(),
        status: None,
    };
    let handle = async {
        let mut response = next.run(Request::from_parts(parts, body)).await;
        if response.status() != StatusCode::FORBIDDEN {
            response.extensions_mut().insert(Audited);
        }
        update(|entry| entry.status = Some(response.status()));
        response
    };
    ENTRY.scope(Mutex::new(entry), handle).await
}

/// Middleware for the routes that receive samples, of which only imports and deletes are audited.
pub(super) async fn imports_and_deletes(app: State<App>, request: Request, next: Next) -> Response {
    match request.method() == Method::DELETE || kind_of(&request) == Some("import") {
        true => changes(app, request, next).await,
        false => next.run(request).await,
    }
}

fn kind_of(request: &Request) -> Option<&'static str> {
    let route = request.extensions().get::<MatchedPath>()?.as_str();
    // Senders repeat their alerts every minute, and the steps of an import count only once it is committed.
    let is_routine = ["/api/v2/alerts", "{*path}", "/files/", "/stored"].iter().any(|part| route.contains(part));
    let kind = KINDS.iter().find(|(part, _)| route.contains(part)).map_or("admin", |(_, kind)| kind);
    (!request.method().is_safe() && !is_routine).then_some(kind)
}

/// Like [`kind_of`], for a request that may have been refused before it had a route.
pub(super) fn kind_of_path(method: &Method, path: &str) -> Option<&'static str> {
    let path = percent_decode_str(path).decode_utf8_lossy();
    let is_delete = method == Method::DELETE;
    if method.is_safe() || (path.starts_with("/metrics/job") && !is_delete) {
        return None;
    }
    // The earliest part counts, because later ones may be names that the client chose.
    let found = KINDS.iter().filter_map(|(part, kind)| Some((path.find(part)?, *kind))).min_by_key(|(at, _)| *at);
    let is_admin = is_delete || path.contains("/admin/") || path.contains("/-/reload");
    found.map(|(_, kind)| kind).or(is_admin.then_some("admin"))
}

/// Has no effect unless the current request is audited.
fn update(change: impl FnOnce(&mut Entry)) {
    ENTRY.try_with(|entry| change(&mut entry.lock())).unwrap_or_default();
}

pub(super) fn note_tenant(tenant: &TenantId) {
    update(|entry| entry.tenant = Some(tenant.clone()));
}

/// Adds to the line of the current request what its path does not tell.
pub(super) fn note(name: &str, value: impl Display) {
    // Writing to a String cannot fail.
    update(|entry| write!(entry.details, " {name}={value}").unwrap_or_default());
}

/// Cuts a client's text for a log line.
pub(super) fn shortened(text: &str, max_bytes: usize) -> String {
    let (kept, rest) = text.split_at(text.floor_char_boundary(max_bytes));
    if rest.is_empty() { kept.to_owned() } else { format!("{kept}… ({} more bytes)", rest.len()) }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let outcome = match self.status {
            Some(StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED) => return,
            Some(status) if status.is_success() => "done",
            Some(_) => "failed",
            None => "abandoned",
        };
        tracing::info!(
            target: "metrolith::audit",
            kind = self.kind,
            caller = self.caller.as_ref().map(|caller| caller.name.as_str()),
            user = self.user,
            client = self.client.map(|client| client.0.to_string()),
            tenant = self.tenant.as_ref().map(TenantId::as_str),
            method = self.method.as_str(),
            path = self.path,
            details = self.details.strip_prefix(' ').map(|details| shortened(details, MAX_DETAILS_BYTES)),
            status = self.status.map(|status| status.as_u16()),
            outcome,
            "change"
        );
    }
}
