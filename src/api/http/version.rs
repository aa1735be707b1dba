//! The parameter with which a change of a rule group, a silence or a tenant's limits names the version that its client
//! has seen.
//!
//! *Invariants:* such a change succeeds if that version is still stored, or if the wanted state is stored already, as
//! after a lost response. Otherwise it gets 409, and changes nothing.
//!
//! *Not here:* the comparison, which the state machine of each subject makes as it applies the change.

use super::params::Params;
use super::reply::{ApiError, ErrorType};

pub(super) const IF_VERSION: &str = "if_version";

/// The version that a request names, for a subject whose versions are numbers.
pub(super) fn seen(params: &Params) -> Result<Option<u64>, ApiError> {
    let invalid = |_| ApiError::parameter(IF_VERSION, "expected the field version of an earlier response");
    params.all(IF_VERSION).next().map(|text| text.parse().map_err(invalid)).transpose()
}

pub(super) fn conflict(subject: &str) -> ApiError {
    ApiError::new(ErrorType::Conflict, format!("somebody has changed {subject} in the meantime: open it again"))
}
