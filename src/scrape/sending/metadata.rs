//! Gives a destination the types and help texts of its tenant's metrics.
//!
//! In 2.0 they travel with each series, so every sending node keeps them. In 1.0, meta's leader sends them separately.
//!
//! *Invariants:* no sample waits for them. A drill sends none.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::answer::Outcome;
use super::destination::Destination;
use super::queue::Context;
use super::wire::metadata_message;
use metrolith_env::Backoff;
use metrolith_model::TenantId;
use metrolith_query::reader::Reader;
use metrolith_query::{ActiveQuery, Querier, QueryJob, QueryKind};

/// The pauses grow from this, because the first scrapes bring most of the metadata.
const FIRST_PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn run(context: Arc<Context>, to: Arc<Destination>) {
    let mut pauses = Backoff::doubling(FIRST_PAUSE, to.config.metadata_config.send_interval.max(FIRST_PAUSE));
    loop {
        let is_needed = match to.config.is_v2() {
            true => !context.shards.all().is_empty(),
            false => to.config.metadata_config.send && context.meta.group.is_leader(),
        };
        if is_needed && let Err(error) = refresh(&context, &to).await {
            tracing::debug!(name = to.config.name, error, "cannot send metadata by remote write, trying again");
        }
        tokio::time::sleep(pauses.next_delay()).await;
    }
}

async fn refresh(context: &Context, to: &Destination) -> Result<(), String> {
    let tenant = TenantId::new(&to.config.tenant)?;
    if context.meta.views.current().withheld(&tenant).is_some() {
        return Ok(());
    }
    let job =
        QueryJob { tenant, kind: QueryKind::Metadata, text: String::new(), times: None, reach: Default::default() };
    let reader = Reader::UNRESTRICTED;
    let rows = context.queries.look_up(&reader, job, |querier: &Querier, active: &ActiveQuery| {
        querier.metadata(&active.job.tenant, None, &active.budget).boxed()
    });
    let rows = rows.await.map_err(|e| e.to_string())?.value;
    if to.config.is_v2() {
        // A metric's first row is its newest.
        to.metadata.store(Arc::new(rows.into_iter().rev().map(|row| (Arc::clone(&row.metric), row)).collect()));
        return Ok(());
    }
    for rows in rows.chunks(to.config.metadata_config.max_samples_per_send) {
        let message = metadata_message(rows);
        let answer = to.attempt(0, Arc::new(move || message.clone())).await;
        if !matches!(answer.outcome, Outcome::Stored(_)) {
            to.metrics.metadata_failed.inc_by(rows.len() as u64);
            return Err(answer.reason);
        }
    }
    Ok(())
}
