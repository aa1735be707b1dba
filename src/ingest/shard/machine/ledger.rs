//! What a shard knows of its windows, flushes, deletes and splits, and its encoding in a snapshot.
//!
//! *Not here:* the entries that change it (`machine`).

use std::collections::BTreeMap;

use metrolith_catalog::meta::split::{Split, Splits};
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use metrolith_model::cold::CollectTree;
use metrolith_model::{ShardKey, TenantId};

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
    /// Everything up to this sequence is in the table. The head may keep a part of it until it has left `closed`.
    pub flushed: u64,
    /// Closed, and not yet dropped by all series; ascending sequence.
    pub closed: Vec<ClosedWindow>,
    /// The minimum table version that readers of this shard must use, by tenant. Flushes, deletes, history and imports
    /// raise it.
    pub tables: BTreeMap<String, u64>,
    /// Whether the shard has stopped accepting samples because its epoch has ended.
    pub sealed: bool,
    /// The last delete applied, by tenant.
    pub deletes: BTreeMap<String, AppliedDelete>,
    /// The shard's own splits, by tenant.
    pub splits: BTreeMap<TenantId, Splits>,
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

    /// Whether the shard may create a series. Only for a tenant with a split is its key asked for.
    pub(crate) fn takes(&self, tenant: &TenantId, key: impl FnOnce() -> ShardKey) -> bool {
        let Some(splits) = self.splits.get(tenant) else { return true };
        let key = key();
        splits.iter().all(|split| split.shard_of(key) == split.shard)
    }

    pub fn split_count(&self, tenant: &TenantId) -> u32 {
        self.splits.get(tenant).map_or(0, |splits| splits.len() as u32)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        // The oldest version that holds the ledger. Deletes and splits are allowed only once all nodes read theirs.
        let version = match (self.deletes.is_empty(), self.splits.is_empty()) {
            (true, true) => 2,
            (false, true) => 3,
            (_, false) => 4,
        };
        let mut out = vec![version];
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
        if version > 2 {
            put_varint(&mut out, self.deletes.len() as u64);
        }
        for (tenant, applied) in &self.deletes {
            put_str(&mut out, tenant);
            put_varint(&mut out, applied.version);
            put_varint(&mut out, applied.last_sequence);
        }
        if version > 3 {
            put_varint(&mut out, self.splits.values().map(|splits| splits.len() as u64).sum());
        }
        for (tenant, splits) in &self.splits {
            for split in splits.iter() {
                put_str(&mut out, tenant.as_str());
                split.encode(&mut out);
            }
        }
        out
    }

    /// Also returns the bytes that follow the ledger.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), Malformed> {
        let mut r = ByteReader::new(bytes);
        let version = r.byte("ledger version")?;
        if !(1..=4).contains(&version) {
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
        let mut splits = BTreeMap::<TenantId, Splits>::new();
        for _ in 0..if version > 3 { r.count("splits")? } else { 0 } {
            let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
            splits.entry(tenant).or_default().add(Split::decode(&mut r)?.into());
        }
        Ok((Self { last_sequence, flushed, closed, tables, sealed, deletes, splits }, r.rest()))
    }
}
