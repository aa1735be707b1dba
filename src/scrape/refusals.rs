//! What happens when a limit refuses some of a scrape: `up` is stored nevertheless.
//!
//! *Not here:* the finding and the alert (`problems`, `driver`).

use crate::context::Context;
use crate::scraper::{Scraped, copy_statistics};
use crate::target::Target;
use metrolith_ingest::outcome::{Reason, WriteOutcome};
use metrolith_ingest::{IngestError, Origin};
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::{BatchBuilder, METRIC_NAME, SampleRow, TenantId};

const LIMITS: [(Reason, &str); 6] = [
    (Reason::MaxLabelNamesPerSeries, "limits.max_label_names_per_series"),
    (Reason::LabelNameTooLong, "limits.max_label_name_length"),
    (Reason::LabelValueTooLong, "limits.max_label_value_length"),
    (Reason::LabelSetTooLong, "the size of a label set"),
    (Reason::MaxSeriesPerUser, "limits.max_global_series_per_user"),
    (Reason::HeadFull, "head.max_memory_bytes or memory_limit_bytes"),
];

/// Names the limit that a write has met.
pub(crate) fn limit_of(result: &Result<WriteOutcome, IngestError>) -> Option<String> {
    match result {
        Ok(outcome) => {
            LIMITS.iter().find(|(reason, _)| outcome.rejected.count(*reason) > 0).map(|(_, name)| (*name).to_owned())
        }
        Err(error) => is_refusal(error).then(|| "limits.ingestion_rate or ingestion_burst_size".to_owned()),
    }
}

/// Whether the cause may lie in the batch.
pub(crate) fn is_refusal(error: &IngestError) -> bool {
    matches!(error, IngestError::RateLimited { .. }) || error.kind() == Kind::Invalid
}

/// What is stored of a scrape whose write has met a limit: `up`, or its whole report if only memory was short.
pub(crate) fn report_of(
    tenant: &TenantId,
    target: &Target,
    Scraped { batch, status, .. }: &Scraped,
    result: &Result<WriteOutcome, IngestError>,
) -> BatchBuilder {
    let mut rows = BatchBuilder::new(tenant);
    if result.as_ref().is_ok_and(|outcome| outcome.rejected.count(Reason::HeadFull) == outcome.rejected.total()) {
        copy_statistics(batch, &mut rows);
    }
    push_up(&mut rows, target, status.tick_ms, status.error.is_none());
    rows
}

pub(crate) fn push_up(rows: &mut BatchBuilder, target: &Target, t: i64, is_up: bool) {
    let labels = target.labels.to_builder().set(METRIC_NAME, "up").build();
    rows.float(SampleRow { t, v: f64::from(is_up), start: 0 }).end_series(labels.canonical());
}

/// An error means that a retry may help.
pub(crate) async fn store_report(context: &Context, tenant: &TenantId, mut rows: BatchBuilder) -> Result<(), String> {
    let stored = context.ingest.store_from(Origin::TargetState, tenant, (&mut rows.batch, rows.bounds)).await;
    stored.err().filter(|error| !is_refusal(error)).map_or(Ok(()), |error| Err(error.to_string()))
}
