//! Writes samples to the bucket: closed windows of heads (`flusher`), and history that bypasses them (`history`).

pub mod blocks;
mod close;
pub mod flusher;
pub mod history;
pub(crate) mod history_queue;
pub(crate) mod lanes;
mod metadata;
pub(crate) mod pressure;
mod readable;
pub(crate) mod trash;
