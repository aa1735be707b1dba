//! Answers a parsed query at the resolution that its data allows, and measures it.
//!
//! *Not here:* dividing it (`pieces`).

pub(crate) mod answer;
pub mod estimated;
pub(crate) mod hourly_steps;
pub mod observers;
pub mod offline;
mod prepared;
pub mod resolution;
pub(crate) mod stage_timer;
