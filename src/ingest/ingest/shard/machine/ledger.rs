//! What a shard knows of its windows, flushes and deletes, and its encoding in a snapshot.
//!
//! *Not here:* the entries that change it (`machine`).

use std::collections::BTreeMap;

use crate::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use crate::model::TenantId;
use crate::model::cold::CollectTree;

/// A window that is closed and waits for its blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClosedWindow {
    /// Flush sequence of the shard, from 1, without gaps. Windows of history that were closed together share one.
    pub sequence: u64,
    /// Start of the window, milliseconds.
    pub start: i64,
    /// Tells the closings of one window apart: late samples reopen a window as its next generation.
    pub generation: u32,
}

/// Tracks a shard's closed and flushed windows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The last flush sequence assigned.
    pub last_sequence: u64,
    /// Everything up to this sequence is in the table and no longer in the head.
    pub flushed: u64,
    /// Closed, not flushed; ascending sequence.
    pub closed: Vec<ClosedWindow>,
    /// The minimum table version that readers of this shard must use, by tenant. Flushes, deletes, history and imports
    /// raise it.
    pub tables: BTreeMap<String, u64>,
    /// Whether the shard has stopped accepting samples because its epoch has ended.
    pub sealed: bool,
    /// The last delete applied, by tenant.
    pub deletes: BTreeMap<String, AppliedDelete>,
}

/// The last delete of a tenant that a shard has applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AppliedDelete {
    /// The table version of the delete; 0 before the first.
    pub version: u64,
    /// The shard's last flush sequence when it applied the delete. Flushes up to that sequence may have read the head
    /// earlier, so their blocks may hold the deleted samples.
    pub last_sequence: u64,
}

impl Ledger {
    pub fn last_delete(&self, tenant: &TenantId) -> AppliedDelete {
        self.deletes.get(tenant.as_str()).copied().unwrap_or_default()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        // The first byte is the format version. Write version 2 if there are no deletes, so that earlier releases can
        // read it. Deletes are allowed only once no such release is left.
        let mut out = vec![if self.deletes.is_empty() { 2 } else { 3 }];
        put_varint(&mut out, self.last_sequence);
        put_varint(&mut out, self.flushed);
        put_varint(&mut out, self.closed.len() as u64);
        for window in &self.closed {
            put_varint(&mut out, window.sequence);
            put_zigzag(&mut out, window.start);
            put_varint(&mut out, u64::from(window.generation));
        }
        put_varint(&mut out, self.tables.len() as u64);
        for (tenant, version) in &self.tables {
            put_str(&mut out, tenant);
            put_varint(&mut out, *version);
        }
        out.push(u8::from(self.sealed));
        if !self.deletes.is_empty() {
            put_varint(&mut out, self.deletes.len() as u64);
        }
        for (tenant, applied) in &self.deletes {
            put_str(&mut out, tenant);
            put_varint(&mut out, applied.version);
            put_varint(&mut out, applied.last_sequence);
        }
        out
    }

    /// Also returns the bytes that follow the ledger.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), Malformed> {
        let mut r = ByteReader::new(bytes);
        let version = r.byte("ledger version")?;
        if !(1..=3).contains(&version) {
            return Err(r.malformed("ledger version"));
        }
        let (last_sequence, flushed) = (r.varint("sequence")?, r.varint("sequence")?);
        let n = r.count("windows")?;
        let window = |r: &mut ByteReader<'_>| {
            let (sequence, start) = (r.varint("sequence")?, r.zigzag("window start")?);
            let generation = u32::try_from(r.varint("generation")?).map_err(|_| r.malformed("generation"))?;
            Ok(ClosedWindow { sequence, start, generation })
        };
        let closed = (0..n).map(|_| window(&mut r)).collect::<Result<_, _>>()?;
        let n = r.count("tables")?;
        let table = |r: &mut ByteReader<'_>| Ok((r.str("tenant")?.to_owned(), r.varint("version")?));
        let tables = (0..n).map(|_| table(&mut r)).collect_tree::<Result<_, _>>()?;
        // Version 1 has no sealed flag.
        let sealed = version > 1 && r.byte("sealed")? != 0;
        let n = if version > 2 { r.count("deletes")? } else { 0 };
        let delete = |r: &mut ByteReader<'_>| {
            let tenant = r.str("tenant")?.to_owned();
            Ok((tenant, AppliedDelete { version: r.varint("delete")?, last_sequence: r.varint("sequence")? }))
        };
        let deletes = (0..n).map(|_| delete(&mut r)).collect_tree::<Result<_, _>>()?;
        Ok((Self { last_sequence, flushed, closed, tables, sealed, deletes }, r.rest()))
    }
}
