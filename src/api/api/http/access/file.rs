//! The web configuration file of Prometheus and its exporters, extended with tokens, roles and tenants.
//!
//! *Terms:* an *objection* names a part of a valid file that may allow more than was meant.
//!
//! *Invariants:* an invalid file is rejected entirely, as is one with a restriction that cannot be enforced.
//! Removing lines turns off neither authentication, nor a switch such as `require_access`, nor TLS, nor the
//! verification of client certificates.
//!
//! *Not here:* certificates (`tls`), checking passwords (`passwords`), roles and tenants (`grants`).

use std::collections::BTreeMap;
use std::path::Path;

use axum::http::{HeaderName, HeaderValue};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use super::caller::Policy;
use super::grants::{Entry, Grants};
use super::issuers::{Issuer, IssuerSection};
use super::rate_limit::{RateLimit, RateLimitSection};
use super::tls::ServerTls;
use super::tls_section::TlsServer;
use super::yaml::present;
use crate::config::syntax;
use crate::error::{HasKind, Kind};
use crate::model::cold::CollectTree;

/// An invalid or unreadable web configuration file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("web configuration {path}: {reason}")]
pub struct WebError {
    pub path: String,
    pub reason: String,
}

impl HasKind for WebError {
    fn kind(&self) -> Kind {
        Kind::Invalid
    }
}

impl WebError {
    pub(super) fn new(path: &Path, reason: String) -> Self {
        Self { path: path.display().to_string(), reason }
    }
}

/// Hashes by name. A name whose hash was deleted counts as revoked.
type Credentials = BTreeMap<String, Option<String>>;

/// The file as deserialised, before validation.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RawWebFile {
    tls_server_config: Option<TlsServer>,
    http_server_config: Option<HttpServer>,
    rate_limit: Option<RateLimitSection>,
    #[serde(deserialize_with = "present")]
    basic_auth_users: Option<Credentials>,
    #[serde(deserialize_with = "present")]
    bearer_tokens: Option<Credentials>,
    #[serde(deserialize_with = "present")]
    jwt_issuers: Option<Vec<IssuerSection>>,
    access: Option<BTreeMap<String, Option<Entry>>>,
    require_access: Option<bool>,
    team_access: Option<bool>,
    require_mirror_role: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HttpServer {
    http2: Option<bool>,
    headers: Option<BTreeMap<String, Option<String>>>,
}

/// The configuration in force.
#[derive(Default)]
pub(super) struct WebFile {
    pub(super) server_tls: Option<ServerTls>,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) rate_limit: Option<RateLimit>,
    pub(super) requires_authentication: bool,
    pub(super) basic_auth_users: BTreeMap<String, String>,
    /// Token names, keyed by the SHA-256 of the token.
    tokens: BTreeMap<[u8; 32], String>,
    pub(super) grants: Grants,
    /// Whether a user or token needs an entry under `access` to have any role.
    requires_access: bool,
    /// The users and tokens that may do everything for lack of an entry, although other callers have one.
    pub(super) unrestricted: Vec<String>,
    pub(super) policy: Policy,
    /// Some caller has selectors, and the file does not set `team_access`.
    lacks_team_access: bool,
    /// The file has callers, and does not set `require_mirror_role`.
    pub(super) trusts_mirrors: bool,
    pub(super) issuers: Vec<Issuer>,
    pub(super) objections: Vec<String>,
    /// Digest of the file and the certificates it names, used to detect changes.
    pub(super) digest: [u8; 32],
    /// Cancelled when another version comes into force.
    pub(super) replaced: CancellationToken,
}

impl WebFile {
    pub(super) fn warn_of_restricted_admins(&self) {
        let issuers = self.issuers.iter().filter(|issuer| issuer.has_restricted_admin()).map(Issuer::name);
        for name in self.grants.restricted_admins().chain(issuers) {
            tracing::warn!(name, "an admin with tenants can still operate the cluster: give it tenant_admin instead");
        }
    }

    pub(super) fn token_name(&self, token: &str) -> Option<&str> {
        self.tokens.get(&<[u8; 32]>::from(Sha256::digest(token))).map(String::as_str)
    }

