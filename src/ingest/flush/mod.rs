//! Writes samples to the bucket: closed windows of heads (`flusher`), and history that bypasses them (`history`).

pub(crate) mod blocks;
pub(crate) mod flusher;
pub(crate) mod history;
mod history_queue;
mod lanes;
mod metadata;
pub(crate) mod pressure;
mod readable;
pub(crate) mod trash;

#[doc(hidden)]
pub use crate::ingest::compat::in_flush::*;
