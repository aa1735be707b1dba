//! The newest sample of each series, for federation.
//!
//! *Invariants:* a series that ends with a stale marker is omitted. Series are sorted by metric, then by labels.
//!
//! *Not here:* encoding the response (`api::http::query::federate`).

use std::sync::Arc;

use super::external::outgoing;
use super::lookup::distinct_selectors;
use crate::frontend::Queries;
use crate::jobs::active::{JobOutput, QueryJob};
use crate::jobs::budget::BatchedCharge;
use crate::reader::Reader;
use metrolith_env::work::WaitFor;
use metrolith_model::error::Error;
use metrolith_model::{Columns, Histogram, Labels, Matcher, SampleSelection, TimeRange, is_stale};
use metrolith_promql::exec::column::Sample;
use metrolith_promql::source::{SampleCursor, SelectRequest, Source};

/// The newest sample of a series.
#[derive(Debug, Clone, PartialEq)]
pub struct NewestSample {
    pub labels: Labels,
    /// Timestamp in milliseconds.
    pub t: i64,
    pub sample: Sample,
}

impl Queries {
    /// Returns the newest sample within the lookback before `now` for each series that matches any selector.
    ///
    /// The series get the `external` labels that they lack. As in Prometheus, the selectors do not see those.
    #[metrolith_macros::boxed]
    pub async fn newest(
        &self,
        reader: &Reader,
        job: QueryJob,
        selectors: Vec<Vec<Matcher>>,
        now: i64,
        external: Labels,
    ) -> Result<JobOutput<Vec<NewestSample>>, Error> {
        self.record_use(reader, &job.tenant, &selectors, None);
        let start = now.saturating_sub(self.options.lookback_ms).saturating_add(1);
        let selection = SampleSelection::newest(TimeRange::new(start, now));
        self.job(reader, job, None, move |querier, active, runtime| {
            let source = querier.source(active);
            let mut found: Vec<NewestSample> = Vec::new();
            let mut columns = Columns::default();
            let mut charges = BatchedCharge::new(&active.budget);
            // Unlike a look-up, federation without a selector finds nothing.
            let distinct =
                if selectors.is_empty() { selectors } else { distinct_selectors(&selectors, &active.budget) };
            for matchers in distinct {
                let set = runtime.wait_for(source.select(&SelectRequest { matchers, sight: selection }))?;
                active.record_cost(|s| s.series += set.series.len() as u64);
                let known = found.len();
                found.reserve_exact(set.series.len());
                for mut series in set.series {
                    let Some((t, sample)) = last_sample(series.cursor.as_mut(), &mut columns)? else { continue };
                    let labels = outgoing(series.labels, &external);
                    // Sorting takes a copy of the list.
                    charges.charge((2 * size_of::<NewestSample>() + labels.heap_bytes()) as u64)?;
                    found.push(NewestSample { labels, t, sample });
                }
                active.record_cost(|s| s.samples += (found.len() - known) as u64);
                keep_newest(&mut found);
            }
            drop(charges);
            active
                .budget
                .set_held(found.iter().map(|n| (size_of::<NewestSample>() + n.labels.heap_bytes()) as u64).sum());
            Ok(found)
        })
        .await
    }
}

/// Sorts the samples, and keeps one of each series. Selectors can overlap, and external labels can make two series equal.
fn keep_newest(found: &mut Vec<NewestSample>) {
    // Each selector's series are nearly in this order, and the stable sort merges such runs.
    found.sort_by(|a, b| {
        let by_labels = a.labels.metric().cmp(b.labels.metric()).then_with(|| a.labels.cmp(&b.labels));
        by_labels.then(b.t.cmp(&a.t))
    });
    found.dedup_by(|later, kept| later.labels == kept.labels);
}

fn last_sample(cursor: &mut dyn SampleCursor, columns: &mut Columns) -> Result<Option<(i64, Sample)>, Error> {
    let mut last = None;
    while cursor.next(columns)? {
        let Some(i) = columns.len().checked_sub(1) else { continue };
        let histogram: Option<&Arc<Histogram>> = columns.histogram(i);
        let sample = histogram.map_or(Sample::Float(columns.values[i]), |h| Sample::Histogram(Arc::clone(h)));
        last = Some((columns.timestamps[i], sample, is_stale(columns.values[i])));
    }
    Ok(last.filter(|(_, _, stale)| !stale).map(|(t, sample, _)| (t, sample)))
}
