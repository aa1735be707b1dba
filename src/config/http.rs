//! Settings of an HTTP client, in the format of Prometheus' `http_config`.
//!
//! *Invariants:* neither `Debug` nor a validation error shows a secret. An empty string or path counts as not set.
//!
//! *Not here:* reading the files and making requests (`http_client`).

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use hyper::header::{HeaderName, HeaderValue};
use serde::Deserialize;
use url::Url;

use crate::de::optional_path;
use crate::environment::{Variables, expand};
use crate::inline::{expand_http, with_defaults, with_http_config};
use crate::paths::reject_tilde;

/// The headers that `http_headers` must not set, as in Prometheus, and `Transfer-Encoding`, which would corrupt the
/// request.
const RESERVED_HEADERS: [&str; 19] = [
    "accept-encoding",
    "authorization",
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "host",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "transfer-encoding",
    "user-agent",
    "www-authenticate",
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-security-token",
    "x-prometheus-remote-read-version",
    "x-prometheus-remote-write-version",
    "x-prometheus-scrape-timeout-seconds",
];

/// Prometheus inlines these settings into other sections, which `inline` declares.
#[derive(Debug, Clone, PartialEq)]
pub struct HttpConfig {
    pub basic_auth: Option<BasicAuth>,
    pub authorization: Option<Authorization>,
    pub bearer_token: Secret,
    pub bearer_token_file: Option<PathBuf>,
    pub oauth2: Option<OAuth2>,
    pub http_headers: BTreeMap<String, Header>,
    pub tls_config: TlsConfig,
    pub proxy: ProxyConfig,
    pub follow_redirects: bool,
    pub enable_http2: bool,
}

with_http_config! {
    /// `http_config` as a section of its own, as receivers have it.
    pub struct HttpSection {}
}

impl HttpSection {
    pub fn files_mut(&mut self) -> Vec<&mut PathBuf> {
        let mut values = Expandable::default();
        expand_http!(self, values);
        values.files
    }
}

/// A string that is redacted in debug output. The Alertmanager's status hides values by the name of this type.
#[derive(Clone, Default, PartialEq, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BasicAuth {
    pub username: String,
    #[serde(deserialize_with = "optional_path")]
    pub username_file: Option<PathBuf>,
    pub password: Secret,
    #[serde(deserialize_with = "optional_path")]
    pub password_file: Option<PathBuf>,
}

with_defaults! {
    /// The value of the `Authorization` header.
    pub struct Authorization {
        /// The scheme, such as `Bearer`.
        #[serde(rename = "type")]
        pub kind: String = "Bearer".into(),
        pub credentials: Secret,
        #[serde(deserialize_with = "optional_path")]
        pub credentials_file: Option<PathBuf>,
    }
}

/// The client credentials grant of OAuth 2. The TLS and proxy settings apply to `token_url`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OAuth2 {
    pub client_id: String,
    pub client_secret: Secret,
    #[serde(deserialize_with = "optional_path")]
    pub client_secret_file: Option<PathBuf>,
    pub scopes: Vec<String>,
    pub token_url: Secret,
    /// Further parameters of a token request.
    pub endpoint_params: BTreeMap<String, Secret>,
    pub tls_config: TlsConfig,
    pub proxy_url: Secret,
    pub no_proxy: String,
    pub proxy_from_environment: bool,
    pub proxy_connect_header: BTreeMap<String, Vec<Secret>>,
}

/// The values of a header. All of them are sent.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Header {
    pub values: Vec<String>,
    pub secrets: Vec<Secret>,
    pub files: Vec<PathBuf>,
}

