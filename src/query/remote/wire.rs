//! Wire format of remote head reads: the request, and the replies in which the response is streamed.
//!
//! *Terms:* a *part* is the extract of a head that one request asks for, such as the samples or the label names of the
//! matching series.
//!
//! *Invariants:* decompressed data never exceeds its declared size or the message size limit.
//!
//! *Not here:* the encoding of a part (`head`), the client (`query::remote::heads_client`), the server
//! (`query::remote::heads_server`).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;

use metrolith_formats::proto::v1::label_matcher::Op;
use metrolith_formats::proto::v1::read_head_request::Kind as WirePartKind;
use metrolith_formats::proto::v1::{EvaluateReply, EvaluateRequest, LabelMatcher, ReadHeadReply, ReadHeadRequest};
use metrolith_model::{MatchOp, Matcher, NodeId, TenantId, TimeRange};
use metrolith_raft::GroupId;
use metrolith_raft::peers::{MESSAGE_BYTES, PeerError, compress_zstd, decompress_zstd};
use metrolith_storage::head::{HeadPartKind, Reduction, RestoreError};

/// Sends an `Evaluate` request to a node.
pub type EvaluateRpc =
    Arc<dyn Fn(NodeId, EvaluateRequest) -> BoxStream<'static, Result<EvaluateReply, PeerError>> + Send + Sync>;

/// The `name` with which a request for a tenant asks for its watermark. Earlier releases ignore it, and would reject a
/// part that has a watermark.
const WITH_WATERMARK: &str = "watermark";

/// Describes the data to read from each head.
#[derive(Clone, Copy)]
pub(crate) struct HeadQuery<'a> {
    pub(crate) tenant: &'a TenantId,
    pub(crate) kind: HeadPartKind<'a>,
    /// Travels in the request's `name`, which earlier releases ignore for these kinds.
    pub(crate) reduction: Option<Reduction<'a>>,
    pub(crate) matchers: &'a [Matcher],
    pub(crate) range: TimeRange,
}

impl<'a> HeadQuery<'a> {
    /// Builds a query with no matchers and an unbounded range.
    pub(crate) fn all(tenant: &'a TenantId, kind: HeadPartKind<'a>) -> Self {
        Self { tenant, kind, reduction: None, matchers: &[], range: TimeRange::all() }
    }
}

/// The reason a reply cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MalformedReply {
    /// The declared size exceeds the message size limit.
    #[error("a reply of {0} bytes exceeds the message size limit")]
    TooLarge(u32),
    /// Decompression within the declared size failed.
    #[error("decompress {0} bytes")]
    Compressed(u32, #[source] std::io::Error),
    /// The data is shorter than declared.
    #[error("a reply of {0} bytes has {1} after decompression")]
    Length(u32, usize),
    /// The data is not a valid head part.
    #[error(transparent)]
    Part(#[from] RestoreError),
}

/// Encodes a head query for a caller with `max_bytes` of budget left.
pub(crate) fn encode_request(group: GroupId, query: HeadQuery<'_>, max_bytes: u64) -> ReadHeadRequest {
    let (kind, name) = match query.kind {
        HeadPartKind::Samples => (WirePartKind::Samples, ""),
        HeadPartKind::Labels => (WirePartKind::Labels, ""),
        HeadPartKind::Names => (WirePartKind::Names, ""),
        HeadPartKind::Values(name) => (WirePartKind::Values, name),
        HeadPartKind::Exemplars => (WirePartKind::Exemplars, ""),
        HeadPartKind::Counts => (WirePartKind::Counts, ""),
        HeadPartKind::Metadata(Some(metric)) => (WirePartKind::MetadataOf, metric),
        HeadPartKind::Metadata(None) => (WirePartKind::Metadata, ""),
        HeadPartKind::Tenant => (WirePartKind::Tenant, WITH_WATERMARK),
    };
    ReadHeadRequest {
        group: group.0,
        tenant: query.tenant.as_str().to_owned(),
        kind: kind.into(),
        name: match query.reduction {
            None => name.to_owned(),
            Some(Reduction::PairCounts(label)) => format!("pairs:{}", label.unwrap_or_default()),
            Some(Reduction::Outlines(label)) => format!("outlines:{label}"),
            Some(Reduction::First(limit)) => format!("first:{limit}"),
        },
        matchers: query.matchers.iter().map(matcher_to_wire).collect(),
        start: query.range.start,
        end: query.range.end,
        max_bytes,
    }
}

/// A validated `ReadHeadRequest`.
pub(crate) struct DecodedHeadQuery {
    pub(crate) tenant: TenantId,
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) range: TimeRange,
    kind: WirePartKind,
    name: String,
}

