//! Notices that a tenant keeps losing pushed samples: senders drop what gets 400.
//!
//! *Invariants:* one request is no problem, and neither is a bad series among good ones, nor a repeated sample, nor
//! the last samples of a replica that a rollout replaces.
//!
//! *Not here:* refusals that senders retry (`health`).

use std::time::Duration;

use metrolith_env::problems::{Problem, Register, kinds};
use metrolith_ingest::outcome::{Reason, WriteOutcome};
use metrolith_model::TenantId;

/// Two refusals this far apart show that it goes on.
const MIN_SPAN: Duration = Duration::from_secs(25);
/// Longer than the interval of a sender.
const LIFETIME: Duration = Duration::from_secs(150);

pub(super) fn record(register: &Register, tenant: &TenantId, outcome: &WriteOutcome) {
    let rejected = &outcome.rejected;
    let is_lost = |reason: &Reason| match reason {
        Reason::MaxSeriesPerUser => true,
        Reason::NewValueForTimestamp | Reason::SecondSender | Reason::ExemplarInvalid => false,
        _ => outcome.samples + outcome.histograms == 0,
    };
    let Some(reason) = rejected.iter().map(|(reason, _)| reason).find(is_lost) else { return };
    let text =
        format!("Pushed samples of tenant {tenant} are refused, and their sender drops them: {}.", reason.as_str());
    let problem = Problem::new(&kinds::SAMPLES_REFUSED, text).of(tenant).about(reason.as_str());
    register.report_if_repeated(problem, MIN_SPAN, LIFETIME);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether there is a finding after requests at these seconds, which store `samples` and have one refused.
    fn is_found(seconds: &[u32], samples: u64, reason: Reason) -> bool {
        let (register, mut outcome) = (Register::default(), WriteOutcome { samples, ..WriteOutcome::default() });
        outcome.rejected.add(reason, 1, String::new);
        let mut is_found = false;
        for second in 0..600 {
            if seconds.contains(&second) {
                record(&register, &TenantId::anonymous(), &outcome);
            }
            register.tick(true);
            is_found |= !register.findings(|_| true).is_empty();
        }
        is_found
    }

    #[test]
    fn only_a_lasting_loss_is_a_finding() {
        assert!(is_found(&[0, 60], 0, Reason::TooFarInFuture) && is_found(&[0, 15, 30], 9, Reason::MaxSeriesPerUser));
        assert!(!is_found(&[0, 5, 10, 300], 0, Reason::TooFarInFuture), "bursts");
        assert!(!is_found(&[0, 60], 9, Reason::LabelValueTooLong), "one bad series");
        assert!(!is_found(&[0, 60], 0, Reason::NewValueForTimestamp), "two senders of the same series");
    }
}
