//! The web configuration file of Prometheus and its exporters, extended with tokens, roles and tenants.
//!
//! *Invariants:* an invalid file is rejected entirely, as is one with a Prometheus setting that this server lacks.
//!
//! *Not here:* certificates (`tls`), checking passwords (`passwords`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use axum::http::{HeaderName, HeaderValue};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::Caller;
use super::tls::ServerTls;
use crate::error::{HasKind, Kind};
use crate::model::TenantId;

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

/// A permission granted to a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// Run queries and look-ups.
    Read,
    /// Write samples and rules.
    Write,
    /// Operate the cluster.
    Admin,
}

impl Role {
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// The role's name in the file.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

/// The file as deserialised, before validation.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RawWebFile {
    tls_server_config: Option<TlsServer>,
    http_server_config: HttpServer,
    basic_auth_users: BTreeMap<String, String>,
    bearer_tokens: BTreeMap<String, String>,
    access: BTreeMap<String, Access>,
}

/// Server TLS settings, with Prometheus' names.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TlsServer {
    pub(super) cert_file: PathBuf,
    pub(super) key_file: PathBuf,
    pub(super) client_auth_type: String,
    pub(super) client_ca_file: PathBuf,
    pub(super) min_version: String,
    pub(super) max_version: String,
    /// Accepted but ignored, as in Go's `crypto/tls`.
    pub(super) prefer_server_cipher_suites: bool,
}

#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HttpServer {
    http2: bool,
    headers: BTreeMap<String, String>,
}

impl Default for HttpServer {
    fn default() -> Self {
        Self { http2: true, headers: BTreeMap::new() }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Access {
    tenants: Option<Vec<String>>,
    roles: Option<Vec<Role>>,
}

/// The validated configuration.
#[derive(Default)]
pub(super) struct WebFile {
    pub(super) server_tls: Option<ServerTls>,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) basic_auth_users: BTreeMap<String, String>,
    /// Token names, keyed by the SHA-256 of the token.
    tokens: BTreeMap<[u8; 32], String>,
    callers: BTreeMap<String, Caller>,
    /// Digest of the file and the certificates it names, used to detect changes.
    digest: [u8; 32],
}

impl PartialEq for WebFile {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl WebFile {
    pub(super) fn requires_authentication(&self) -> bool {
        !(self.basic_auth_users.is_empty() && self.tokens.is_empty())
    }

    pub(super) fn token_name(&self, token: &str) -> Option<&str> {
        self.tokens.get(&<[u8; 32]>::from(Sha256::digest(token))).map(String::as_str)
    }

    /// Looks up an authenticated caller. A caller without an `access` entry has all roles and tenants.
    pub(super) fn caller(&self, name: String) -> Caller {
        let unrestricted = || Caller { name: name.clone(), roles: Role::ALL.to_vec(), tenants: Vec::new() };
        self.callers.get(&name).cloned().unwrap_or_else(unrestricted)
    }
}

/// Reads the file and its certificates, whose paths are relative to the file.
pub(super) fn read(path: &Path) -> Result<WebFile, WebError> {
    let invalid = |reason: String| WebError { path: path.display().to_string(), reason };
    let text = std::fs::read_to_string(path).map_err(|e| invalid(e.to_string()))?;
    let raw: RawWebFile = match text.lines().all(|line| line.trim().is_empty() || line.trim_start().starts_with('#')) {
        true => RawWebFile::default(),
        false => serde_saphyr::from_str(&text).map_err(|e| invalid(e.without_snippet().to_string()))?,
    };
    let mut file = WebFile { digest: Sha256::digest(&text).into(), ..WebFile::default() };
    if let Some(tls) = raw.tls_server_config {
        let dir = path.parent().unwrap_or(Path::new(""));
        let server_tls = ServerTls::read(&tls, dir, raw.http_server_config.http2).map_err(invalid)?;
        file.digest = Sha256::digest([&file.digest[..], &server_tls.digest].concat()).into();
        file.server_tls = Some(server_tls);
    }
    for (name, value) in &raw.http_server_config.headers {
        let header = name.parse::<HeaderName>().ok().zip(value.parse::<HeaderValue>().ok());
        file.headers.push(header.ok_or_else(|| invalid(format!("http_server_config.headers: {name:?} is invalid")))?);
    }
    for (name, hash) in &raw.basic_auth_users {
        if let Err(e) = hash.parse::<bcrypt::HashParts>() {
            return Err(invalid(format!(
                "basic_auth_users.{name}: expected a bcrypt hash (htpasswd -nBC 10 \"\"): {e}"
            )));
        }
    }
    for (name, digest) in &raw.bearer_tokens {
        let invalid_digest =
            || invalid(format!("bearer_tokens.{name}: expected the SHA-256 of the token, 64 hexadecimal digits"));
        file.tokens.insert(parse_sha256_hex(digest).ok_or_else(invalid_digest)?, name.clone());
    }
    file.basic_auth_users = raw.basic_auth_users;
    for (name, Access { tenants, roles }) in raw.access {
        if !file.basic_auth_users.contains_key(&name) && !raw.bearer_tokens.contains_key(&name) {
            return Err(invalid(format!("access.{name}: there is no user and no token of this name")));
        }
        // An empty `Caller::tenants` means all tenants, so a caller with `tenants: []` in the file gets no roles.
        let roles = if tenants.as_ref().is_some_and(Vec::is_empty) { Some(Vec::new()) } else { roles };
        let tenants = tenants.iter().flatten().map(|tenant| TenantId::new(tenant)).collect::<Result<Vec<_>, _>>();
        let tenants = tenants.map_err(|reason| invalid(format!("access.{name}.tenants: {reason}")))?;
        let roles = roles.unwrap_or_else(|| vec![Role::Read, Role::Write]);
        file.callers.insert(name.clone(), Caller { name, roles, tenants });
    }
    Ok(file)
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