/// TLS settings of a client. Certificates and keys are PEM, given inline or as a file.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// The certificates to trust instead of the system's.
    pub ca: String,
    #[serde(deserialize_with = "optional_path")]
    pub ca_file: Option<PathBuf>,
    /// The client certificate.
    pub cert: String,
    #[serde(deserialize_with = "optional_path")]
    pub cert_file: Option<PathBuf>,
    /// The client's private key.
    pub key: Secret,
    #[serde(deserialize_with = "optional_path")]
    pub key_file: Option<PathBuf>,
    /// The name to ask for (SNI) and to verify, instead of the URL's host.
    pub server_name: String,
    /// Disables verification of the server certificate.
    pub insecure_skip_verify: bool,
    pub min_version: Option<TlsVersion>,
    pub max_version: Option<TlsVersion>,
}

impl TlsConfig {
    /// Checks servers in the same way, but proves no identity to them.
    #[must_use]
    pub fn without_certificate(&self) -> Self {
        Self { cert: String::new(), cert_file: None, key: Secret::default(), key_file: None, ..self.clone() }
    }
}

/// Versions before 1.2 are accepted as a minimum, but never negotiated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TlsVersion {
    Tls10,
    Tls11,
    Tls12,
    Tls13,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProxyConfig {
    /// May contain a user and a password.
    pub url: Secret,
    /// Comma-separated domains, addresses and networks that are reached directly.
    pub no_proxy: String,
    pub from_environment: bool,
    /// Headers of `CONNECT` requests.
    pub connect_header: BTreeMap<String, Vec<Secret>>,
}

impl HttpConfig {
    pub(crate) fn validate(&self) -> Result<(), String> {
        let methods = [
            ("basic_auth", self.basic_auth.is_some()),
            ("authorization", self.authorization.is_some()),
            ("oauth2", self.oauth2.is_some()),
            ("bearer_token", !self.bearer_token.0.is_empty()),
            ("bearer_token_file", self.bearer_token_file.is_some()),
        ];
        let mut methods = methods.into_iter().filter_map(|(name, is_set)| is_set.then_some(name));
        if let (Some(first), Some(second)) = (methods.next(), methods.next()) {
            return Err(format!("at most one of {first} and {second} may be set"));
        }
        if let Some(basic) = &self.basic_auth {
            one_source("username", &basic.username, &basic.username_file).map_err(within("basic_auth"))?;
            one_source("password", &basic.password.0, &basic.password_file).map_err(within("basic_auth"))?;
        }
        if let Some(auth) = &self.authorization {
            one_source("credentials", &auth.credentials.0, &auth.credentials_file).map_err(within("authorization"))?;
        }
        if let Some(oauth2) = &self.oauth2 {
            oauth2.validate().map_err(within("oauth2"))?;
        }
        for (name, header) in &self.http_headers {
            if RESERVED_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
                return Err(format!("http_headers: setting header {name:?} is not allowed"));
            }
            let values = header.values.iter().chain(header.secrets.iter().map(|secret| &secret.0));
            validate_header(name, values).map_err(within("http_headers"))?;
        }
        self.tls_config.validate_pair().and(self.tls_config.validate()).map_err(within("tls_config"))?;
        self.proxy.validate()
    }

    /// Also rejects, as Prometheus does, what only `alerting` accepts.
    pub fn validate_strictly(&self) -> Result<(), String> {
        self.validate()?;
        match self.authorization.as_ref().is_some_and(|auth| auth.kind.trim().eq_ignore_ascii_case("basic")) {
            true => Err("authorization: type cannot be Basic: use basic_auth".into()),
            false => Ok(()),
        }
    }
}

impl OAuth2 {
    pub fn proxy(&self) -> ProxyConfig {
        ProxyConfig {
            url: self.proxy_url.clone(),
            no_proxy: self.no_proxy.clone(),
            from_environment: self.proxy_from_environment,
            connect_header: self.proxy_connect_header.clone(),
        }
    }

