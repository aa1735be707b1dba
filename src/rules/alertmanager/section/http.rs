//! Applies a configuration's trust to `http_config` and `tls_config`.
//!
//! *Not here:* reading and validating them (`config::http`).

use std::path::PathBuf;

use super::mapping::Section;
use metrolith_config::http::{HttpConfig, HttpSection, OAuth2, ProxyConfig, TlsConfig, parse_proxy_url};
use metrolith_config::yaml::Use;

impl Section<'_> {
    pub(crate) fn http_config(&self) -> Option<HttpConfig> {
        let (mut section, uses) = self.deserialize::<HttpSection>("http_config")?;
        self.resolve_all("http_config", section.files_mut(), &uses)?;
        let config = section.http_config();
        let line_of = |key| {
            uses.iter().find(|used| used.key == key).map_or(self.line_of("http_config"), |used| used.node.position.line)
        };
        let forbid = |key, advice| self.fail_at(line_of(key), &format_args!("setting {key} is not allowed: {advice}"));
        for proxy in config.oauth2.iter().map(OAuth2::proxy).chain([config.proxy.clone()]) {
            if !proxy.url.0.is_empty() && !self.trust().allows_proxies() {
                forbid("proxy_url", "ask the operator to set alertmanager_allow_proxies");
            }
            // The environment is the operator's, and may hold the proxy's password.
            if proxy.from_environment && !self.trust().is_operator() {
                forbid("proxy_from_environment", "use proxy_url");
            }
        }
        let mut checked = config.clone();
        // Upstream loads any text as a proxy's URL, and fails when it sends.
        if let (false, Err(error)) = (config.proxy.url.0.is_empty(), parse_proxy_url(&config.proxy.url.0)) {
            self.warn_at(line_of("proxy_url"), &format_args!("proxy_url: {error}. Notifications through it will fail"));
            checked.proxy = ProxyConfig::default();
        }
        if let Err(error) = checked.validate_strictly() {
            self.fail("http_config", format_args!("http_config: {error}"));
        }
        Some(config)
    }

    pub(crate) fn tls_config(&self, key: &str) -> Option<TlsConfig> {
        let (mut config, uses) = self.deserialize::<TlsConfig>(key)?;
        self.resolve_all(key, config.files_mut(), &uses)?;
        if let Err(error) = config.validate().and(config.validate_pair()) {
            self.fail(key, format_args!("{key}: {error}"));
        }
        Some(config)
    }

    /// Resolves the `files` of the section `key`. `uses` only places an error.
    fn resolve_all(&self, key: &str, files: Vec<&mut PathBuf>, uses: &[Use<'_>]) -> Option<()> {
        for file in files {
            let place = || {
                let used = uses.iter().find(|used| used.key.contains("file") && used.node.text().ok() == file.to_str());
                used.map_or((key, self.line_of(key)), |used| (used.key, used.node.position.line))
            };
            *file = self.resolve(file, place)?;
        }
        Some(())
    }
}
