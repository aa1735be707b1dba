//! Fits a scraped native histogram to its job's limits.
//!
//! *Invariants:* a returned histogram is valid, and has all the observations of the exposed one.
//!
//! *Not here:* choosing between classic and native histograms (`exposition`).

use crate::job::Job;
use metrolith_model::Histogram;
use metrolith_model::histogram::side::{Side, coarser, steps};

const MIN_SCHEMA: i32 = -4;
const MAX_SCHEMA: i32 = 8;
const MAX_EXPOSED_SCHEMA: i32 = 52;
/// Larger integers are not exact as `f64`.
const MAX_INTEGER_COUNT: f64 = (1u64 << 53) as f64;

/// An error fails the scrape.
pub(super) fn fit(job: &Job, exposed: &Histogram) -> Result<Histogram, String> {
    let mut histogram = exposed.clone();
    histogram.integer &= histogram.count <= MAX_INTEGER_COUNT;
    if histogram.schema <= MAX_EXPOSED_SCHEMA {
        histogram.schema = histogram.schema.min(finest_schema(job.config.native_histogram_min_bucket_factor));
    }
    histogram.validate()?;
    let halvings = steps(exposed.schema, histogram.schema);
    if halvings > 0 {
        merge_buckets(&mut histogram, halvings);
    }
    let limit = job.config.native_histogram_bucket_limit;
    loop {
        let buckets = histogram.positive.len() + histogram.negative.len();
        if limit == 0 || buckets <= limit {
            return Ok(histogram);
        }
        if histogram.is_custom() || histogram.schema == MIN_SCHEMA {
            return Err(format!("{buckets} buckets, the limit is {limit} (native_histogram_bucket_limit)"));
        }
        histogram.schema -= 1;
        merge_buckets(&mut histogram, 1);
    }
}

/// The finest schema in which each bucket's bound is at least `factor` times the previous one.
fn finest_schema(factor: f64) -> i32 {
    if factor > 1.0 { ((-factor.log2().log2()).floor() as i32).clamp(MIN_SCHEMA, MAX_SCHEMA) } else { MAX_SCHEMA }
}

fn merge_buckets(h: &mut Histogram, halvings: u32) {
    for (spans, counts) in [(&mut h.positive_spans, &mut h.positive), (&mut h.negative_spans, &mut h.negative)] {
        let mut side = Side::<f64>::of(spans, counts);
        side.remap(|at| coarser(at, halvings));
        (*spans, *counts) = side.into_spans();
    }
}
