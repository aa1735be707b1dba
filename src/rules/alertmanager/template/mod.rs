//! Notification templates: Alertmanager's data, functions and default templates on the engine of `template`.
//!
//! *Invariants:* a template that works upstream gives the same text here, unless it exceeds a limit. Rendering reads
//! no clock and no file.
//!
//! *Not here:* finding template files (`config`), the size limits of services (`receivers`).

mod data;
mod functions;
mod html;
mod json;
mod object;
mod parse_time;
mod render;
#[cfg(test)]
pub(super) mod tests;
mod time;

pub use data::{AlertData, Data, GroupData};
pub(crate) use render::Renderer;
pub use render::Templates;