    fn validate(&self) -> Result<(), String> {
        if self.client_id.is_empty() {
            return Err("client_id is required".into());
        }
        if !Url::parse(&self.token_url.0).is_ok_and(|url| ["http", "https"].contains(&url.scheme())) {
            return Err("token_url: expected a URL such as https://login.example.com/token".into());
        }
        one_source("client_secret", &self.client_secret.0, &self.client_secret_file)?;
        self.tls_config.validate_pair().and(self.tls_config.validate()).map_err(within("tls_config"))?;
        self.proxy().validate()
    }
}

impl TlsConfig {
    pub fn files_mut(&mut self) -> Vec<&mut PathBuf> {
        let mut values = Expandable::default();
        values.tls(self);
        values.files
    }

    pub fn allows(&self, version: TlsVersion) -> bool {
        self.min_version.is_none_or(|min| min <= version) && self.max_version.is_none_or(|max| version <= max)
    }

    /// Whether there is a client certificate without a key, or a key without a certificate.
    pub fn has_half_a_pair(&self) -> bool {
        (self.cert.is_empty() && self.cert_file.is_none()) != (self.key.0.is_empty() && self.key_file.is_none())
    }

    pub fn validate_pair(&self) -> Result<(), String> {
        if self.has_half_a_pair() {
            return Err("a client certificate needs both cert or cert_file, and key or key_file".into());
        }
        Ok(())
    }

    pub fn validate(&self) -> Result<(), String> {
        one_source("ca", &self.ca, &self.ca_file)?;
        one_source("cert", &self.cert, &self.cert_file)?;
        one_source("key", &self.key.0, &self.key_file)?;
        // A lone file is only a warning.
        if !(self.cert.is_empty() && self.key.0.is_empty()) {
            self.validate_pair()?;
        }
        if !self.allows(TlsVersion::Tls12) && !self.allows(TlsVersion::Tls13) {
            return Err("max_version must be at least TLS12, and at least min_version".into());
        }
        Ok(())
    }
}

impl ProxyConfig {
    fn validate(&self) -> Result<(), String> {
        let has_url = !self.url.0.is_empty();
        if has_url && self.from_environment {
            return Err("at most one of proxy_url and proxy_from_environment may be set".into());
        }
        if has_url {
            parse_proxy_url(&self.url.0).map_err(within("proxy_url"))?;
        } else if !self.no_proxy.is_empty() {
            return Err("no_proxy needs proxy_url".into());
        } else if !self.from_environment && !self.connect_header.is_empty() {
            return Err("proxy_connect_header needs proxy_url or proxy_from_environment".into());
        }
        self.connect_header.iter().try_for_each(|(name, values)| {
            validate_header(name, values.iter().map(|secret| &secret.0)).map_err(within("proxy_connect_header"))
        })
    }
}

/// The error omits the text, which may contain a password.
pub fn parse_proxy_url(text: &str) -> Result<Url, String> {
    let is_proxy = |url: &Url| url.has_host() && ["http", "https", "socks5", "socks5h"].contains(&url.scheme());
    let url = Url::parse(text).ok().filter(is_proxy);
    url.ok_or_else(|| "expected a URL such as http://proxy:3128, with the scheme http, https or socks5".into())
}

pub fn header_name(name: &str) -> Result<HeaderName, String> {
    name.parse().map_err(|_| format!("{name:?} is not a valid header name"))
}

/// Marks the value as sensitive, which keeps it out of debug output.
pub fn header_value(name: &HeaderName, value: &str) -> Result<HeaderValue, String> {
    let invalid = |_| format!("the value of header {name} contains a line break or another control character");
    // Prometheus sends UTF-8, which `from_str` refuses.
    let mut value = HeaderValue::from_bytes(value.as_bytes()).map_err(invalid)?;
    value.set_sensitive(true);
    Ok(value)
}

fn validate_header<'a>(name: &str, mut values: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let name = header_name(name)?;
    values.try_for_each(|value| header_value(&name, value).map(drop))
}

fn one_source(name: &str, text: &str, file: &Option<PathBuf>) -> Result<(), String> {
    if !text.is_empty() && file.is_some() {
        return Err(format!("at most one of {name} and {name}_file may be set"));
    }
    Ok(())
}

