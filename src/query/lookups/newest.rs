//! The newest sample of each series, for federation.
//!
//! *Invariants:* a series that ends with a stale marker is omitted. Series are sorted by metric, then by labels.
//!
//! *Not here:* encoding the response (`api::http::query::federate`).

use std::collections::BTreeMap;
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
            let mut found: BTreeMap<(String, Labels), NewestSample> = BTreeMap::new();
            let mut columns = Columns::default();
            let mut charges = BatchedCharge::new(&active.budget);
            // Unlike a look-up, federation without a selector finds nothing.
            let distinct =
                if selectors.is_empty() { selectors } else { distinct_selectors(&selectors, &active.budget) };
            for matchers in distinct {
                let set = runtime.wait_for(source.select(&SelectRequest { matchers, sight: selection }))?;
                active.record_cost(|s| s.series += set.series.len() as u64);
                for mut series in set.series {
                    let Some((t, sample)) = last_sample(series.cursor.as_mut(), &mut columns)? else { continue };
                    let labels = outgoing(series.labels, &external);
                    // The map holds the labels in both its key and its value.
                    charges.charge((2 * size_of::<NewestSample>() + 2 * labels.heap_bytes()) as u64)?;
                    active.record_cost(|s| s.samples += 1);
                    let key = (labels.metric().to_owned(), labels.clone());
                    // External labels can make two series equal.
                    if external.is_empty() || found.get(&key).is_none_or(|equal| equal.t < t) {
                        found.insert(key, NewestSample { labels, t, sample });
                    }
                }
            }
            drop(charges);
            let found: Vec<NewestSample> = found.into_values().collect();
            active
                .budget
                .set_held(found.iter().map(|n| (size_of::<NewestSample>() + n.labels.heap_bytes()) as u64).sum());
            Ok(found)
        })
        .await
    }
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
