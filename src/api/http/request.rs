//! What a request carries besides its parameters: its client, its user and its tenant header.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::request::Parts;

use super::access::grants::Caller;
use super::app::App;

/// The header that names the tenant.
pub(super) const TENANT_HEADER: &str = "x-scope-orgid";
/// Names are cut to this length, because the lists of queries keep them.
const MAX_USER_BYTES: usize = 128;

/// A query string that hyper would reject, because it is too long or has unescaped characters. `framing` cuts it out of
/// the request line before hyper reads that line.
#[derive(Debug, Clone)]
pub(super) struct ExtractedQuery(pub Bytes);

/// The peer address of a request: the client or a proxy.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientAddress(pub IpAddr);

/// The name in `ui.user_header`, or else the login. The header wins, because a proxy has one login for all its users.
pub(super) fn user_name(app: &App, request: &Parts) -> Option<String> {
    // A proxy that adds to the client's header puts its own value last.
    let header = request.headers.get_all(app.ingest.config.ui.user_header.as_str()).iter().next_back();
    let is_person = request.extensions.get::<Arc<Caller>>().is_some_and(|caller| caller.is_person);
    let name = match header.filter(|value| !value.is_empty() && !is_person) {
        Some(value) => String::from_utf8_lossy(value.as_bytes()),
        None => request.extensions.get::<Arc<Caller>>()?.name.as_str().into(),
    };
    Some(name[..name.floor_char_boundary(MAX_USER_BYTES)].to_owned())
}