/// Prefixes an error with the setting that it is about.
pub fn within(setting: &str) -> impl Fn(String) -> String {
    move |reason| format!("{setting}: {reason}")
}

/// Collects the values that loading rewrites: it expands environment variables in all, and resolves the paths.
#[derive(Default)]
pub(crate) struct Expandable<'a> {
    pub texts: Vec<&'a mut String>,
    pub files: Vec<&'a mut PathBuf>,
}

impl<'a> Expandable<'a> {
    /// Expands environment variables, and resolves relative paths against `directory`.
    pub(crate) fn resolve(self, directory: &Path, variables: Variables<'_>) -> Result<(), String> {
        for text in self.texts {
            *text = expand(text, variables)?;
        }
        for file in self.files {
            let path = expand(&file.to_string_lossy(), variables)?;
            reject_tilde(&path)?;
            *file = directory.join(path);
        }
        Ok(())
    }

    pub(crate) fn text_or_file(&mut self, text: &'a mut String, file: &'a mut Option<PathBuf>) {
        self.texts.push(text);
        self.files.extend(file);
    }

    pub(crate) fn basic_auth(&mut self, basic: &'a mut BasicAuth) {
        self.text_or_file(&mut basic.username, &mut basic.username_file);
        self.text_or_file(&mut basic.password.0, &mut basic.password_file);
    }

    pub(crate) fn authorization(&mut self, auth: &'a mut Authorization) {
        self.texts.push(&mut auth.kind);
        self.text_or_file(&mut auth.credentials.0, &mut auth.credentials_file);
    }

    pub(crate) fn oauth2(&mut self, oauth2: &'a mut OAuth2) {
        self.texts.extend([&mut oauth2.client_id, &mut oauth2.token_url.0]);
        self.texts.extend(&mut oauth2.scopes);
        self.secrets(oauth2.endpoint_params.values_mut());
        self.text_or_file(&mut oauth2.client_secret.0, &mut oauth2.client_secret_file);
        self.tls(&mut oauth2.tls_config);
        self.texts.extend([&mut oauth2.proxy_url.0, &mut oauth2.no_proxy]);
        self.secrets(oauth2.proxy_connect_header.values_mut().flatten());
    }

    pub(crate) fn header(&mut self, header: &'a mut Header) {
        self.texts.extend(&mut header.values);
        self.secrets(&mut header.secrets);
        self.files.extend(&mut header.files);
    }

    pub(crate) fn tls(&mut self, tls: &'a mut TlsConfig) {
        self.texts.push(&mut tls.server_name);
        self.text_or_file(&mut tls.ca, &mut tls.ca_file);
        self.text_or_file(&mut tls.cert, &mut tls.cert_file);
        self.text_or_file(&mut tls.key.0, &mut tls.key_file);
    }

    pub(crate) fn secrets(&mut self, secrets: impl IntoIterator<Item = &'a mut Secret>) {
        self.texts.extend(secrets.into_iter().map(|secret| &mut secret.0));
    }
}

/// An invalid address, for an error. Its password may stand anywhere before the last `@`.
pub fn without_login(address: &str) -> String {
    address.rsplit_once('@').map_or_else(|| address.to_owned(), |(_, host)| format!("***@{host}"))
}

#[cfg(test)]
mod tests {
    use crate::{Config, LoadedConfig};

