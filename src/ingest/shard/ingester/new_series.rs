//! Decides which of a request's unknown series a shard creates, and declares them in its section.
//!
//! *Invariants:* a tenant's series limit is checked before the append: series are reserved first, and the reservations
//! become part of the series count when the entry is applied.
//!
//! *Not here:* the limits (`ingest::limits`), proposing the section (`ingester`).

use futures::future::OptionFuture;
use hashbrown::{HashMap, HashSet};

use super::{IngestRequest, Shard};
use crate::limits::admit::describe;
use crate::limits::group_quota::Refusal;
use crate::limits::series_budget::{ReserveGuard, SeriesReservation};
use crate::outcome::{Reason, WriteOutcome};
use crate::shard::entry::{RowKind, SectionBuilder, SeriesRef};
use metrolith_env::problems::kinds;

/// Reserves quota for new series and declares them in the section. Cluster-wide quota comes from the coordinator.
pub(super) async fn reserve_new_series(
    shard: &Shard,
    request: IngestRequest<'_>,
    unknown: &[u32],
    section: &mut SectionBuilder,
    resolved: &mut Vec<(u32, SeriesRef)>,
    outcome: &mut WriteOutcome,
) -> SeriesReservation {
    let hash = |index: &u32| request.batch.series[*index as usize].hash;
    let is_history = section.kind == RowKind::History;
    let quotas = request.quotas.filter(|_| !is_history);
    if let Some(quotas) = quotas {
        quotas.shards.catch_up().await;
    }
    // Series that a flush has just retired, or that come from an earlier epoch, are not new.
    let already_counted = &mut shard.recently_retired(request, unknown);
    let moved =
        OptionFuture::from(quotas.map(|it| it.take_over(request.tenant, unknown.iter().map(hash), shard.epoch))).await;
    let moved = request.budget.reserve_all(&moved.unwrap_or_default());
    already_counted.extend(moved.hashes());
    if !request.accepts_new_series {
        let (known, new_rows): (Vec<u32>, Vec<u32>) =
            unknown.iter().partition(|it| already_counted.contains(&hash(it)));
        for index in new_rows {
            let row = &request.batch.series[index as usize];
            let samples = (row.samples.len() + row.histograms.len()) as u64;
            outcome.rejected.add(Reason::HeadFull, samples, || {
                let series = describe(request.batch.labels_of(row));
                format!("heads have reached head.max_memory_bytes or memory_limit_bytes, cannot create the new series {series}")
            });
        }
        let guard = request.budget.reserve(0);
        return declare_new_series(request, guard, (&known, already_counted), section, resolved, outcome).merge(moved);
    }
    already_counted.extend(unknown.iter().filter(|_| is_history).map(hash));
    let Some(quotas) = quotas else {
        let guard = request.budget.reserve(request.series_limit);
        return declare_new_series(request, guard, (unknown, already_counted), section, resolved, outcome);
    };
    let _undecided = request.budget.queue.begin(unknown.iter().map(hash).collect()).await;
    // Concurrent requests may name the same new series, which must count only once. Applying an entry moves its series
    // from the reservations to the head, so looking first in the reservations and then in the head misses none.
    let shared = request.budget.share_reserved(unknown.iter().map(hash));
    already_counted.extend(shared.hashes());
    already_counted.extend(shard.resolve(request, unknown.into()).0.iter().map(|(index, _)| hash(index)));
    let new = unknown.iter().map(|index| &request.batch.series[*index as usize]);
    let new = Vec::from_iter(new.filter(|row| !already_counted.contains(&row.hash)));
    let (reserved, refusals) = quotas.admit(request, &new).await;
    already_counted.extend(reserved.hashes());
    let unknown = &mut unknown.to_vec();
    for Refusal { key, reason, hashes } in refusals {
        let is_refused = |hash: u64| hashes.contains(&hash) && !already_counted.contains(&hash);
        let samples = new.iter().filter(|row| is_refused(row.hash)).map(|row| row.samples.len() + row.histograms.len());
        if let samples @ 1.. = samples.sum::<usize>() as u64 {
            quotas.groups.problems.report_write(&kinds::SERIES_REFUSED, request.tenant, &key, &reason);
            outcome.rejected.add(Reason::MaxSeriesPerUser, samples, || reason);
        }
        unknown.retain(|index| !is_refused(hash(index)));
    }
    let guard = request.budget.reserve(request.series_limit);
    declare_new_series(request, guard, (unknown, already_counted), section, resolved, outcome)
        .merge(moved.merge(shared).merge(reserved))
}

/// Reserves each new series and declares it in the section. Series over the limit are rejected. Series whose hash is
/// in `already_counted` already count towards the limit, so they need no reservation.
fn declare_new_series(
    request: IngestRequest<'_>,
    mut guard: ReserveGuard<'_>,
    (unknown, already_counted): (&[u32], &HashSet<u64>),
    section: &mut SectionBuilder,
    resolved: &mut Vec<(u32, SeriesRef)>,
    outcome: &mut WriteOutcome,
) -> SeriesReservation {
    let labels = |index: u32| request.batch.labels_of(&request.batch.series[index as usize]);
    let mut declared: HashMap<&str, Option<SeriesRef>> = HashMap::with_capacity(unknown.len());
    for index in unknown {
        let row = &request.batch.series[*index as usize];
        let series_ref = declared.entry(labels(*index)).or_insert_with(|| {
            let is_granted = already_counted.contains(&row.hash) || guard.try_reserve(row.hash);
            is_granted.then(|| section.new_series(row.hash, labels(*index)))
        });
        match series_ref {
            Some(series) => resolved.push((*index, *series)),
            None => {
                let samples = (row.samples.len() + row.histograms.len()) as u64;
                outcome.rejected.add(Reason::MaxSeriesPerUser, samples, || request.limit_reached_by(labels(*index)));
            }
        }
    }
    guard.finish()
}
