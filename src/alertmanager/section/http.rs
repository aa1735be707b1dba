//! Reads `http_config` and `tls_config`.
//!
//! *Not here:* the types and their validation (`config::http`).

use super::mapping::Section;
use crate::config::http::{
    Authorization, BasicAuth, Header, HttpConfig, OAuth2, ProxyConfig, TlsConfig, TlsVersion, parse_proxy_url,
};

impl Section<'_> {
    pub(crate) fn http_config(&self) -> Option<HttpConfig> {
        let http = self.section("http_config")?;
        let config = HttpConfig {
            basic_auth: http.section("basic_auth").as_ref().map(basic_auth),
            authorization: http.section("authorization").as_ref().map(authorization),
            bearer_token: http.secret("bearer_token").unwrap_or_default(),
            bearer_token_file: http.file("bearer_token_file"),
            oauth2: http.section("oauth2").as_ref().map(oauth2),
            http_headers: http.map("http_headers", |headers, name| header(&headers.section_or_empty(name))),
            tls_config: tls(&http.section_or_empty("tls_config")),
            proxy: proxy(&http),
            follow_redirects: http.boolean("follow_redirects").unwrap_or(true),
            enable_http2: http.boolean("enable_http2").unwrap_or(true),
        };
        let mut checked = config.clone();
        // Upstream loads any text as a proxy's URL, and fails when it sends.
        if let (false, Err(error)) = (config.proxy.url.0.is_empty(), parse_proxy_url(&config.proxy.url.0)) {
            http.warn("proxy_url", format_args!("proxy_url: {error}. Notifications through it will fail"));
            checked.proxy = ProxyConfig::default();
        }
        if let Err(error) = checked.validate_strictly() {
            self.fail("http_config", format_args!("http_config: {error}"));
        }
        Some(config)
    }

    pub(crate) fn tls_config(&self, key: &str) -> Option<TlsConfig> {
        let config = tls(&self.section(key)?);
        if let Err(error) = config.validate().and(config.validate_pair()) {
            self.fail(key, format_args!("{key}: {error}"));
        }
        Some(config)
    }
}

fn basic_auth(section: &Section<'_>) -> BasicAuth {
    BasicAuth {
        username: section.text("username").unwrap_or_default(),
        username_file: section.file("username_file"),
        password: section.secret("password").unwrap_or_default(),
        password_file: section.file("password_file"),
    }
}

fn authorization(section: &Section<'_>) -> Authorization {
    Authorization {
        kind: section.text("type").filter(|kind| !kind.trim().is_empty()).unwrap_or(Authorization::default().kind),
        credentials: section.secret("credentials").unwrap_or_default(),
        credentials_file: section.file("credentials_file"),
    }
}

fn oauth2(section: &Section<'_>) -> OAuth2 {
    let proxy = proxy(section);
    OAuth2 {
        client_id: section.text("client_id").unwrap_or_default(),
        client_secret: section.secret("client_secret").unwrap_or_default(),
        client_secret_file: section.file("client_secret_file"),
        scopes: section.texts("scopes"),
        token_url: section.secret("token_url").unwrap_or_default(),
        endpoint_params: section.map("endpoint_params", |params, name| params.secret(name).unwrap_or_default()),
        tls_config: tls(&section.section_or_empty("tls_config")),
        proxy_url: proxy.url,
        no_proxy: proxy.no_proxy,
        proxy_from_environment: proxy.from_environment,
        proxy_connect_header: proxy.connect_header,
    }
}

fn header(section: &Section<'_>) -> Header {
    Header {
        values: section.texts("values"),
        secrets: section.secrets("secrets"),
        files: section.parsed("files", |path| section.resolve("files", path)),
    }
}

fn tls(section: &Section<'_>) -> TlsConfig {
    let version = |key| match section.text(key)?.as_str() {
        "TLS10" => Some(TlsVersion::Tls10),
        "TLS11" => Some(TlsVersion::Tls11),
        "TLS12" => Some(TlsVersion::Tls12),
        "TLS13" => Some(TlsVersion::Tls13),
        _ => {
            section.fail(key, format_args!("{key}: expected TLS10, TLS11, TLS12 or TLS13"));
            None
        }
    };
    TlsConfig {
        ca: section.text("ca").unwrap_or_default(),
        ca_file: section.file("ca_file"),
        cert: section.text("cert").unwrap_or_default(),
        cert_file: section.file("cert_file"),
        key: section.secret("key").unwrap_or_default(),
        key_file: section.file("key_file"),
        server_name: section.text("server_name").unwrap_or_default(),
        insecure_skip_verify: section.boolean("insecure_skip_verify").unwrap_or(false),
        min_version: version("min_version"),
        max_version: version("max_version"),
    }
}

fn proxy(section: &Section<'_>) -> ProxyConfig {
    let proxy = ProxyConfig {
        url: section.secret("proxy_url").unwrap_or_default(),
        no_proxy: section.text("no_proxy").unwrap_or_default(),
        from_environment: section.boolean("proxy_from_environment").unwrap_or(false),
        connect_header: section.map("proxy_connect_header", Section::secrets),
    };
    if !proxy.url.0.is_empty() && !section.trust().allows_proxies() {
        let message = "setting proxy_url is not allowed: ask the operator to set alertmanager_allow_proxies";
        section.fail("proxy_url", message);
    }
    // The environment is the operator's, and may hold the proxy's password.
    if proxy.from_environment && !section.trust().is_operator() {
        section.fail("proxy_from_environment", "setting proxy_from_environment is not allowed: use proxy_url");
    }
    proxy
}
