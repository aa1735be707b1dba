//! The services that take notifications over HTTP. Each file has the settings, the message and the limits of one.
//!
//! *Invariants:* settings, defaults and the fields of messages are upstream's.
//!
//! *Not here:* `send_resolved`, `timeout` and `http_config`, which all have (`integration`).

mod discord;
mod incidentio;
mod jira;
mod mattermost;
mod msteams;
mod opsgenie;
mod pagerduty;
mod pushover;
mod rocketchat;
mod slack;
mod sns;
mod telegram;
mod victorops;
mod webex;
mod webhook;
mod wechat;

pub(super) use discord::Discord;
pub(super) use incidentio::IncidentIo;
pub(super) use jira::Jira;
pub(super) use mattermost::Mattermost;
pub(super) use msteams::MsTeams;
pub(super) use opsgenie::Opsgenie;
pub(super) use pagerduty::PagerDuty;
pub(super) use pushover::Pushover;
pub(super) use rocketchat::RocketChat;
pub(super) use slack::Slack;
pub(super) use sns::Sns;
pub(super) use telegram::Telegram;
pub(super) use victorops::VictorOps;
pub(super) use webex::Webex;
pub(super) use webhook::Webhook;
pub(super) use wechat::WeChat;
