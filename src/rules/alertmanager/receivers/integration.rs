//! One entry of a receiver's `*_configs` lists.
//!
//! *Invariants:* `Kind::name` and `index` identify an integration in the notification log, so the names never change.
//!
//! *Not here:* the settings and messages of each kind (`services`, `email`).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::attempt::Attempt;
use super::call::{Call, Service};
use super::client::{Client, Session};
use super::delivery::Delivery;
use super::email::{Email, Mail};
use super::globals::Globals;
use super::inheritance::{ADVICE, Inheritance, address_keys};
use super::known_issue::KnownIssue;
use super::render::{Notification, Rendering};
use super::services::{
    Discord, IncidentIo, Jira, Mattermost, MsTeams, Opsgenie, PagerDuty, Pushover, RocketChat, Slack, Sns, Telegram,
    VictorOps, WeChat, Webex, Webhook,
};
use super::settings;
use crate::alertmanager::section::Section;
use metrolith_config::http::{HttpConfig, ProxyConfig};
use metrolith_net::http_client::AddressGuard;

/// Upstream has none, so one dead connection costs it a whole `group_interval`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// An attempt is never cancelled, so its group waits for it.
const MAX_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Webhook,
    Email,
    PagerDuty,
    Opsgenie,
    Slack,
    Pushover,
    Discord,
    Telegram,
    MsTeamsV2,
    WeChat,
    IncidentIo,
    Jira,
    Mattermost,
    RocketChat,
    Sns,
    VictorOps,
    Webex,
}

impl Kind {
    pub const ALL: [Self; 17] = [
        Self::Webhook,
        Self::Email,
        Self::PagerDuty,
        Self::Opsgenie,
        Self::Slack,
        Self::Pushover,
        Self::Discord,
        Self::Telegram,
        Self::MsTeamsV2,
        Self::WeChat,
        Self::IncidentIo,
        Self::Jira,
        Self::Mattermost,
        Self::RocketChat,
        Self::Sns,
        Self::VictorOps,
        Self::Webex,
    ];

    /// The key in a receiver.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Webhook => "webhook_configs",
            Self::Email => "email_configs",
            Self::PagerDuty => "pagerduty_configs",
            Self::Opsgenie => "opsgenie_configs",
            Self::Slack => "slack_configs",
            Self::Pushover => "pushover_configs",
            Self::Discord => "discord_configs",
            Self::Telegram => "telegram_configs",
            Self::MsTeamsV2 => "msteamsv2_configs",
            Self::WeChat => "wechat_configs",
            Self::IncidentIo => "incidentio_configs",
            Self::Jira => "jira_configs",
            Self::Mattermost => "mattermost_configs",
            Self::RocketChat => "rocketchat_configs",
            Self::Sns => "sns_configs",
            Self::VictorOps => "victorops_configs",
            Self::Webex => "webex_configs",
        }
    }

    pub fn name(self) -> &'static str {
        self.key().trim_end_matches("_configs")
    }
}

pub struct Integration {
    pub kind: Kind,
    /// The position among the receiver's integrations of this kind.
    pub index: usize,
    pub send_resolved: bool,
    /// The time for one attempt.
    pub timeout: Duration,
    /// Set if a tenant has chosen the address.
    pub guard: Option<AddressGuard>,
    channel: Channel,
}

enum Channel {
    Http(Box<dyn Service>, Arc<Client>),
    Email(Box<Email>),
}

/// A rendered notification.
pub struct Message {
    pub(super) content: Content,
    /// Why a field has its default instead of the configured text.
    pub template_error: Option<String>,
}

pub(super) enum Content {
    Http(Vec<Call>),
    Mail(Box<Mail>),
}

impl Message {
    /// The approximate size in bytes.
    pub fn len(&self) -> usize {
        match &self.content {
            Content::Http(calls) => calls.iter().flat_map(Call::with_fallbacks).map(|call| call.body.len()).sum(),
            Content::Mail(mail) => mail.body().len(),
        }
    }

    /// The mail, or the body of the first request without its secrets.
    #[cfg(any(test, feature = "testkit"))]
    pub fn body(&self) -> &[u8] {
        match &self.content {
            Content::Http(calls) => calls.first().map_or(&[], |call| &call.body),
            Content::Mail(mail) => mail.body(),
        }
    }
}

/// Reads all integrations of a receiver. They are usable only if the section has collected no error.
pub(crate) fn read_integrations(receiver: &Section, globals: &Globals) -> Vec<Integration> {
    let mut integrations = Vec::new();
    for kind in Kind::ALL {
        for (index, section) in receiver.sections(kind.key()).into_iter().enumerate() {
            integrations.push(read_integration(kind, index, &section, globals));
        }
    }
    integrations
}

