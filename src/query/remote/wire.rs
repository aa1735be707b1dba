//! Wire format of remote head reads: the request, and the pieces in which the response is streamed.
//!
//! *Invariants:* decompressed data never exceeds its declared size or the message size limit.
//!
//! *Not here:* the encoding of a part (`head`), the client (`query::remote::heads_client`), the server
//! (`query::remote::heads_server`).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;

use crate::head::{HeadPartKind, RestoreError};
use crate::model::{MatchOp, Matcher, NodeId, TenantId, TimeRange};
use crate::peers::{MESSAGE_BYTES, PeerError, compress_zstd, decompress_zstd};
use crate::proto::v1::label_matcher::Op;
use crate::proto::v1::read_head_request::Want as WantWire;
use crate::proto::v1::{EvaluatePiece, EvaluateRequest, HeadPiece, LabelMatcher, ReadHeadRequest};
use crate::raft::GroupId;

/// Sends an `Evaluate` request to a node.
pub type EvaluateRpc =
    Arc<dyn Fn(NodeId, EvaluateRequest) -> BoxStream<'static, Result<EvaluatePiece, PeerError>> + Send + Sync>;

/// Describes the data to read from each head.
#[derive(Clone, Copy)]
pub(crate) struct HeadQuery<'a> {
    pub(crate) tenant: &'a TenantId,
    pub(crate) want: HeadPartKind<'a>,
    pub(crate) matchers: &'a [Matcher],
    pub(crate) range: TimeRange,
}

impl<'a> HeadQuery<'a> {
    /// Builds a query with no matchers and an unbounded range.
    pub(crate) fn all(tenant: &'a TenantId, want: HeadPartKind<'a>) -> Self {
        Self { tenant, want, matchers: &[], range: TimeRange::all() }
    }
}

/// The reason a piece cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MalformedPiece {
    /// The declared size exceeds the message size limit.
    #[error("a piece of {0} bytes exceeds the message size limit")]
    TooLarge(u32),
    /// Decompression within the declared size failed.
    #[error("decompress {0} bytes")]
    Compressed(u32, #[source] std::io::Error),
    /// The data is shorter than declared.
    #[error("a piece of {0} bytes has {1}")]
    Length(u32, usize),
    /// The data is not a valid head part.
    #[error("{0}")]
    Part(#[from] RestoreError),
}

/// Encodes a head query for a caller with `max_bytes` of budget left.
pub(crate) fn encode_request(group: GroupId, query: HeadQuery<'_>, max_bytes: u64) -> ReadHeadRequest {
    let (want, name) = match query.want {
        HeadPartKind::Samples => (WantWire::Samples, ""),
        HeadPartKind::Labels => (WantWire::Labels, ""),
        HeadPartKind::Names => (WantWire::Names, ""),
        HeadPartKind::Values(name) => (WantWire::Values, name),
        HeadPartKind::Exemplars => (WantWire::Exemplars, ""),
        HeadPartKind::Counts => (WantWire::Counts, ""),
        HeadPartKind::Metadata(Some(metric)) => (WantWire::MetadataOf, metric),
        HeadPartKind::Metadata(None) => (WantWire::Metadata, ""),
        HeadPartKind::Tenant => (WantWire::Tenant, ""),
    };
    ReadHeadRequest {
        group: group.0,
        tenant: query.tenant.as_str().to_owned(),
        want: want.into(),
        name: name.to_owned(),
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
    want: WantWire,
    name: String,
}

impl DecodedHeadQuery {
    pub(crate) fn of(request: ReadHeadRequest) -> Result<Self, String> {
        let want =
            WantWire::try_from(request.want).map_err(|_| format!("head read kind {} is unknown", request.want))?;
        let matchers = request.matchers.iter().map(matcher_from_wire).collect::<Result<_, _>>()?;
        // Not `TimeRange::new`: an empty range is valid and matches nothing.
        let range = TimeRange { start: request.start, end: request.end };
        Ok(Self { tenant: TenantId::new(&request.tenant)?, matchers, range, want, name: request.name })
    }

    pub(crate) fn want(&self) -> HeadPartKind<'_> {
        match self.want {
            WantWire::Samples => HeadPartKind::Samples,
            WantWire::Labels => HeadPartKind::Labels,
            WantWire::Names => HeadPartKind::Names,
            WantWire::Values => HeadPartKind::Values(&self.name),
            WantWire::Exemplars => HeadPartKind::Exemplars,
            WantWire::Counts => HeadPartKind::Counts,
            WantWire::MetadataOf => HeadPartKind::Metadata(Some(&self.name)),
            WantWire::Metadata => HeadPartKind::Metadata(None),
            WantWire::Tenant => HeadPartKind::Tenant,
        }
    }
}

fn matcher_to_wire(m: &Matcher) -> LabelMatcher {
    let op = match m.op {
        MatchOp::Equal => Op::Equal,
        MatchOp::NotEqual => Op::NotEqual,
        MatchOp::Regex => Op::Regex,
        MatchOp::NotRegex => Op::NotRegex,
    };
    LabelMatcher { name: m.name.to_string(), op: op.into(), value: m.value.to_string() }
}

fn matcher_from_wire(m: &LabelMatcher) -> Result<Matcher, String> {
    let op = match Op::try_from(m.op).map_err(|_| format!("comparison {} of a matcher is unknown", m.op))? {
        Op::Equal => MatchOp::Equal,
        Op::NotEqual => MatchOp::NotEqual,
        Op::Regex => MatchOp::Regex,
        Op::NotRegex => MatchOp::NotRegex,
    };
    Matcher::accepted(&m.name, op, &m.value)
}

/// Wraps `data` in a piece, compressed if that saves an eighth.
pub(crate) fn pack(data: Vec<u8>) -> HeadPiece {
    let (data, raw_bytes) = compress(data);
    HeadPiece { data, raw_bytes, ..HeadPiece::default() }
}

/// Memory needed for a piece: its wire size plus its decompressed size.
pub(crate) fn len(piece: &HeadPiece) -> u64 {
    piece.data.len() as u64 + u64::from(piece.raw_bytes)
}

/// Inverse of [`pack`].
pub(crate) fn unpack(piece: &HeadPiece) -> Result<Cow<'_, [u8]>, MalformedPiece> {
    decompress(&piece.data, piece.raw_bytes)
}

/// Compresses `data` if that saves an eighth. Also returns the original length, or 0 if left uncompressed.
pub(crate) fn compress(data: Vec<u8>) -> (Bytes, u32) {
    match (compress_zstd(&data), u32::try_from(data.len())) {
        (Some(packed), Ok(raw_bytes)) => (packed.into(), raw_bytes),
        _ => (data.into(), 0),
    }
}

/// Inverse of [`compress`].
pub(crate) fn decompress(data: &[u8], raw: u32) -> Result<Cow<'_, [u8]>, MalformedPiece> {
    if raw == 0 {
        return Ok(Cow::Borrowed(data));
    }
    if raw as usize > MESSAGE_BYTES {
        return Err(MalformedPiece::TooLarge(raw));
    }
    let data = decompress_zstd(data, raw as usize).map_err(|e| MalformedPiece::Compressed(raw, e))?;
    if data.len() == raw as usize { Ok(Cow::Owned(data)) } else { Err(MalformedPiece::Length(raw, data.len())) }
}
