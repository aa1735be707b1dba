//! Former public names of `promql`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use crate::model::ResetHint;
use crate::promql::exec::control::Budget;
use crate::promql::exec::error::Error;
use crate::promql::functions::histogram_range::HintsSeen;

pub(super) mod in_exec_aggregate {
    pub use crate::promql::exec::compat::rows::{SeriesPosition, SeriesPosition as Place};
}

pub(super) mod in_exec_binary {
    pub use crate::promql::exec::binary::ElementwiseOp as Elements;
}

pub(super) mod in_exec_call {
    pub use crate::promql::exec::call::EvaluatedCall as Call;
}

pub(super) mod in_exec_classic {
    pub use crate::promql::exec::classic::{
        ClassicHistogram as Classic, NativeHistograms as Native, VectorHistograms as Histograms,
    };
}

pub(super) mod in_exec_helpers {
    pub use crate::promql::exec::helpers::{HelperPermits as Borrowed, WorkSplit as Cut};
}

pub(super) mod in_exec_partial {
    pub use crate::promql::exec::partial::encode_chunks as pieces;
}

pub(super) mod in_exec_range_histogram {
    pub use crate::promql::exec::range_histogram::WindowContents as Inside;
}

pub(super) mod in_exec_set {
    pub use crate::promql::exec::set::signature_ids as numbers;
}

pub(super) mod in_exec_shared {
    pub use crate::promql::exec::shared::{
        AnnotationRecorder as Said, ConsumedValue as Taken, FetchedSeries as Fetched, ValueStore as Values,
    };
}

pub(super) mod in_exec_stream {
    pub use crate::promql::exec::stream::{
        RankedSeries as Ranked, computed_input as as_they_come, stored_input as as_stored,
    };
}

pub(super) mod in_exec_work {
    pub use crate::promql::exec::work::{InputSeries as Input, ReadAmount as Read, SeriesOptions as Rules};
}

pub(super) mod in_functions_histogram_extended {
    pub use crate::promql::functions::histogram_extended::ExtendedHistogramRate as Extended;
}

pub(super) mod in_functions_histogram_range {
    pub use crate::promql::functions::histogram_range::{MixedSchemas as Mixed, MixedTransitions as Transitions};
}

pub(super) mod in_functions_label {
    pub use crate::promql::functions::label::MAX_VALUE_BYTES as MOST_BYTES;
}

pub(super) mod in_functions_quantile {
    pub use crate::promql::functions::quantile::{ClassicBucket as Bucket, MonotonicityRepair as Repair};
}

pub(super) mod in_functions_rate {
    pub use crate::promql::functions::rate::{
        ExtendedRate as Extended, ExtrapolatedRate as Extrapolated, InstantRate as Instant,
    };
}

pub(super) mod in_plan {
    pub use crate::promql::exec::compat::fragment::Fragment;
    pub use crate::promql::plan::{SelectorOutput as Pick, SharedNode as Shared};
}

pub(super) mod in_series_values {
    pub use crate::promql::series_values::ParsedValue as Written;
}

pub(super) mod in_stepwise {
    pub use crate::promql::stepwise::StepDependency as Entangled;
}

#[doc(hidden)]
impl Budget {
    pub fn room(&mut self, bytes: usize) -> Result<(), Error> {
        self.check_fits(bytes)
    }
}

#[doc(hidden)]
impl HintsSeen {
    pub fn see(&mut self, hint: ResetHint) {
        self.record(hint)
    }
}
