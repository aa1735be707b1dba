//! Encoding primitives for meta's entries, replies and snapshots: varints and length-prefixed strings.
//!
//! *Invariants:* decoding is safe on any input: lengths are checked against the remaining bytes before allocating.
//!
//! *Not here:* the meaning of the fields (`command`, `state`).

use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::split::Split;
use metrolith_config::LimitValues;
use metrolith_model::TenantId;
use metrolith_model::codec::ByteReader;
use metrolith_model::codec::{VarintError, put_varint, read_varint, unzigzag, zigzag};
use metrolith_model::cold::CollectTree;

/// A decoding error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MetaDecodeError {
    /// The input ends prematurely.
    #[error("unexpected end of input")]
    Truncated,
    /// A number does not fit its type, or a replica id is missing or not 8 bytes long.
    #[error("a number is too long")]
    Number,
    /// A string is not UTF-8 or not a valid tenant name, or a UUID is not 16 bytes long.
    #[error("a string is malformed")]
    Text,
    /// An unknown kind of entry or an unknown format version.
    #[error("unknown kind or version {0}")]
    Unknown(u64),
    #[error("trailing bytes")]
    TrailingBytes,
    #[error("checksum does not match")]
    Checksum,
}

/// Writes fields one after another.
#[derive(Default)]
pub struct FieldWriter(pub Vec<u8>);

impl FieldWriter {
    pub(super) fn split(&mut self, split: &Split) -> &mut Self {
        split.encode(&mut self.0);
        self
    }

    pub(super) fn tenants(&mut self, tenants: &BTreeSet<TenantId>) -> &mut Self {
        self.number(tenants.len() as u64);
        tenants.iter().fold(self, |w, tenant| w.text(tenant.as_str()))
    }

    pub(super) fn widths(&mut self, widths: &BTreeMap<TenantId, u32>) -> &mut Self {
        self.number(widths.len() as u64);
        widths.iter().fold(self, |w, (tenant, width)| w.text(tenant.as_str()).number(u64::from(*width)))
    }

    pub(super) fn limits(&mut self, values: &LimitValues) -> &mut Self {
        self.number(values.len() as u64);
        values.iter().fold(self, |w, (name, value)| w.text(name).text(value))
    }

    /// Writes an unsigned number as LEB128.
    pub fn number(&mut self, n: u64) -> &mut Self {
        put_varint(&mut self.0, n);
        self
    }

    /// Writes a signed number in zigzag encoding.
    pub fn signed(&mut self, n: i64) -> &mut Self {
        self.number(zigzag(n))
    }

    /// Writes 0 for `None`, otherwise the number plus one.
    pub fn optional(&mut self, n: Option<u64>) -> &mut Self {
        // Versions and sequences start at 0 and increase by one, so they never reach u64::MAX.
        self.number(n.map_or(0, |n| n.saturating_add(1)))
    }

    /// Writes length-prefixed bytes.
    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
        self
    }

    /// Writes a length-prefixed string.
    pub fn text(&mut self, text: &str) -> &mut Self {
        self.bytes(text.as_bytes())
    }
}

/// Reads fields one after another.
pub struct FieldReader(pub Bytes);

impl FieldReader {
    pub(super) fn split(&mut self) -> Result<Arc<Split>, MetaDecodeError> {
        let mut r = ByteReader::new(&self.0);
        let split = Split::decode(&mut r).map_err(|_| MetaDecodeError::Truncated)?;
        self.0 = self.0.slice(self.0.len() - r.rest().len()..);
        Ok(Arc::new(split))
    }

    pub(super) fn tenants(&mut self) -> Result<BTreeSet<TenantId>, MetaDecodeError> {
        (0..self.count()?).map(|_| self.tenant()).collect_tree()
    }

    pub(super) fn widths(&mut self) -> Result<BTreeMap<TenantId, u32>, MetaDecodeError> {
        (0..self.count()?).map(|_| Ok((self.tenant()?, self.number32()?))).collect_tree()
    }

    pub(super) fn limits(&mut self) -> Result<LimitValues, MetaDecodeError> {
        (0..self.count()?).map(|_| Ok((self.text()?, self.text()?))).collect_tree()
    }

    /// See [`FieldWriter::number`].
    pub fn number(&mut self) -> Result<u64, MetaDecodeError> {
        read_varint(|| self.0.try_get_u8().ok()).map_err(|e| match e {
            VarintError::Truncated => MetaDecodeError::Truncated,
            VarintError::Overflow => MetaDecodeError::Number,
        })
    }

    /// See [`FieldWriter::signed`].
    pub fn signed(&mut self) -> Result<i64, MetaDecodeError> {
        self.number().map(unzigzag)
    }

    /// See [`FieldWriter::optional`].
    pub fn optional(&mut self) -> Result<Option<u64>, MetaDecodeError> {
        Ok(self.number()?.checked_sub(1))
    }

    /// Reads a number that must fit in 32 bits.
    pub fn number32(&mut self) -> Result<u32, MetaDecodeError> {
        u32::try_from(self.number()?).map_err(|_| MetaDecodeError::Number)
    }

    /// Reads an item count. Each item takes at least one byte, so the count cannot exceed the remaining bytes.
    pub fn count(&mut self) -> Result<usize, MetaDecodeError> {
        let n = self.number()?;
        if n > self.0.len() as u64 { Err(MetaDecodeError::Truncated) } else { Ok(n as usize) }
    }

    /// See [`FieldWriter::bytes`]; shares the buffer.
    pub fn bytes(&mut self) -> Result<Bytes, MetaDecodeError> {
        let len = self.count()?;
        Ok(self.0.split_to(len))
    }

    /// See [`FieldWriter::text`].
    pub fn text(&mut self) -> Result<String, MetaDecodeError> {
        String::from_utf8(self.bytes()?.into()).map_err(|_| MetaDecodeError::Text)
    }

    pub fn tenant(&mut self) -> Result<TenantId, MetaDecodeError> {
        TenantId::new(&self.text()?).map_err(|_| MetaDecodeError::Text)
    }

    /// Reads 16 length-prefixed bytes.
    pub fn uuid(&mut self) -> Result<uuid::Uuid, MetaDecodeError> {
        uuid::Uuid::from_slice(&self.bytes()?).map_err(|_| MetaDecodeError::Text)
    }

    /// Reads 16 or 0 length-prefixed bytes.
    pub fn optional_uuid(&mut self) -> Result<Option<uuid::Uuid>, MetaDecodeError> {
        let bytes = self.bytes()?;
        if bytes.is_empty() {
            return Ok(None);
        }
        uuid::Uuid::from_slice(&bytes).map(Some).map_err(|_| MetaDecodeError::Text)
    }

    /// Checks that nothing is left.
    pub fn end(&self) -> Result<(), MetaDecodeError> {
        if self.0.is_empty() { Ok(()) } else { Err(MetaDecodeError::TrailingBytes) }
    }
}