    /// Loads an entry of `alertmanagers`. Every variable `${V}` is `expanded`.
    fn load(settings: &str) -> Result<LoadedConfig, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("alerting: {{alertmanagers: [{{{settings}}}]}}")).unwrap();
        let variables = |name: &str| (name == "V").then(|| "expanded".to_owned());
        Config::load(Some(file.path()), &variables, &[]).map_err(|e| e.to_string())
    }

    #[test]
    fn invalid_settings_are_named_without_their_secrets() {
        for (settings, expected) in [
            ("bearer_token: hunter2, bearer_token_file: f", "one of bearer_token and bearer_token_file"),
            ("bearer_token: hunter2, authorization: {}", "one of authorization and bearer_token"),
            ("basic_auth: {}, oauth2: {}", "one of basic_auth and oauth2"),
            ("basic_auth: {username: u, username_file: f}", "basic_auth: at most one of username"),
            ("basic_auth: hunter2", "line 1"),
            ("oauth2: {token_url: 'http://a'}", "oauth2: client_id is required"),
            ("oauth2: {client_id: a, token_url: 'u:hunter2@a'}", "oauth2: token_url"),
            ("oauth2: {client_id: a, token_url: 'http://a', no_proxy: b}", "oauth2: no_proxy needs proxy_url"),
            ("oauth2: {client_id: a, token_url: 'http://a', tls_config: {key_file: f}}", "needs both"),
            ("tls_config: {ca: a, ca_file: f}", "tls_config: at most one of ca and ca_file"),
            ("tls_config: {key: hunter2}", "needs both"),
            ("tls_config: {min_version: TLS13, max_version: TLS12}", "max_version"),
            ("tls_config: {max_version: TLS11}", "max_version"),
            ("proxy_url: 'ftp://u:hunter2@a'", "proxy_url: expected a URL"),
            ("proxy_url: 'http://a', proxy_from_environment: true", "one of proxy_url and proxy_from"),
            ("proxy_connect_header: {A: [hunter2]}", "proxy_connect_header needs proxy_url"),
            ("http_headers: {Authorization: {secrets: [hunter2]}}", "is not allowed"),
            ("http_headers: {'a b': {}}", "not a valid header name"),
            ("http_headers: {A: {secrets: [\"hunter2\\n\"]}}", "contains a line break"),
            ("http_headers: {A: {secrets: hunter2}}", "line 1"),
        ] {
            let error = load(settings).err().unwrap_or_default();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{settings}: {error}");
        }
    }

    #[test]
    fn a_header_may_have_any_text_but_no_line_break() {
        assert!(load("http_headers: {X-Team: {values: [Zürich]}}, bearer_token: ключ").is_ok());
        assert!(load(r#"http_headers: {X-Team: {values: ["a\nb"]}}"#).is_err());
    }

    #[test]
    fn a_credential_that_would_go_unused_is_an_error() {
        for (settings, is_valid) in [
            ("basic_auth: {password: p, password_file: f}", false),
            ("authorization: {credentials: c, credentials_file: f}", false),
            ("tls_config: {cert_file: f}", false),
            ("authorization: {type: Basic, credentials: c}", true),
            ("basic_auth: {password: 007, password_file: ''}", true),
        ] {
            assert_eq!(load(settings).is_ok(), is_valid, "{settings}");
        }
    }

    #[test]
    fn every_path_is_expanded_and_relative_to_the_file_and_no_secret_is_printed() {
        let tls = "tls_config: {ca_file: F, cert_file: F, key_file: F}";
        for settings in [
            "basic_auth: {username_file: F, password_file: F}",
            "authorization: {credentials_file: F}, tls_config: {cert_file: F, key: hunter2}",
            "bearer_token_file: F, http_headers: {A: {files: [F], secrets: [hunter2]}}",
            "bearer_token: hunter2, proxy_url: 'http://u:hunter2@a', proxy_connect_header: {A: [hunter2]}",
            &format!("{tls}, oauth2: {{client_id: a, token_url: 'http://a', client_secret_file: F, {tls}}}"),
        ] {
            let loaded = load(&settings.replace('F', "'${V}'")).unwrap();
            let printed = format!("{:?}", loaded.config);
            assert_eq!(printed.matches("/expanded\"").count(), settings.matches('F').count(), "{settings}");
            assert!(!printed.contains("hunter2") && !loaded.to_yaml().contains("hunter2"), "{settings}");
        }
    }
}
