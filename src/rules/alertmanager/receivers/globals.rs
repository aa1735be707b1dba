//! The settings in `global` that integrations inherit.
//!
//! *Invariants:* services share these values, so a long one does not multiply with the number of integrations.
//!
//! *Not here:* `resolve_timeout` (`alertmanager::config`).

use std::sync::Arc;

use url::Url;

use super::client::Client;
use super::email::SmtpGlobals;
use super::secret::Secret;
use super::settings::{secret, secret_url, url};
use crate::alertmanager::section::Section;
use metrolith_config::http::{HttpConfig, HttpSection};
use metrolith_net::http_client::AddressGuard;

const VICTOROPS_API_URL: &str = "https://alert.victorops.com/integrations/generic/20131114/alert/";

pub(crate) struct Globals {
    /// That of the configuration, which has chosen the addresses here.
    pub(super) guard: Option<AddressGuard>,
    /// Serves the integrations without an `http_config` of their own.
    pub(super) client: Arc<Client>,
    /// What a copy of a setting takes at most.
    pub(crate) bytes: usize,
    pub(super) smtp: SmtpGlobals,
    pub(super) slack_api_url: Option<Secret>,
    pub(super) slack_app_token: Option<Secret>,
    pub(super) slack_app_url: Arc<str>,
    pub(super) pagerduty_url: Arc<str>,
    pub(super) opsgenie_api_url: Arc<str>,
    pub(super) opsgenie_api_key: Option<Secret>,
    pub(super) telegram_api_url: Arc<str>,
    pub(super) telegram_bot_token: Option<Secret>,
    pub(super) wechat_api_url: Arc<str>,
    pub(super) wechat_api_secret: Option<Secret>,
    pub(super) wechat_api_corp_id: Option<Arc<str>>,
    /// Empty if it is not set.
    pub(super) jira_api_url: Arc<str>,
    pub(super) mattermost_webhook_url: Option<Secret>,
    pub(super) rocketchat_api_url: Arc<str>,
    pub(super) rocketchat_token: Option<Secret>,
    pub(super) rocketchat_token_id: Option<Secret>,
    pub(super) victorops_api_url: Arc<str>,
    pub(super) victorops_api_key: Option<Secret>,
    pub(super) webex_api_url: Arc<str>,
}

impl Globals {
    pub(crate) fn read(section: &Section) -> Self {
        let globals = Self {
            guard: section.trust().guard(),
            client: Arc::new(Client::new(
                section.http_config().unwrap_or_else(|| HttpSection::default().http_config()),
            )),
            bytes: section.bytes(),
            smtp: SmtpGlobals::read(section),
            slack_api_url: secret_url(section, "slack_api_url"),
            slack_app_token: secret(section, "slack_app_token"),
            slack_app_url: url(section, "slack_app_url", &"https://slack.com/api/chat.postMessage".into()),
            pagerduty_url: url(section, "pagerduty_url", &"https://events.pagerduty.com/v2/enqueue".into()),
            opsgenie_api_url: url(section, "opsgenie_api_url", &"https://api.opsgenie.com/".into()),
            opsgenie_api_key: secret(section, "opsgenie_api_key"),
            telegram_api_url: url(section, "telegram_api_url", &"https://api.telegram.org".into()),
            telegram_bot_token: secret(section, "telegram_bot_token"),
            wechat_api_url: url(section, "wechat_api_url", &"https://qyapi.weixin.qq.com/cgi-bin/".into()),
            wechat_api_secret: secret(section, "wechat_api_secret"),
            wechat_api_corp_id: section.text("wechat_api_corp_id").map(Arc::from),
            jira_api_url: url(section, "jira_api_url", &"".into()),
            mattermost_webhook_url: secret_url(section, "mattermost_webhook_url"),
            rocketchat_api_url: url(section, "rocketchat_api_url", &"https://open.rocket.chat/".into()),
            rocketchat_token: secret(section, "rocketchat_token"),
            rocketchat_token_id: secret(section, "rocketchat_token_id"),
            victorops_api_url: url(section, "victorops_api_url", &VICTOROPS_API_URL.into()),
            victorops_api_key: secret(section, "victorops_api_key"),
            webex_api_url: url(section, "webex_api_url", &"https://webexapis.com/v1/messages".into()),
        };
        let has_webhook =
            globals.slack_api_url.as_ref().is_some_and(|url| url.inline() != Some(&globals.slack_app_url));
        if has_webhook && globals.slack_app_token.is_some() {
            let both = "slack_app_token/slack_app_token_file & slack_api_url/slack_api_url_file";
            section.fail("slack_app_token", format!("at most one of {both} must be configured"));
        }
        globals
    }

    /// Every field is named, so that a new secret cannot pass unnoticed.
    pub(super) fn without_credentials(&self, keeps_proxy: bool) -> Self {
        let own = &self.client.config;
        let http = HttpConfig {
            tls_config: own.tls_config.without_certificate(),
            proxy: if keeps_proxy { own.proxy.clone() } else { Default::default() },
            follow_redirects: own.follow_redirects,
            enable_http2: own.enable_http2,
            ..HttpSection::default().http_config()
        };
        Self {
            guard: self.guard.clone(),
            client: Arc::new(Client::new(http)),
            bytes: self.bytes,
            smtp: self.smtp.without_credentials(),
            slack_api_url: None,
            slack_app_token: None,
            slack_app_url: without_login(&self.slack_app_url),
            pagerduty_url: without_login(&self.pagerduty_url),
            opsgenie_api_url: without_login(&self.opsgenie_api_url),
            opsgenie_api_key: None,
            telegram_api_url: without_login(&self.telegram_api_url),
            telegram_bot_token: None,
            wechat_api_url: without_login(&self.wechat_api_url),
            wechat_api_secret: None,
            wechat_api_corp_id: self.wechat_api_corp_id.clone(),
            jira_api_url: without_login(&self.jira_api_url),
            mattermost_webhook_url: None,
            rocketchat_api_url: without_login(&self.rocketchat_api_url),
            rocketchat_token: None,
            rocketchat_token_id: None,
            victorops_api_url: without_login(&self.victorops_api_url),
            victorops_api_key: None,
            webex_api_url: without_login(&self.webex_api_url),
        }
    }
}

/// An invalid URL becomes empty.
fn without_login(text: &str) -> Arc<str> {
    let stripped = Url::parse(text).ok().and_then(|mut url| {
        url.set_password(None).ok()?;
        url.set_username("").ok()?;
        Some(url)
    });
    stripped.as_ref().map_or("", Url::as_str).into()
}
