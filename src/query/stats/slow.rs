//! The slow-query log: one structured line per query that exceeds `query.slow_log_threshold`.
//!
//! *Invariants:* line length is limited, whatever the query. Failed and abandoned queries are logged too, because they
//! are the ones users investigate.
//!
//! *Not here:* query metrics (`query::metrics`).

use std::time::Duration;

use crate::jobs::active::{ActiveQuery, JobOutcome};
use metrolith_config::LiveConfig;
use metrolith_model::StepGrid;
use metrolith_promql::exec::Times;

/// Maximum logged length of a query or error message.
const MAX_TEXT_BYTES: usize = 4096;

#[derive(Clone)]
pub struct SlowLog {
    /// Provides the reloadable threshold.
    pub config: LiveConfig,
}

impl SlowLog {
    /// Logs the query if its duration reached the threshold.
    pub fn record(&self, active: &ActiveQuery, elapsed: Duration, job_outcome: JobOutcome<'_>) {
        let threshold = self.config.slow_log_threshold();
        if threshold.is_zero() || elapsed < threshold {
            return;
        }
        let (cost, fetched) = (*active.cost.lock(), active.fetched.totals());
        let account = &active.claim.account;
        let ms = |d: Duration| d.as_millis() as u64;
        let (start, end, step) = match active.job.times {
            Some(Times::Instant(t)) => (Some(t), Some(t), None),
            Some(Times::Range(StepGrid { start, end, step })) => (Some(start), Some(end), Some(step)),
            None => (None, None, None),
        };
        let (outcome, error) = match job_outcome {
            JobOutcome::Succeeded => ("answered", None),
            JobOutcome::Failed(error) => ("failed", Some(truncate_text(error))),
            JobOutcome::Abandoned => ("abandoned", None),
        };
        tracing::warn!(
            // Log filters select the slow-query log by this name.
            target: "metrolith::query::slow",
            id = %active.id,
            tenant = active.job.tenant.as_str(),
            caller = account.origin.caller.as_deref(),
            dashboard = account.origin.dashboard.as_deref(),
            panel = account.origin.panel.as_deref(),
            kind = active.job.kind.as_str(),
            query = truncate_text(&active.job.text),
            start_ms = start,
            end_ms = end,
            step_ms = step,
            outcome,
            error,
            took_ms = ms(elapsed),
            queue_ms = ms(cost.queue),
            prepare_ms = ms(cost.prepare),
            evaluate_ms = ms(cost.evaluate),
            paused_ms = ms(account.wait().saturating_sub(cost.queue)),
            cpu_ms = ms(account.cpu()),
            series = cost.series,
            samples = cost.samples,
            cached_steps = cost.cached_steps,
            peak_bytes = active.peak_bytes(),
            bucket_bytes = fetched.bytes,
            bucket_requests = fetched.requests,
            cache_hits = fetched.cache_hits,
            cache_misses = fetched.cache_misses,
            hint = active.hint.get(),
            "slow query"
        );
    }
}

/// Truncates `text` to the limit, at a character boundary.
pub(super) fn truncate_text(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate_text("up"), "up");
        let long = format!("{}é", "x".repeat(MAX_TEXT_BYTES - 1));
        assert_eq!(truncate_text(&long).len(), MAX_TEXT_BYTES - 1);
    }
}
