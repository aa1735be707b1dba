//! Answers a parsed query at the resolution that its data allows, and measures it.
//!
//! *Not here:* dividing it (`pieces`).

pub(super) mod answer;
pub(crate) mod estimated;
pub(super) mod hourly_steps;
pub(crate) mod observers;
pub(crate) mod offline;
pub(crate) mod resolution;
pub(super) mod stage_timer;
