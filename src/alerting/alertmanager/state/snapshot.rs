//! The Alertmanager's section of a snapshot, written and read in parts because it may be large.
//!
//! *Invariants:* an unused Alertmanager writes no byte.
//!
//! *Not here:* the rest of the snapshot (`alerting::replicated::snapshot`).

use std::io::{self, Write};
use std::sync::Arc;

use prost::Message;

use super::codec::{AlertDecoder, decode_config, decode_object, decode_silence, encode_alert, encode_object};
use super::data::{Objects, State, TenantState};
use crate::alertmanager::messages::{Group, Section, Shared, SnapshotPart};
use metrolith_model::codec::Malformed;
use metrolith_model::cold::CollectTree;
use metrolith_model::{NodeId, TenantId};
use metrolith_rules::alertmanager::silence::Silence;

/// How many alerts, silences and groups one part holds, of each.
const PART_ITEMS: usize = 1024;

impl State {
    /// Appends to the encoded sections of a snapshot. Protobuf reads concatenated messages as one.
    pub(crate) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let digests = self.file_digests.iter().map(|(node, digest)| (node.0, digest.to_le_bytes().into()));
        let shared = Shared {
            file: self.file.as_deref().map(Into::into),
            file_digests: digests.collect(),
            dispatchers: self.dispatchers.iter().map(|node| node.0).collect(),
            pulse_ms: self.pulse_ms,
            grace_until_ms: self.grace_until_ms,
        };
        if shared != Shared::default() {
            write_part(&SnapshotPart { shared: Some(shared), ..SnapshotPart::default() }, out)?;
        }
        self.tenants.iter().try_for_each(|(tenant, state)| write_tenant(tenant, state, out))
    }

    /// Reads the state from the encoded sections of a snapshot.
    pub(crate) fn read(sections: &[u8]) -> Result<Self, Malformed> {
        let malformed = || Malformed { what: "the Alertmanager's section", at: 0 };
        let (mut state, mut decoder) = (Self::default(), AlertDecoder::default());
        for part in Section::decode(sections).map_err(|_| malformed())?.parts {
            let part = SnapshotPart::decode(part.as_slice()).map_err(|_| malformed())?;
            match part.shared {
                Some(shared) => state.read_shared(shared),
                None => state.read_tenant(part, &mut decoder),
            }
            .ok_or_else(malformed)?;
        }
        Ok(state)
    }

    fn read_shared(&mut self, shared: Shared) -> Option<()> {
        for (node, digest) in shared.file_digests {
            self.file_digests.insert(NodeId(node), u128::from_le_bytes(digest.try_into().ok()?));
        }
        self.file = shared.file.map(decode_config);
        self.dispatchers = shared.dispatchers.into_iter().map(NodeId).collect();
        (self.pulse_ms, self.grace_until_ms) = (shared.pulse_ms, shared.grace_until_ms);
        Some(())
    }

    fn read_tenant(&mut self, part: SnapshotPart, decoder: &mut AlertDecoder) -> Option<()> {
        self.change(&TenantId::new(&part.tenant).ok()?, |state| {
            state.config = part.config.map(decode_config).or(state.config.take());
            if !part.objects.is_empty() {
                state.objects = Arc::new(Objects::new(part.objects.into_iter().map(decode_object).collect_tree()));
            }
            for alert in &part.alerts {
                state.insert_alert(Arc::new(decoder.decode(alert, None)?));
            }
            for silence in part.silences {
                state.insert_silence(Arc::new(decode_silence(silence)?));
            }
            for group in &part.groups {
                // A clone drops the spare capacity of decoding.
                state.groups.insert(group.id, Arc::new(group.clone()));
            }
            (state.alerts_version, state.silences_version) = (part.alerts_version, part.silences_version);
            Some(())
        })
    }
}

fn write_tenant(tenant: &TenantId, state: &TenantState, out: &mut dyn Write) -> io::Result<()> {
    let mut config = state.config.as_deref().map(Into::into);
    let mut objects = state.objects.by_name.iter().map(|(name, object)| encode_object(name, object));
    let mut alerts = state.alerts.values().map(|alert| encode_alert(alert, None));
    let mut silences = state.silences.values().map(|silence| Silence::clone(silence).into());
    let mut groups = state.groups.values().map(|group| Group::clone(group));
    let longest = state.alerts.len().max(state.silences.len()).max(state.groups.len());
    for _ in 0..longest.div_ceil(PART_ITEMS).max(1) {
        let part = SnapshotPart {
            shared: None,
            tenant: tenant.as_str().into(),
            config: config.take(),
            objects: objects.by_ref().collect(),
            alerts_version: state.alerts_version,
            silences_version: state.silences_version,
            alerts: alerts.by_ref().take(PART_ITEMS).collect(),
            silences: silences.by_ref().take(PART_ITEMS).collect(),
            groups: groups.by_ref().take(PART_ITEMS).collect(),
        };
        write_part(&part, out)?;
    }
    Ok(())
}

fn write_part(part: &SnapshotPart, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&Section { parts: vec![part.encode_to_vec()] }.encode_to_vec())
}
