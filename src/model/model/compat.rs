//! Former public names of `model`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_model {
    pub use crate::model::{
        CancelCheck as Stopped, ReadWindows as Glances, SampleSelection as Sight, selection as sight,
    };
}

pub(super) mod in_matcher {
    pub use crate::model::matcher::CancelCheck as Stopped;
}

pub(super) mod in_regexp {
    pub use crate::model::regexp::{MAX_LIST_BYTES as MOST_LIST_BYTES, MAX_PATTERN_BYTES as MOST_BYTES};
}

pub(super) mod in_selection {
    pub use crate::model::selection::{ReadWindows as Glances, SampleSelection as Sight};
}

pub(super) mod in_histogram {
    pub use crate::model::histogram::{CombinedHistogram as Combined, HistogramMean as Mean, TrimSide as Keep};
}

pub(super) mod in_histogram_accumulator {
    pub use crate::model::histogram::accumulator::AdditionFlags as Added;
}

pub(super) mod in_histogram_arithmetic {
    pub use crate::model::histogram::arithmetic::CombinedHistogram as Combined;
}

pub(super) mod in_histogram_mean {
    pub use crate::model::histogram::mean::HistogramMean as Mean;
}

pub(super) mod in_histogram_side {
    pub use crate::model::histogram::side::SchemaReduction as Coarser;
}

pub(super) mod in_histogram_trim {
    pub use crate::model::histogram::trim::TrimSide as Keep;
}
