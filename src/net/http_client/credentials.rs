//! Builds the `Authorization` header and the configured headers of one request.
//!
//! *Invariants:* files are read anew each time, without surrounding white space.
//!
//! *Not here:* getting tokens (`oauth2`), which servers receive the headers (`transport`).

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use percent_encoding::percent_decode_str;
use url::Url;

use metrolith_config::http::{HttpConfig, header_name, header_value, within};

#[derive(Default)]
pub(super) struct Credentials {
    pub headers: HeaderMap,
    /// The texts that must not appear in errors.
    pub secrets: Vec<String>,
}

impl Credentials {
    pub(super) async fn read(config: &HttpConfig, url: &Url) -> Result<Self, String> {
        let mut credentials = Self::default();
        credentials.read_authorization(config, url).await?;
        for (name, header) in &config.http_headers {
            let name = header_name(name)?;
            let mut secrets: Vec<String> = header.secrets.iter().map(|secret| secret.0.clone()).collect();
            for file in &header.files {
                secrets.push(read_file(file).await.map_err(within("http_headers"))?);
            }
            for value in header.values.iter().chain(&secrets) {
                credentials.headers.append(&name, header_value(&name, value)?);
            }
            credentials.secrets.extend(secrets);
        }
        Ok(credentials)
    }

    async fn read_authorization(&mut self, config: &HttpConfig, url: &Url) -> Result<(), String> {
        if let Some(basic) = &config.basic_auth {
            let user = read_secret(&basic.username, &basic.username_file).await?;
            self.authorize_basic(&user, &read_secret(&basic.password.0, &basic.password_file).await?)
        } else if let Some(auth) = &config.authorization {
            self.authorize(&auth.kind, &read_secret(&auth.credentials.0, &auth.credentials_file).await?)
        } else if !config.bearer_token.0.is_empty() || config.bearer_token_file.is_some() {
            self.authorize("Bearer", &read_secret(&config.bearer_token.0, &config.bearer_token_file).await?)
        } else {
            login_of(url).map_or(Ok(()), |(user, password)| self.authorize_basic(&user, &password))
        }
    }

    /// Sets the `Authorization` header. An empty scheme means `Bearer`.
    pub(super) fn authorize(&mut self, scheme: &str, secret: &str) -> Result<(), String> {
        let scheme = Some(scheme.trim()).filter(|scheme| !scheme.is_empty()).unwrap_or("Bearer");
        let value = header_value(&AUTHORIZATION, format!("{scheme} {secret}").trim_end())?;
        self.headers.insert(AUTHORIZATION, value);
        self.secrets.push(secret.trim().to_owned());
        Ok(())
    }

    pub(super) fn authorize_basic(&mut self, user: &str, password: &str) -> Result<(), String> {
        self.secrets.push(password.to_owned());
        self.authorize("Basic", &encode_basic(user, password))
    }
}

pub(super) fn encode_basic(user: &str, password: &str) -> String {
    BASE64_STANDARD.encode(format!("{user}:{password}"))
}

/// The user and password in a URL.
pub(super) fn login_of(url: &Url) -> Option<(String, String)> {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let has_login = !url.username().is_empty() || url.password().is_some();
    has_login.then(|| (decode(url.username()), decode(url.password().unwrap_or_default())))
}

/// Returns the current content of `file` if set, otherwise `text`.
pub(super) async fn read_secret(text: &str, file: &Option<PathBuf>) -> Result<String, String> {
    match file {
        Some(file) => read_file(file).await,
        None => Ok(text.to_owned()),
    }
}

/// Reads a secret, without surrounding white space.
pub async fn read_file(file: &Path) -> Result<String, String> {
    let read = tokio::fs::read_to_string(file).await;
    read.map(|text| text.trim().to_owned()).map_err(|e| format!("read {}: {e}", file.display()))
}
