//! The web configuration file as written: that of Prometheus and its exporters, with tokens, roles and tenants added.
//!
//! *Terms:* a *file of Prometheus* has none of the added keys.
//!
//! *Invariants:* nothing here depends on an earlier version of the file.
//!
//! *Not here:* what comes into force (`file`).

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::credentials::{self, Credentials};
use super::entry::Entry;
use super::issuers::IssuerSection;
use super::rate_limit::RateLimitSection;
use super::restrictions::{Guard, Restrictions};
use super::tls::ServerTls;
use super::tls_section::TlsServer;
use super::yaml::present;
use metrolith_config::syntax;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RawWebFile {
    #[serde(deserialize_with = "present")]
    tls_server_config: Option<Option<TlsServer>>,
    #[serde(deserialize_with = "present")]
    http_server_config: Option<Option<HttpServer>>,
    #[serde(deserialize_with = "present")]
    rate_limit: Option<Option<RateLimitSection>>,
    #[serde(deserialize_with = "present")]
    basic_auth_users: Option<credentials::Section>,
    #[serde(deserialize_with = "present")]
    bearer_tokens: Option<credentials::Section>,
    #[serde(deserialize_with = "present")]
    pub(super) jwt_issuers: Option<Vec<IssuerSection>>,
    #[serde(deserialize_with = "present")]
    access: Option<BTreeMap<String, Option<Entry>>>,
    widened: Option<String>,
    /// These three always hold. A file may still say so.
    require_access: Option<bool>,
    pub(super) team_access: Option<bool>,
    pub(super) require_mirror_role: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct HttpServer {
    pub(super) http2: Option<bool>,
    pub(super) headers: Option<BTreeMap<String, Option<String>>>,
}

impl RawWebFile {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let raw: Self = syntax::parse(str::from_utf8(bytes).map_err(|e| e.to_string())?)?;
        raw.tls_server_config.iter().flatten().try_for_each(ServerTls::check_algorithms)?;
        for (name, entry) in raw.entries() {
            if entry.uses_claims() {
                return Err(format!("access.{name}: only the entries of jwt_issuers can refer to claims"));
            }
            entry.validate().map_err(|e| format!("access.{name}.{e}"))?;
        }
        for (section, n) in raw.jwt_issuers.iter().flatten().zip(1..) {
            section.validate().map_err(|e| format!("jwt_issuers: entry {n}: {e}"))?;
        }
        Ok(raw)
    }

    pub(super) fn tls(&self) -> Option<&TlsServer> {
        self.tls_server_config.as_ref()?.as_ref().filter(|tls| tls.is_on())
    }

    pub(super) fn http(&self) -> Option<&HttpServer> {
        self.http_server_config.as_ref()?.as_ref()
    }

    pub(super) fn rate_limit(&self) -> Option<&RateLimitSection> {
        self.rate_limit.as_ref()?.as_ref()
    }

    pub(super) fn credentials(&self) -> Result<Credentials, String> {
        Credentials::of(self.basic_auth_users.as_ref(), self.bearer_tokens.as_ref())
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.access.iter().flatten().filter_map(|(name, entry)| Some((name, entry.as_ref()?)))
    }

    fn is_of_prometheus(&self) -> bool {
        let sections = [self.bearer_tokens.is_some(), self.jwt_issuers.is_some(), self.access.is_some()];
        !sections.contains(&true) && self.require_access.is_none()
    }

    fn has_logins(&self) -> bool {
        self.basic_auth_users.is_some() || !self.is_of_prometheus()
    }

    pub(super) fn is_empty(&self) -> bool {
        let sections = [self.tls_server_config.is_some(), self.http_server_config.is_some(), self.rate_limit.is_some()];
        !sections.contains(&true) && !self.has_logins() && self.widened.is_none()
    }

    /// The issuers, each with the name under which its restrictions are remembered.
    pub(super) fn issuers(&self) -> impl Iterator<Item = (String, &IssuerSection)> {
        let all = self.jwt_issuers.as_deref().unwrap_or_default();
        all.iter().enumerate().map(move |(at, section)| {
            match all[..at].iter().filter(|other| other.issuer == section.issuer).count() {
                0 => (section.issuer.clone(), section),
                earlier => (format!("{} ({})", section.issuer, earlier + 1), section),
            }
        })
    }

    /// The restrictions that the file states.
    pub(super) fn restrictions(&self) -> Restrictions {
        let mut guards = self.tls().map(TlsServer::guards).unwrap_or_default();
        guards.extend(self.has_logins().then_some((Guard::Logins, true)));
        guards.extend((!self.is_of_prometheus()).then_some((Guard::Entries, true)));
        Restrictions {
            widened: self.widened.clone().filter(|text| !text.is_empty()),
            guards,
            headers: self.issuers().filter_map(|(_, section)| section.own_header()).collect(),
            callers: self.entries().map(|(name, entry)| (name.clone(), entry.clone())).collect(),
            issuers: self.issuers().map(|(name, section)| (name, section.rules())).collect(),
            ..Restrictions::default()
        }
    }

    /// Where the file grants less than its author may think, with the lines to write.
    pub(super) fn objections(&self, credentials: &Credentials) -> Vec<String> {
        let mut objections = Vec::new();
        let switches = [
            ("require_access", self.require_access),
            ("team_access", self.team_access),
            ("require_mirror_role", self.require_mirror_role),
        ];
        for (key, _) in switches.into_iter().filter(|(_, value)| *value == Some(false)) {
            objections.push(format!("{key} cannot be turned off: write `{key}: true` (docs/upgrading.md)"));
        }
        for name in BTreeSet::from_iter(credentials.names().filter(|_| !self.is_of_prometheus())) {
            objections.extend(self.objection_to_caller(name));
        }
        objections.extend(self.jwt_issuers.iter().flatten().flat_map(IssuerSection::objections));
        if (self.has_logins() || self.is_empty()) && credentials.names().count() + self.issuers().count() == 0 {
            let objection = "there is no user and no token, so nobody is admitted: add one, or remove the setting \
                             web_config_file to admit everybody";
            objections.push(objection.to_owned());
        }
        objections
    }

    fn objection_to_caller(&self, name: &str) -> Option<String> {
        match self.access.as_ref().and_then(|entries| entries.get(name)) {
            Some(Some(entry)) => Some(format!("access.{name} grants nothing: add {}", entry.missing_lines()?)),
            // If the name of the next entry were lost, this one would get its keys.
            Some(None) => Some(format!("access.{name} is empty: add `roles: []` to grant nothing")),
            None if self.require_access == Some(true) => None,
            None => Some(format!(
                "access.{name} is missing, so that caller has no rights: add an entry, such as \
                 `{name}: {{roles: [read], tenants: [TENANT]}}`. All rights are \
                 `{name}: {{roles: [read, write, admin], all_tenants: true}}`"
            )),
        }
    }
}
