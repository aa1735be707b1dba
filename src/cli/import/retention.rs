//! The times at which a tenant keeps anything of a series, as its node has told them.

use anyhow::anyhow;

use metrolith_ingest::import::RegistrationReply;
use metrolith_ingest::limits::admit::EARLIEST_MS;
use metrolith_model::matcher::all_match;
use metrolith_model::{Labels, Matcher, TimeRange};
use metrolith_promql::parse_selector;

pub(super) struct Retention {
    accepted: TimeRange,
    /// See [`RegistrationReply::oldest_by_selector`].
    oldest_by_matchers: Vec<(Vec<Matcher>, i64)>,
}

impl Retention {
    pub(super) fn of(reply: &RegistrationReply) -> anyhow::Result<Self> {
        let mut oldest_by_matchers = Vec::new();
        for (selector, oldest) in &reply.oldest_by_selector {
            let matchers = selector.as_deref().map(parse_selector).transpose();
            let matchers = matchers.map_err(|e| anyhow!("a retention rule of the tenant: {e}"))?;
            oldest_by_matchers.push((matchers.unwrap_or_default(), *oldest));
        }
        let accepted = TimeRange::new(reply.registration.oldest_ms.max(EARLIEST_MS), reply.registration.newest_ms);
        Ok(Self { accepted, oldest_by_matchers })
    }

    pub(super) fn times_of(&self, labels: &Labels) -> TimeRange {
        let rule = self.oldest_by_matchers.iter().find(|(matchers, _)| all_match(matchers, labels.canonical()));
        TimeRange::new(self.accepted.start.max(rule.map_or(i64::MIN, |(_, oldest)| *oldest)), self.accepted.end)
    }
}
