//! Reads a kubeconfig file, and turns it into settings of the HTTP client.
//!
//! *Invariants:* no error quotes the file.

use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use kube::config::{Kubeconfig, KubeconfigError};
use serde::Deserialize;
use url::Url;

use metrolith_config::http::{HttpConfig, HttpSection, Secret};

/// A user with a token or a certificate, and nothing else.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct PlainUser {
    token: Secret,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
    client_certificate: Option<PathBuf>,
    client_certificate_data: String,
    client_key: Option<PathBuf>,
    client_key_data: String,
}

pub(super) fn read(file: &Path) -> Result<kube::Config, String> {
    Kubeconfig::read_from(file).and_then(kube::Config::try_from).map_err(|error| match error {
        // Its message quotes the file.
        KubeconfigError::Parse(e) => {
            format!(
                "{} is not a valid kubeconfig file, at line {}",
                file.display(),
                e.location().map_or(1, |at| at.line())
            )
        }
        e => format!("{}: {e}", file.display()),
    })
}

/// `None` if the user needs more than the HTTP client has, such as a credential program or impersonation.
pub(super) fn as_http_config(config: &kube::Config) -> Result<Option<(Url, HttpConfig)>, String> {
    let Ok(user) = serde_json::to_value(&config.auth_info).and_then(PlainUser::deserialize) else { return Ok(None) };
    let decode = |key: &str, data: &str| {
        let bytes = BASE64_STANDARD.decode(data.replace(char::is_whitespace, ""));
        bytes
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or_else(|| format!("{key}: expected PEM in base64"))
    };
    let mut http = HttpSection::default().http_config();
    let tls = &mut http.tls_config;
    for der in config.root_cert.iter().flatten() {
        tls.ca += &format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64_STANDARD.encode(der));
    }
    tls.cert = decode("client-certificate-data", &user.client_certificate_data)?;
    tls.key = Secret(decode("client-key-data", &user.client_key_data)?);
    tls.cert_file = user.client_certificate.filter(|_| tls.cert.is_empty());
    tls.key_file = user.client_key.filter(|_| tls.key.0.is_empty());
    tls.server_name = config.tls_server_name.clone().unwrap_or_default();
    tls.insecure_skip_verify = config.accept_invalid_certs;
    http.bearer_token_file = user.token_file.filter(|_| user.token.0.is_empty());
    http.bearer_token = user.token;
    // kube has applied HTTPS_PROXY and NO_PROXY.
    if let Some(proxy) = &config.proxy_url {
        http.proxy.url = Secret(if proxy.scheme().is_some() { proxy.to_string() } else { format!("http://{proxy}") });
    }
    Ok(Some((Url::parse(&config.cluster_url.to_string()).map_err(|e| format!("server: {e}"))?, http)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(user: &str) -> Option<HttpConfig> {
        let mut config = kube::Config::new("https://api.test".parse().unwrap());
        (config.auth_info, config.proxy_url) = (serde_json::from_str(user).unwrap(), "proxy.test:3128".parse().ok());
        as_http_config(&config).unwrap().map(|(_, http)| http)
    }

    #[test]
    fn tokens_and_certificates_go_to_the_http_client_and_other_users_do_not() {
        let http = convert(r#"{"tokenFile": "/t", "client-certificate": "/c", "client-key-data": "a2V5"}"#).unwrap();
        assert_eq!([http.bearer_token_file, http.tls_config.cert_file], ["/t", "/c"].map(|path| Some(path.into())));
        assert_eq!([http.tls_config.key.0, http.proxy.url.0], ["key", "http://proxy.test:3128"]);
        assert_eq!(convert(r#"{"token": "t", "as": "reader"}"#), None);
        assert_eq!(convert(r#"{"exec": {"command": "login"}}"#), None);
    }
}