impl DecodedHeadQuery {
    pub(crate) fn of(request: ReadHeadRequest) -> Result<Self, String> {
        let kind =
            WirePartKind::try_from(request.kind).map_err(|_| format!("head read kind {} is unknown", request.kind))?;
        let matchers = request.matchers.iter().map(matcher_from_wire).collect::<Result<_, _>>()?;
        // Not `TimeRange::new`: an empty range is valid and matches nothing.
        let range = TimeRange { start: request.start, end: request.end };
        Ok(Self { tenant: TenantId::new(&request.tenant)?, matchers, range, kind, name: request.name })
    }

    pub(crate) fn wants_watermark(&self) -> bool {
        self.kind == WirePartKind::Tenant && self.name == WITH_WATERMARK
    }

    pub(crate) fn reduction(&self) -> Option<Reduction<'_>> {
        match (self.kind, self.name.split_once(':')?) {
            (WirePartKind::Counts, ("pairs", "")) => Some(Reduction::PairCounts(None)),
            (WirePartKind::Counts, ("pairs", label)) => Some(Reduction::PairCounts(Some(label))),
            (WirePartKind::Samples, ("outlines", label)) => Some(Reduction::Outlines(label)),
            (WirePartKind::Labels, ("first", limit)) => limit.parse().ok().map(Reduction::First),
            _ => None,
        }
    }

    pub(crate) fn kind(&self) -> HeadPartKind<'_> {
        match self.kind {
            WirePartKind::Samples => HeadPartKind::Samples,
            WirePartKind::Labels => HeadPartKind::Labels,
            WirePartKind::Names => HeadPartKind::Names,
            WirePartKind::Values => HeadPartKind::Values(&self.name),
            WirePartKind::Exemplars => HeadPartKind::Exemplars,
            WirePartKind::Counts => HeadPartKind::Counts,
            WirePartKind::MetadataOf => HeadPartKind::Metadata(Some(&self.name)),
            WirePartKind::Metadata => HeadPartKind::Metadata(None),
            WirePartKind::Tenant => HeadPartKind::Tenant,
        }
    }
}

pub(crate) fn matcher_to_wire(m: &Matcher) -> LabelMatcher {
    let op = match m.op {
        MatchOp::Equal => Op::Equal,
        MatchOp::NotEqual => Op::NotEqual,
        MatchOp::Regex => Op::Regex,
        MatchOp::NotRegex => Op::NotRegex,
    };
    LabelMatcher { name: m.name.to_string(), op: op.into(), value: m.value.to_string() }
}

pub(crate) fn matcher_from_wire(m: &LabelMatcher) -> Result<Matcher, String> {
    let op = match Op::try_from(m.op).map_err(|_| format!("matcher operator {} is unknown", m.op))? {
        Op::Equal => MatchOp::Equal,
        Op::NotEqual => MatchOp::NotEqual,
        Op::Regex => MatchOp::Regex,
        Op::NotRegex => MatchOp::NotRegex,
    };
    Matcher::accepted(&m.name, op, &m.value)
}

/// Wraps `data` in a reply, compressed if that shrinks it by at least an eighth.
pub(crate) fn pack(data: Vec<u8>) -> ReadHeadReply {
    let (data, raw_bytes) = compress(data);
    ReadHeadReply { data, raw_bytes, ..ReadHeadReply::default() }
}

/// Memory needed for a reply: its wire size plus its decompressed size.
pub(crate) fn memory_bytes(reply: &ReadHeadReply) -> u64 {
    reply.data.len() as u64 + u64::from(reply.raw_bytes)
}

/// Inverse of [`pack`].
pub(crate) fn unpack(reply: &ReadHeadReply) -> Result<Cow<'_, [u8]>, MalformedReply> {
    decompress(&reply.data, reply.raw_bytes)
}

/// Compresses `data` if that saves an eighth. Also returns the original length, or 0 if left uncompressed.
pub(crate) fn compress(data: Vec<u8>) -> (Bytes, u32) {
    match (compress_zstd(&data), u32::try_from(data.len())) {
        (Some(packed), Ok(raw_bytes)) => (packed.into(), raw_bytes),
        _ => (data.into(), 0),
    }
}

/// Inverse of [`compress`].
pub(crate) fn decompress(data: &[u8], raw_bytes: u32) -> Result<Cow<'_, [u8]>, MalformedReply> {
    if raw_bytes == 0 {
        return Ok(Cow::Borrowed(data));
    }
    if raw_bytes as usize > MESSAGE_BYTES {
        return Err(MalformedReply::TooLarge(raw_bytes));
    }
    let data = decompress_zstd(data, raw_bytes as usize).map_err(|e| MalformedReply::Compressed(raw_bytes, e))?;
    if data.len() == raw_bytes as usize {
        Ok(Cow::Owned(data))
    } else {
        Err(MalformedReply::Length(raw_bytes, data.len()))
    }
}
