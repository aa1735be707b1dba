//! What the TLS of peers, of the HTTP server and of the HTTP client have in common.
//!
//! *Not here:* settings and connections (`peers::tls`, `api::http::access`, `http_client`).

pub mod advice;
pub mod pem;