    /// The configuration that follows this one if the file at `path` holds `text`. Reads the certificates.
    pub(super) fn followed_by(&self, text: &str, path: &Path) -> Result<Self, String> {
        let (raw, mut file) = (syntax::parse::<RawWebFile>(text)?, Self::default());
        let http = raw.http_server_config.unwrap_or_default();
        for (name, value) in http.headers.unwrap_or_default() {
            let header = name.parse::<HeaderName>().ok().zip(value.unwrap_or_default().parse::<HeaderValue>().ok());
            file.headers.push(header.ok_or_else(|| format!("http_server_config.headers: {name:?} is invalid"))?);
        }
        file.rate_limit = RateLimit::of(&raw.rate_limit.unwrap_or_default())?;

        raw.tls_server_config.iter().try_for_each(ServerTls::check_algorithms)?;
        let (tls, dir) =
            (raw.tls_server_config.as_ref().filter(|tls| tls.is_on()), path.parent().unwrap_or(Path::new("")));
        file.server_tls = match self.server_tls.as_ref().and_then(|current| current.objection_to(tls)) {
            Some(objection) => {
                file.objections.push(objection.to_owned());
                self.server_tls.clone()
            }
            None => tls.map(|tls| ServerTls::read(tls, dir, http.http2.unwrap_or(true))).transpose()?,
        };
        let certificates = file.server_tls.as_ref().map(|tls| tls.digest).unwrap_or_default();
        file.digest = Sha256::new().chain_update(text).chain_update(certificates).finalize().into();

        file.requires_access = file.switch("require_access", raw.require_access, self.requires_access);
        file.policy.team_access = file.switch("team_access", raw.team_access, self.policy.team_access);
        file.policy.require_mirror_role =
            file.switch("require_mirror_role", raw.require_mirror_role, self.policy.require_mirror_role);
        file.requires_authentication = self.requires_authentication
            || file.requires_access
            || raw.basic_auth_users.is_some()
            || raw.bearer_tokens.is_some()
            || raw.jwt_issuers.is_some();
        for (section, n) in raw.jwt_issuers.into_iter().flatten().zip(1..) {
            file.issuers
                .push(Issuer::new(section, dir, &self.issuers).map_err(|e| format!("jwt_issuers: entry {n}: {e}"))?);
        }
        file.objections.extend(file.issuers.iter().filter_map(Issuer::objection));
        (file.basic_auth_users, file.tokens) = (parse_users(raw.basic_auth_users)?, parse_tokens(raw.bearer_tokens)?);
        let names = file.basic_auth_users.keys().chain(file.tokens.values()).collect_tree();
        let entries = raw.access.unwrap_or_default();
        file.grants = self.grants.updated(&names, &entries, file.requires_access, &mut file.objections)?;
        if !entries.is_empty() || !file.issuers.is_empty() {
            let unlisted = names.iter().copied().filter(|name| !entries.contains_key(*name));
            file.unrestricted = unlisted.filter(|name| file.grants.allows_everything(name)).cloned().collect();
        }
        if file.requires_authentication && names.is_empty() && file.issuers.is_empty() {
            let objection = "there is no user and no token, so nobody is admitted: add one, or start the node without \
                             the keys basic_auth_users, bearer_tokens and require_access to admit everybody";
            file.objections.push(objection.to_owned());
        }
        let has_selectors =
            entries.values().flatten().any(Entry::has_selectors) || file.issuers.iter().any(Issuer::has_selectors);
        file.lacks_team_access = has_selectors && raw.team_access.is_none();
        file.trusts_mirrors = file.requires_authentication && raw.require_mirror_role.is_none();
        Ok(file)
    }

    /// The value of a setting that only an explicit `false` turns off on a running node.
    fn switch(&mut self, key: &str, written: Option<bool>, was_on: bool) -> bool {
        if was_on && written.is_none() {
            self.objections.push(format!("{key} is missing, so it stays on until a restart: set it to true or false"));
        }
        written.unwrap_or(was_on)
    }

    pub(super) fn missing_settings(&self) -> Vec<&'static str> {
        let settings = [
            (
                self.lacks_team_access,
                "Without `team_access`, selectors restrict no writes, and their callers see no alerts.",
            ),
            (
                self.issuers.iter().any(Issuer::may_skip_entries),
                "Without an issuer's `combine_entries`, only one of a person's groups counts.",
            ),
            (
                self.issuers.iter().any(Issuer::may_miss_scopes),
                "Without an issuer's `space_separated_claims`, a token with several scopes matches none of them.",
            ),
        ];
        settings.into_iter().filter(|(is_missing, _)| *is_missing).map(|(_, text)| text).collect()
    }
}

fn hashes(section: Option<Credentials>) -> impl Iterator<Item = (String, String)> {
    section.into_iter().flatten().filter_map(|(name, hash)| Some((name, hash.filter(|hash| !hash.is_empty())?)))
}

fn parse_users(section: Option<Credentials>) -> Result<BTreeMap<String, String>, String> {
    let check = |(name, hash): (String, String)| match hash.parse::<bcrypt::HashParts>() {
        Ok(_) => Ok((name, hash)),
        Err(e) => Err(format!("basic_auth_users.{name}: expected a bcrypt hash (htpasswd -nBC 10 \"\"): {e}")),
    };
    hashes(section).map(check).collect_tree()
}

fn parse_tokens(section: Option<Credentials>) -> Result<BTreeMap<[u8; 32], String>, String> {
    let mut tokens = BTreeMap::new();
    for (name, hash) in hashes(section) {
        let invalid = || format!("bearer_tokens.{name}: expected the SHA-256 of the token, 64 hexadecimal digits");
        // Revoking one of two names would leave the token valid, with the rights of the other.
        if let Some(other) = tokens.insert(parse_sha256_hex(&hash).ok_or_else(invalid)?, name.clone()) {
            return Err(format!("bearer_tokens: {other} and {name} have the same token: give each its own"));
        }
    }
    Ok(tokens)
}

fn parse_sha256_hex(hex: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    let digits = hex.trim().as_bytes();
    if digits.len() != 64 {
        return None;
    }
    for (byte, pair) in bytes.iter_mut().zip(digits.chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(bytes)
}
