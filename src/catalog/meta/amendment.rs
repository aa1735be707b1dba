//! The commands from protocol level 12. The earlier ones are in [`Command`].
//!
//! ```text
//! kinds    25 set replication, 26 follow a table, 27 set the end of a drill, 28 forget a table,
//!          29 init with all tenants at home (level 14), 30 reshard with widths (level 14),
//!          31 set the restrictions of the web configuration (level 15),
//!          32 set the founders (level 15),
//!          33 set the end of a tenant's drill (level 15),
//!          34 split a shard for a tenant (level 15),
//!          35 set a tenant's limits if they have a version (level 15)
//! ```
//!
//! *Invariants:* a node proposes one only once all nodes have its level.
//!
//! *Not here:* their effects (`state`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::codec::{FieldWriter, MetaDecodeError};
use super::command::{VERSION, decode_epoch, decode_init, encode_epoch, encode_init, open};
use super::editor::to_error;
use super::shard_map::Widths;
use super::split::Split;
use super::{Client, Command, Init, MetaReply, Placement, Refusal, State, Table};
use metrolith_config::LimitValues;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::Error;
use metrolith_model::{Epoch, TenantId};

#[derive(Debug, Clone, PartialEq)]
pub enum Amendment {
    SetReplication(u32),
    /// On a read-only node, records a version that the bucket's owner has written.
    FollowTable {
        tenant: TenantId,
        id: String,
        version: u64,
    },
    /// Only in a cluster that began as a drill, and so at level 13 or later.
    SetDrillEnd(i64),
    SetTenantDrillEnd(TenantId, i64),
    /// On a read-only node, drops a table that the restored bucket lacks.
    ForgetTable(TenantId),
    /// Like [`Command::Init`], but no tenant is spread.
    InitAtHome(Box<Init>),
    /// Like [`Command::Reshard`], with the width of each tenant that has more than one shard.
    Reshard {
        epoch: Epoch,
        shards: Vec<Placement>,
        widths: BTreeMap<TenantId, u32>,
    },
    SetRestrictions(Bytes),
    /// Begins the founding of a cluster, or ends it with 0. Only in a cluster that began at level 15 or later.
    SetFounders(u32),
    Split {
        epoch: Epoch,
        tenant: TenantId,
        split: Arc<Split>,
    },
    /// Like [`Command::SetLimits`], unless the limits have another [version](super::tenant_limits::version_of).
    SetLimitsIf {
        tenant: TenantId,
        values: LimitValues,
        version: u64,
    },
}

/// The entry that starts an epoch, in the oldest format that can hold its widths.
pub fn epoch_entry(epoch: Epoch, shards: Vec<Placement>, widths: Widths) -> Bytes {
    match widths {
        Some(widths) if widths.values().any(|width| (*width as usize) < shards.len()) => {
            Amendment::Reshard { epoch, shards, widths }.encode()
        }
        _ => Command::Reshard { epoch, shards, spread: widths.map(|it| it.into_keys().collect_tree()) }.encode(),
    }
}

impl Amendment {
    pub fn encode(&self) -> Bytes {
        let mut w = FieldWriter::default();
        match self {
            Self::SetDrillEnd(end_ms) => w.number(VERSION).number(27).signed(*end_ms),
            Self::SetFounders(nodes) => w.number(VERSION).number(32).number(u64::from(*nodes)),
            Self::SetTenantDrillEnd(tenant, end_ms) => {
                w.number(VERSION).number(33).text(tenant.as_str()).signed(*end_ms)
            }
            Self::Split { epoch, tenant, split } => {
                w.number(VERSION).number(34).number(epoch.0).text(tenant.as_str()).split(split)
            }
            Self::SetLimitsIf { tenant, values, version } => {
                w.number(VERSION).number(35).text(tenant.as_str()).limits(values).number(*version)
            }
            Self::ForgetTable(tenant) => w.number(VERSION).number(28).text(tenant.as_str()),
            Self::SetRestrictions(encoded) => w.number(VERSION).number(31).bytes(encoded),
            Self::SetReplication(copies) => w.number(VERSION).number(25).number(u64::from(*copies)),
            Self::FollowTable { tenant, id, version } => {
                w.number(VERSION).number(26).text(tenant.as_str()).text(id).number(*version)
            }
            Self::InitAtHome(init) => {
                encode_init(w.number(VERSION).number(29), init);
                &mut w
            }
            Self::Reshard { epoch, shards, widths } => {
                encode_epoch(w.number(VERSION).number(30), *epoch, shards).widths(widths)
            }
        };
        w.0.into()
    }

