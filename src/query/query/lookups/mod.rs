//! Reads that evaluate no PromQL: series, labels, search, federation, remote read and exports.

pub mod export;
#[doc(hidden)]
pub mod external;
mod listing;
#[doc(hidden)]
pub mod lookup;
pub(super) mod lookup_results;
#[doc(hidden)]
pub mod newest;
#[doc(hidden)]
pub mod read;
#[doc(hidden)]
pub mod search;
pub(super) mod series_ends;
