//! Writes samples to the bucket: closed windows of heads (`flusher`), and history that bypasses them (`history`).

pub mod blocks;
pub mod flusher;
pub mod history;
pub(crate) mod pressure;
