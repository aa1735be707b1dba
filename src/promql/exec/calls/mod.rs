//! Function calls over instant vectors (`call`, `classic`, `info`) and range vectors (`range`, `range_histogram`).

pub mod call;
pub mod classic;
pub mod info;
pub mod range;
pub mod range_histogram;
pub(super) mod relabel;
