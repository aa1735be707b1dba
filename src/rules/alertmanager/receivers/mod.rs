//! The integrations of receivers: their settings, the messages that they build, and the delivery of those.
//!
//! *Flow:*
//! 1. `integration` reads the settings of one of the `services` or of `email`, with defaults from `globals`.
//!    `inheritance` narrows those for an AlertmanagerConfig.
//! 2. It renders a notification once (`render`, `structured`, `cut`, `normal`) into a mail or into HTTP requests (`call`).
//! 3. `delivery` makes an `attempt` to hand it over. `client` sends the requests and judges the answers.
//!    An attempt at Jira also gets and returns what is known of the group's issue (`known_issue`).
//!
//! *Invariants:*
//! - Reading settings and rendering do no I/O. Each attempt reads the files of its secrets (`secret`).
//! - No result of an attempt contains a secret, and every URL counts as one.
//! - A text that its service would refuse is cut, normalised or left out, so that the message still arrives.
//!
//! *Not here:* when to notify or retry, and about which alerts (`alerting::alertmanager`).

mod attempt;
mod call;
mod client;
mod cut;
mod delivery;
mod email;
mod globals;
mod inheritance;
mod integration;
mod known_issue;
mod normal;
mod render;
mod secret;
mod services;
mod settings;
mod structured;
#[cfg(test)]
mod tests;

pub use attempt::{Attempt, Verdict};
pub use delivery::{Delivery, NetworkSender, Sender};
pub(crate) use globals::Globals;
pub(crate) use integration::read_integrations;
pub use integration::{Integration, Kind};
pub use known_issue::KnownIssue;
pub use render::Notification;
