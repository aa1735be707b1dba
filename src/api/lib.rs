//! Network APIs: HTTP for clients and gRPC for other nodes. Maps errors to status codes.
//!
//! They also serve the cluster's [`health`], and what the [`operator`] module makes of the Prometheus Operator's objects.
//!
//! *Terms:*
//! - *caller*: an authenticated HTTP user or token.
//! - *envelope*: the `{"status":…,"data":…}` wrapper of Prometheus' JSON API.
//! - *exchange*: the gRPC stream that multiplexes a peer's frequent requests.
//!
//! *Flow:*
//! 1. Identify the caller and tenant (HTTP), or check the target node and cluster (gRPC).
//! 2. Decode the request and call the module that implements it.
//! 3. Encode the result, or map the error kind to a status code.
//!
//! *Invariants:* no lower crate chooses the status code or the headers of an HTTP response. Whether a sample is
//! accepted is decided in lower crates, never here.
//!
//! *Not here:* evaluation (`query`), ingestion (`ingest`).

pub mod health;
pub mod operator;

pub mod grpc;
pub mod http;
mod query_lists;
mod report;
pub mod shared_use;
