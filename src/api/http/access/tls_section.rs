//! The section `tls_server_config`, as written.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use super::restrictions::Guard;
use super::yaml::list;

/// Server TLS settings, with Prometheus' names.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TlsServer {
    pub(super) cert_file: PathBuf,
    pub(super) cert: String,
    pub(super) key_file: PathBuf,
    pub(super) key: String,
    pub(super) client_auth_type: String,
    pub(super) client_ca_file: PathBuf,
    pub(super) client_ca: String,
    pub(super) min_version: String,
    pub(super) max_version: String,
    pub(super) cipher_suites: Vec<String>,
    pub(super) curve_preferences: Vec<String>,
    #[serde(deserialize_with = "list")]
    pub(super) client_allowed_sans: Option<Vec<String>>,
    /// Accepted but ignored, as in Go's `crypto/tls`.
    pub(super) prefer_server_cipher_suites: Option<bool>,
}

impl TlsServer {
    /// As in Prometheus, versions and algorithms alone do not turn TLS on.
    pub(super) fn is_on(&self) -> bool {
        [&self.cert_file, &self.key_file, &self.client_ca_file].iter().any(|file| !file.as_os_str().is_empty())
            || [&self.cert, &self.key, &self.client_ca, &self.client_auth_type].iter().any(|text| !text.is_empty())
            || self.lists_names()
    }

    /// The guards that the section sets or turns off.
    pub(super) fn guards(&self) -> BTreeMap<Guard, bool> {
        let mut guards = BTreeMap::from([(Guard::Tls, true)]);
        match self.client_auth_type.as_str() {
            "" => {}
            "NoClientCert" => guards.extend([(Guard::ClientCertificates, false), (Guard::ClientNames, false)]),
            _ => {
                guards.insert(Guard::ClientCertificates, true);
                guards.extend(self.client_allowed_sans.as_ref().map(|_| (Guard::ClientNames, true)));
            }
        }
        guards
    }

    pub(super) fn lists_names(&self) -> bool {
        self.client_allowed_sans.as_ref().is_some_and(|names| !names.is_empty())
    }
}
