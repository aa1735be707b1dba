//! Network APIs: HTTP for clients and gRPC for other nodes. The only module that deals with status codes.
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
//! *Invariants:* no lower module names a status code or a header. Lower modules accept or reject samples.
//!
//! *Not here:* evaluation (`query`), ingestion (`ingest`).

pub mod grpc;
pub mod http;
