//! What an integration of an untrusted AlertmanagerConfig gets from the `global` settings, which are not its own.
//!
//! *Invariants:* a credential of `global` goes only to an address of `global`, over a connection that `global` has
//! configured. Any address that the object chooses passes the object's guard.
//!
//! *Not here:* which settings are credentials (`globals`).

use super::globals::Globals;
use super::integration::Kind;
use crate::alertmanager::section::{Section, Trust};
use metrolith_config::http::{HttpConfig, ProxyConfig, TlsConfig};
use metrolith_net::http_client::AddressGuard;

/// Follows the errors of an integration that may have counted on a credential.
pub(super) const ADVICE: &str = "a receiver with its own address, proxy, oauth2 or TLS settings inherits no credential";

pub(super) struct Inheritance {
    /// Replaces the global settings.
    pub narrowed: Option<Globals>,
    pub guard: Option<AddressGuard>,
}

impl Inheritance {
    pub(super) fn of(kind: Kind, section: &Section, own_http: Option<&HttpConfig>, globals: &Globals) -> Self {
        let trust = section.trust();
        if !matches!(trust, Trust::Object { .. }) {
            return Self { narrowed: None, guard: trust.guard() };
        }
        let chooses_address = address_keys(kind).is_none_or(|keys| keys.iter().any(|key| section.has(key)))
            || own_http.is_some_and(|http| http.oauth2.is_some() || http.proxy != ProxyConfig::default());
        let changes_tls = match kind {
            Kind::Email => globals.smtp.are_weakened_by(section),
            _ => own_http.is_some_and(|http| http.tls_config != TlsConfig::default()),
        };
        // A guard checks only the address of a proxy, not its target.
        let keeps_proxy = !chooses_address || trust.allows_proxies();
        Self {
            narrowed: (chooses_address || changes_tls).then(|| globals.without_credentials(keeps_proxy)),
            guard: if chooses_address { trust.guard() } else { globals.guard.clone() },
        }
    }
}

/// The settings that replace the address of `global`. `None` if `global` has no address for the kind.
pub(super) fn address_keys(kind: Kind) -> Option<&'static [&'static str]> {
    match kind {
        Kind::Email => Some(&["smarthost"]),
        Kind::PagerDuty => Some(&["url"]),
        Kind::Slack => Some(&["api_url", "api_url_file", "app_url"]),
        Kind::Mattermost => Some(&["webhook_url", "webhook_url_file"]),
        Kind::Opsgenie
        | Kind::Telegram
        | Kind::WeChat
        | Kind::Jira
        | Kind::RocketChat
        | Kind::VictorOps
        | Kind::Webex => Some(&["api_url"]),
        Kind::Webhook | Kind::Pushover | Kind::Discord | Kind::MsTeamsV2 | Kind::IncidentIo | Kind::Sns => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alertmanager::section;

    /// The global settings that replace `global` for an entry.
    fn narrowed(global: &str, kind: Kind, entry: &str, allows_proxies: bool) -> Option<Globals> {
        let globals = section::read(global, &Trust::operator(None), Globals::read).unwrap();
        let inherit = |entry: &Section| {
            entry.ignore_other_keys();
            Inheritance::of(kind, entry, entry.http_config().as_ref(), &globals).narrowed
        };
        section::read(entry, &Trust::Object { networks: Vec::new(), allows_proxies }, inherit).unwrap()
    }

    #[test]
    fn the_password_for_mail_goes_only_to_its_smarthost_and_stays_encrypted() {
        for (global, entry, is_inherited) in [
            ("smtp_smarthost: a:587", "{to: b, tls_config: {}}", true),
            ("smtp_smarthost: a:587", "smarthost: b:587", false),
            ("smtp_smarthost: a:587", "require_tls: false", false),
            ("smtp_smarthost: a:587", "tls_config: {insecure_skip_verify: true}", false),
            ("smtp_smarthost: a:465", "require_tls: false", true),
            ("smtp_smarthost: a:465", "{require_tls: false, force_implicit_tls: false}", false),
            ("{smtp_smarthost: 'a:25', smtp_require_tls: false}", "require_tls: false", true),
        ] {
            assert_eq!(narrowed(global, Kind::Email, entry, false).is_none(), is_inherited, "{global}, {entry}");
        }
    }

    #[test]
    fn a_webhook_gets_no_login_and_the_proxy_only_if_proxies_are_allowed() {
        let global = "
pagerduty_url: http://user:password@a/b
http_config: {proxy_url: 'http://proxy/', bearer_token: a, tls_config: {ca: a, cert: b, key: c}}";
        for allows_proxies in [false, true] {
            let globals = narrowed(global, Kind::Webhook, "url: http://b/", allows_proxies).unwrap();
            let HttpConfig { proxy, bearer_token, tls_config, .. } = &globals.client.config;
            assert_eq!(*proxy != ProxyConfig::default(), allows_proxies);
            assert_eq!(*tls_config, TlsConfig { ca: "a".into(), ..TlsConfig::default() });
            assert_eq!((&*bearer_token.0, &*globals.pagerduty_url), ("", "http://a/b"));
        }
    }
}
