//! The tagged sections at the end of a snapshot. Each has a pair of functions beside its command.
//!
//! *Not here:* the older, positional part of a snapshot (`snapshot`).

use super::state::State;
use crate::messages::{Sections, WriteSections};
use metrolith_model::codec::Malformed;

/// Empty sections take no bytes.
pub(crate) fn collect(state: &State) -> Sections {
    let failed_writes = state.failed_writes.0.clone().into();
    let has_lag = state.elected.values().any(|elected| elected.lag_ms != 0);
    let replica_lags_ms = state.elected.values().filter(|_| has_lag).map(|elected| elected.lag_ms).collect();
    let (failovers, standbys) = (super::elections::collect(state), super::standbys::collect(state));
    let writes = WriteSections { failovers, failed_writes, replica_lags_ms, standbys };
    Sections {
        level: state.level,
        defaults: Some(state.defaults.clone()).filter(|defaults| *defaults != Default::default()),
        writes: (writes != WriteSections::default()).then_some(writes),
        removed_rules: super::removed_rules::collect(state),
        senders: Some(state.senders.clone()).filter(|senders| *senders != Default::default()),
        pushed: state.pushed.to_section(),
        served_tenants: super::served_tenants::collect(state),
        open_alerts: state.open_alerts.to_updates(),
        arrangements: super::arrangement::collect(state),
        scrape_jobs: super::scrape_jobs::collect(state),
        external_labels: Some(state.external_labels.clone()).filter(|labels| *labels != Default::default()),
    }
}

/// Completes a state whose positional part has been read.
pub(crate) fn restore(state: &mut State, sections: &Sections) -> Result<(), Malformed> {
    state.defaults = sections.defaults.clone().unwrap_or_default();
    if let Some(writes) = &sections.writes {
        super::elections::restore(state, &writes.failovers)?;
        super::standbys::restore(state, &writes.standbys)?;
        state.elected.values_mut().zip(&writes.replica_lags_ms).for_each(|(elected, ms)| elected.lag_ms = *ms);
        state.failed_writes.0 = writes.failed_writes.clone().into();
    }
    state.level = sections.level;
    super::removed_rules::restore(state, sections.removed_rules.as_ref())?;
    state.senders = sections.senders.clone().unwrap_or_default();
    super::pushed_command::restore(state, sections.pushed.as_ref())?;
    super::served_tenants::restore(state, &sections.served_tenants)?;
    super::open_alerts_command::restore(state, &sections.open_alerts)?;
    super::scrape_jobs::restore(state, &sections.scrape_jobs);
    state.external_labels = sections.external_labels.clone().unwrap_or_default();
    super::arrangement::restore(state, &sections.arrangements)
}
