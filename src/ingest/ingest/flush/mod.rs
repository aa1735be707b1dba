//! Writes samples to the bucket: closed windows of heads (`flusher`), and history that bypasses them (`history`).

pub mod blocks;
pub mod flusher;
pub mod history;
mod history_queue;
mod lanes;
mod metadata;
pub(crate) mod pressure;
mod readable;
pub(crate) mod trash;

#[doc(hidden)]
pub use crate::ingest::compat::in_flush::*;