    pub fn decode(entry: &Bytes) -> Result<Self, MetaDecodeError> {
        let mut r = open(entry)?;
        let amendment = match r.number()? {
            25 => Self::SetReplication(r.number32()?),
            26 => Self::FollowTable { tenant: r.tenant()?, id: r.text()?, version: r.number()? },
            27 => Self::SetDrillEnd(r.signed()?),
            28 => Self::ForgetTable(r.tenant()?),
            29 => Self::InitAtHome(Box::new(decode_init(&mut r, false)?)),
            30 => {
                let (epoch, shards) = decode_epoch(&mut r)?;
                Self::Reshard { epoch, shards, widths: r.widths()? }
            }
            31 => Self::SetRestrictions(r.bytes()?),
            32 => Self::SetFounders(r.number32()?),
            33 => Self::SetTenantDrillEnd(r.tenant()?, r.signed()?),
            34 => Self::Split { epoch: Epoch(r.number()?), tenant: r.tenant()?, split: r.split()? },
            35 => Self::SetLimitsIf { tenant: r.tenant()?, values: r.limits()?, version: r.number()? },
            kind => return Err(MetaDecodeError::Unknown(kind)),
        };
        r.end().map(|()| amendment)
    }

    pub(super) fn apply(self, state: &mut State) -> MetaReply {
        match self {
            Self::InitAtHome(init) => return state.init_at_home(*init).unwrap_or_else(MetaReply::Refused),
            Self::Reshard { epoch, shards, widths } => {
                return state.reshard_with_widths(epoch, shards, widths).unwrap_or_else(MetaReply::Refused);
            }
            Self::SetLimitsIf { tenant, values, version } => {
                return match state.may_set_limits(&tenant, &values, version) {
                    true => state.set_limits(tenant, values),
                    false => MetaReply::Refused(Refusal::Conflict("the limits have another version".into())),
                };
            }
            Self::Split { epoch, tenant, split } => state.add_split(epoch, tenant, split),
            Self::SetRestrictions(encoded) => state.restrictions = encoded,
            Self::SetDrillEnd(end_ms) => state.set_drill_end(end_ms),
            Self::SetFounders(nodes) => state.set_founders(nodes),
            Self::SetTenantDrillEnd(tenant, end_ms) => state.set_tenant_drill_end(&tenant, end_ms),
            Self::ForgetTable(tenant) => drop(state.tables.remove(&tenant)),
            Self::SetReplication(copies) => state.replication = copies.max(1),
            Self::FollowTable { tenant, id, version } => {
                let table = Table { id, version: Some(version), copied: Some(version), ..Table::default() };
                state.tables.insert(tenant, Arc::new(table));
            }
        }
        MetaReply::Done
    }

    #[metrolith_macros::boxed]
    pub async fn propose(&self, meta: &Client) -> Result<(), Error> {
        meta.propose_entry(self.encode()).await.map(drop).map_err(to_error)
    }
}

/// For the fuzz target. Returns whether `entry` is an amendment.
#[cfg(any(test, feature = "testkit"))]
pub fn decode_arbitrary(entry: &[u8]) -> bool {
    let Ok(amendment) = Amendment::decode(&Bytes::copy_from_slice(entry)) else { return false };
    assert_eq!(Amendment::decode(&amendment.encode()).ok(), Some(amendment), "BUG: an amendment does not read back");
    true
}