fn read_integration(kind: Kind, index: usize, section: &Section, globals: &Globals) -> Integration {
    let resolves_by_default = !matches!(kind, Kind::Email | Kind::Slack | Kind::WeChat | Kind::RocketChat);
    let send_resolved = section.boolean("send_resolved").unwrap_or(resolves_by_default);
    let timeout = read_timeout(section);
    let own_http = if kind == Kind::Email { None } else { section.http_config() };
    let Inheritance { narrowed, guard } = Inheritance::of(kind, section, own_http.as_ref(), globals);
    let failures = section.failures();
    let channel = read_channel(kind, section, own_http, narrowed.as_ref().unwrap_or(globals));
    if section.failures() > failures && narrowed.is_some() && address_keys(kind).is_some() {
        section.fail("", ADVICE);
    }
    Integration { kind, index, send_resolved, timeout, guard, channel }
}

fn read_timeout(section: &Section) -> Duration {
    let timeout = settings::duration(section, "timeout").filter(|timeout| !timeout.is_zero());
    if timeout > Some(MAX_TIMEOUT) {
        section.warn("timeout", format!("timeout: an attempt ends after {MAX_TIMEOUT:?} at most"));
    }
    timeout.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT)
}

fn read_channel(kind: Kind, section: &Section, own_http: Option<HttpConfig>, globals: &Globals) -> Channel {
    let service: Box<dyn Service> = match kind {
        Kind::Email => return Channel::Email(Box::new(Email::read(section, &globals.smtp))),
        Kind::Webhook => Box::new(Webhook::read(section)),
        Kind::PagerDuty => Box::new(PagerDuty::read(section, globals)),
        Kind::Opsgenie => Box::new(Opsgenie::read(section, globals)),
        Kind::Slack => Box::new(Slack::read(section, globals, own_http.as_ref())),
        Kind::Pushover => Box::new(Pushover::read(section)),
        Kind::Discord => Box::new(Discord::read(section)),
        Kind::Telegram => Box::new(Telegram::read(section, globals)),
        Kind::MsTeamsV2 => Box::new(MsTeams::read(section)),
        Kind::WeChat => Box::new(WeChat::read(section, globals)),
        Kind::IncidentIo => Box::new(IncidentIo::read(section, own_http.as_ref())),
        Kind::Jira => Box::new(Jira::read(section, globals)),
        Kind::Mattermost => Box::new(Mattermost::read(section, globals)),
        Kind::RocketChat => Box::new(RocketChat::read(section, globals)),
        Kind::Sns => Box::new(Sns::read(section)),
        Kind::VictorOps => Box::new(VictorOps::read(section, globals)),
        Kind::Webex => Box::new(Webex::read(section, globals, own_http.as_ref())),
    };
    let Some(mut http) = own_http else { return Channel::Http(service, Arc::clone(&globals.client)) };
    // Upstream makes this exception for Teams alone.
    if kind == Kind::MsTeamsV2 && http.proxy == ProxyConfig::default() && section.reserve(globals.bytes) {
        http.proxy = globals.client.config.proxy.clone();
    }
    Channel::Http(service, Arc::new(Client::new(http)))
}

impl Integration {
    /// Runs templates, which takes too long for an async worker.
    pub fn render(&self, notification: &Notification) -> Result<Message, String> {
        let rendering = Rendering::new(notification);
        let content = match &self.channel {
            Channel::Http(service, _) => Content::Http(service.render(&rendering)?),
            Channel::Email(email) => Content::Mail(Box::new(email.render(&rendering)?)),
        };
        Ok(Message { content, template_error: rendering.error.into_inner() })
    }

    /// Whether a request that is repeated could leave a second issue, so that its attempts need a [`KnownIssue`].
    pub fn opens_issues(&self) -> bool {
        self.kind == Kind::Jira
    }

    pub(super) async fn send(&self, delivery: &Delivery, issue: &mut KnownIssue) -> Attempt {
        let guard = delivery.guard.as_ref();
        match (&self.channel, &delivery.message.content) {
            (Channel::Http(service, client), Content::Http(calls)) => {
                let session = Session { client, service: &**service, guard, now_ms: delivery.now_ms };
                service.deliver(session, calls, issue).await
            }
            (Channel::Email(email), Content::Mail(mail)) => Box::pin(email.send(mail, guard)).await,
            _ => unreachable!("BUG: {self} got the message of another integration"),
        }
    }
}

impl fmt::Display for Integration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.kind.name(), self.index)
    }
}

/// Omits the settings, which hold secrets.
impl fmt::Debug for Integration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
