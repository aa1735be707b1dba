//! Finds the command of a log entry and applies it.
//!
//! *Invariants:* applying an entry from a later release terminates the process (`machine`), so the leader checks
//! [`is_known`] before it proposes an entry that another node forwarded.
//!
//! *Not here:* the commands (`command` and the modules imported below).

use bytes::Bytes;

use super::command::{
    AdoptGroup, Command, Decide, DeleteGroups, EvictNode, RecordDelivery, RecordPulse, SetFiles, SetGroup, SkipSlots,
    VERSION, reply,
};
use super::elections::ObserveReplica;
use super::parts::{DecideParts, DecisionPart};
use super::state::{CommandRejection, State};
use crate::messages as proto;
use metrolith_model::codec::{ByteReader, Malformed};

/// Decodes a command, applies it and returns the encoded reply.
type ApplyCommand = fn(&mut State, u64, &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed>;

/// All commands by number, except the Alertmanager's, which has a state of its own.
const COMMANDS: &[(u8, ApplyCommand)] = &[
    (SetFiles::KIND, SetFiles::apply),
    (SetGroup::KIND, SetGroup::apply),
    (DeleteGroups::KIND, DeleteGroups::apply),
    (RecordPulse::KIND, RecordPulse::apply),
    (EvictNode::KIND, EvictNode::apply),
    (Decide::KIND, Decide::apply),
    (SkipSlots::KIND, SkipSlots::apply),
    (RecordDelivery::KIND, RecordDelivery::apply),
    (AdoptGroup::KIND, AdoptGroup::apply),
    (DecisionPart::KIND, DecisionPart::apply),
    (DecideParts::KIND, DecideParts::apply),
    (ObserveReplica::KIND, ObserveReplica::apply),
    (proto::RaiseLevel::KIND, super::level::apply),
    (proto::MissSlots::KIND, super::missed_slots::apply),
    (proto::ForgetRules::KIND, super::removed_rules::apply),
    (proto::ServedTenants::KIND, super::served_tenants::apply),
    (proto::SetDefaults::KIND, super::defaults::apply),
    (proto::SetFirstFiles::KIND, super::file_commands::apply_first),
    (proto::ReleaseFiles::KIND, super::file_commands::apply_release),
    (proto::UpdateOpenAlerts::KIND, super::open_alerts_command::apply),
    (proto::ChangePushed::KIND, super::pushed_command::apply),
    (proto::RecordArrivals::KIND, super::arrivals::apply),
    (metrolith_formats::proto::ingest::FailedWrite::KIND, super::failed_writes::apply),
    (proto::AnnounceJobs::KIND, super::scrape_jobs::apply),
    (proto::RewindSlots::KIND, super::rewind::apply),
    (proto::AnnounceLabels::KIND, super::external_labels::apply),
    (proto::ArrangeSteps::KIND, super::arrangement::apply),
    (proto::ForgetLate::KIND, super::late::apply),
    (proto::HaStandby::KIND, super::standbys::apply),
    (super::if_version::KIND, super::if_version::apply),
];

/// Whether this release can apply an entry.
pub fn is_known(entry: &[u8]) -> bool {
    matches!(entry, [VERSION, kind, ..] if COMMANDS.iter().any(|(known, _)| known == kind))
        || crate::alertmanager::state::is_command(entry)
}

/// Applies an entry. Returns `None` if the entry needs a later release.
pub(crate) fn apply(state: &mut State, index: u64, entry: &[u8]) -> Option<Bytes> {
    let mut r = ByteReader::new(entry);
    let header = is_known(entry).then(|| Some((r.byte("version").ok()?, r.byte("command").ok()?))).flatten()?;
    let (_, apply) = COMMANDS.iter().find(|(kind, _)| *kind == header.1)?;
    state.applied = index;
    let response =
        apply(state, index, &mut r).unwrap_or_else(|e| reply::<()>(Err(CommandRejection::Invalid(e.to_string()))));
    Some(response.into())
}
