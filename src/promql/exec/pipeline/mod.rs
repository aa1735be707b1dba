//! Selectors and per-sample stages, evaluated one series at a time on one or several threads.

pub mod helpers;
pub mod parallel;
pub(super) mod pass;
pub mod reader;
pub mod select;
pub mod stage;
pub mod stream;
pub mod work;
