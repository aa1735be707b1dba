//! Protobuf types: our own, and upstream's (generated from `proto/vendor` or re-exported from `prometheus-client`).
//!
//! *Invariants:* upstream's types are used for encoding (load generator, self-monitoring, remote read, federation) and
//! as a test oracle.
//!
//! *Not here:* decoding of write requests (`ingest::decode`, handwritten and seven times faster than these types).

/// The protobuf exposition format.
pub use prometheus_client::encoding::prometheus_protobuf::prometheus_data_model as client;

/// Remote write 1.0 and remote read.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod prometheus {
    include!(concat!(env!("OUT_DIR"), "/prometheus.rs"));
}

/// Remote write 2.0.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod write_v2 {
    include!(concat!(env!("OUT_DIR"), "/io.prometheus.write.v2.rs"));
}

/// The node-to-node API.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/metrolith.v1.rs"));
}
