//! The former division of a query into fragments, for nodes below protocol level 13 and for users of the library.
//!
//! *Invariants:* no query of this release runs through here.
//!
//! *Not here:* today's division (`divided`).

pub mod cells;
pub(crate) mod fragment;
pub mod histogram_cell;
mod merging;
pub mod partial;
pub(crate) mod rows;
