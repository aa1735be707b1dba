//! Protobuf types: our own, and upstream's (generated from `proto/vendor` or re-exported from `prometheus-client`).
//!
//! *Invariants:* upstream's types are used for encoding (load generator, self-monitoring, remote read, federation) and
//! as a test oracle.
//!
//! *Not here:* decoding of write requests (`ingest::decode`, handwritten and seven times faster than these types).

pub mod compressed;
mod fields;
pub mod wire;

use prost::Message;
use prost::encoding::{WireType, double, encode_key, encode_varint, message};

use metrolith_model::error::{Error, Kind};

/// The protobuf exposition format.
pub use prometheus_client::encoding::prometheus_protobuf::prometheus_data_model as client;

/// Remote write 1.0 and remote read.
#[allow(clippy::all, clippy::pedantic)]
pub mod prometheus {
    include!(concat!(env!("OUT_DIR"), "/prometheus.rs"));
}

/// Remote write 2.0.
#[allow(clippy::all, clippy::pedantic)]
pub mod write_v2 {
    include!(concat!(env!("OUT_DIR"), "/io.prometheus.write.v2.rs"));
}

/// The node-to-node API.
#[allow(clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/metrolith.v1.rs"));

    pub use exchange_request::Payload as RequestPayload;
    pub use exchange_response::Payload as ResponsePayload;
}

/// What the write path keeps in the alerting group.
#[allow(clippy::all, clippy::pedantic)]
pub mod ingest {
    include!(concat!(env!("OUT_DIR"), "/metrolith.v1.ingest.rs"));
}

/// What scraping nodes ask each other.
#[allow(clippy::all, clippy::pedantic)]
pub mod scrape {
    include!(concat!(env!("OUT_DIR"), "/metrolith.v1.scrape.rs"));
}

/// Appends `content` as the field `tag`, keeping the sign of `value`, which is its double field `value_tag`. prost omits
/// a double that equals 0, and so turns -0 into 0.
pub fn encode_signed(tag: u32, content: &impl Message, (value_tag, value): (u32, f64), out: &mut Vec<u8>) {
    if value != 0.0 || value.is_sign_positive() {
        return message::encode(tag, content, out);
    }
    let mut encoded = content.encode_to_vec();
    double::encode(value_tag, &value, &mut encoded);
    encode_nested(tag, &encoded, out);
}

/// Appends an encoded message as the field `tag`.
pub fn encode_nested(tag: u32, encoded: &[u8], out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(encoded.len() as u64, out);
    out.extend_from_slice(encoded);
}

impl v1::SeriesGroup {
    pub fn add(&mut self, claim: v1::SeriesClaim) {
        self.wanted += claim.series;
        self.claims.push(claim);
    }
}

impl v1::Failure {
    /// A failure without a leader hint.
    pub fn new(kind: impl Into<v1::failure::Kind>, message: String) -> Self {
        Self { kind: kind.into().into(), message, leader_replica: 0, leader_node: 0 }
    }
}

impl From<&Error> for v1::Failure {
    fn from(e: &Error) -> Self {
        Self::new(e.kind, e.message.clone())
    }
}

impl From<Kind> for v1::failure::Kind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Unavailable | Kind::Cancelled => Self::Unavailable,
            Kind::NotFound => Self::NotFound,
            Kind::Limited | Kind::Expired => Self::Limited,
            Kind::Invalid => Self::Invalid,
            Kind::Corrupt | Kind::Internal => Self::Internal,
        }
    }
}
