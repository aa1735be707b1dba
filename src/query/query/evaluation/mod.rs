//! Answers a parsed query at the resolution that its data allows, and measures it.
//!
//! *Not here:* dividing it (`pieces`).

pub(super) mod answer;
pub mod estimated;
pub(super) mod hourly_steps;
pub mod observers;
pub mod offline;
mod prepared;
pub mod resolution;
pub(super) mod stage_timer;
