//! The services that take notifications over HTTP. Each file has the settings, the message and the limits of one.
//!
//! *Invariants:* settings, defaults and the fields of messages are upstream's.
//!
//! *Not here:* `send_resolved`, `timeout` and `http_config`, which all have (`integration`).

mod discord;
mod msteams;
mod opsgenie;
mod pagerduty;
mod pushover;
mod slack;
mod telegram;
mod webhook;
mod wechat;

pub(super) use discord::Discord;
pub(super) use msteams::MsTeams;
pub(super) use opsgenie::Opsgenie;
pub(super) use pagerduty::PagerDuty;
pub(super) use pushover::Pushover;
pub(super) use slack::Slack;
pub(super) use telegram::Telegram;
pub(super) use webhook::Webhook;
pub(super) use wechat::WeChat;
