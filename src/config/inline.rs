//! Declares the sections into which Prometheus inlines the settings of an HTTP client or of service discovery.
//!
//! `#[serde(flatten)]` would read a password of digits as a number, and lose the lines of errors.
//!
//! *Invariants:* unknown fields are rejected. A field without `= value` has the default of its type.
//!
//! *Not here:* what the inlined settings mean (`http`, `discovery`).

/// Declares a section and its defaults.
macro_rules! with_defaults {
    (@default) => { Default::default() };
    (@default $value:expr) => { $value };
    ($(#[$meta:meta])* $vis:vis struct $name:ident {
        $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $ty:ty $(= $default:expr)?,)*
    }) => {
        #[derive(Debug, Clone, PartialEq, serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        $(#[$meta])*
        $vis struct $name {
            $($(#[$field_meta])* $field_vis $field: $ty,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $crate::inline::with_defaults!(@default $($default)?),)* }
            }
        }
    };
}

/// Declares a section that also has the fields of `HttpConfig`.
macro_rules! with_http_config {
    ($(#[$meta:meta])* $vis:vis struct $name:ident { $($fields:tt)* }) => {
        $crate::inline::with_defaults! {
            $(#[$meta])*
            $vis struct $name {
                $($fields)*
                pub basic_auth: Option<$crate::http::BasicAuth>,
                /// A bearer token or other `Authorization` header.
                pub authorization: Option<$crate::http::Authorization>,
                pub bearer_token: $crate::http::Secret,
                #[serde(deserialize_with = "crate::de::optional_path")]
                pub bearer_token_file: Option<std::path::PathBuf>,
                pub oauth2: Option<$crate::http::OAuth2>,
                pub http_headers: std::collections::BTreeMap<String, $crate::http::Header>,
                pub tls_config: $crate::http::TlsConfig,
                pub proxy_url: $crate::http::Secret,
                pub no_proxy: String,
                pub proxy_from_environment: bool,
                pub proxy_connect_header: std::collections::BTreeMap<String, Vec<$crate::http::Secret>>,
                pub follow_redirects: bool = true,
                /// Whether HTTP/2 is offered.
                pub enable_http2: bool = true,
            }
        }

        impl $name {
            pub fn http_config(&self) -> $crate::http::HttpConfig {
                $crate::http::HttpConfig {
                    basic_auth: self.basic_auth.clone(),
                    authorization: self.authorization.clone(),
                    bearer_token: self.bearer_token.clone(),
                    bearer_token_file: self.bearer_token_file.clone(),
                    oauth2: self.oauth2.clone(),
                    http_headers: self.http_headers.clone(),
                    tls_config: self.tls_config.clone(),
                    proxy: $crate::http::ProxyConfig {
                        url: self.proxy_url.clone(),
                        no_proxy: self.no_proxy.clone(),
                        from_environment: self.proxy_from_environment,
                        connect_header: self.proxy_connect_header.clone(),
                    },
                    follow_redirects: self.follow_redirects,
                    enable_http2: self.enable_http2,
                }
            }
        }
    };
}

/// Declares a section that also has lists of sources of targets, and the fields of `HttpConfig`.
macro_rules! with_discovery {
    ($(#[$meta:meta])* $vis:vis struct $name:ident { $($fields:tt)* }) => {
        $crate::inline::with_http_config! {
            $(#[$meta])*
            $vis struct $name {
                $($fields)*
                pub static_configs: Vec<$crate::discovery::StaticConfig>,
                pub file_sd_configs: Vec<$crate::discovery::FileConfig>,
                pub http_sd_configs: Vec<$crate::discovery::HttpSdConfig>,
                pub dns_sd_configs: Vec<$crate::discovery::DnsConfig>,
                pub kubernetes_sd_configs: Vec<$crate::discovery::KubernetesConfig>,
                pub consul_sd_configs: Vec<$crate::discovery::ConsulConfig>,
                pub docker_sd_configs: Vec<$crate::discovery::DockerConfig>,
                pub ec2_sd_configs: Vec<$crate::discovery::Ec2Config>,
                pub dockerswarm_sd_configs: Vec<$crate::discovery::SwarmConfig>,
                pub prometheus_sd_configs: Vec<$crate::discovery::PrometheusSdConfig>,
            }
        }

        impl $name {
            /// The sources of targets. All static lists are one, which comes first.
            pub fn sources(&self) -> Vec<$crate::discovery::SourceConfig> {
                use $crate::discovery::SourceConfig;
                let mut sources = Vec::new();
                if !self.static_configs.is_empty() {
                    sources.push(SourceConfig::Static(self.static_configs.clone()));
                }
                sources.extend(self.file_sd_configs.iter().cloned().map(SourceConfig::File));
                sources.extend(self.http_sd_configs.iter().cloned().map(Box::new).map(SourceConfig::Http));
                sources.extend(self.dns_sd_configs.iter().cloned().map(SourceConfig::Dns));
                sources.extend(self.kubernetes_sd_configs.iter().cloned().map(Box::new).map(SourceConfig::Kubernetes));
                sources.extend(self.consul_sd_configs.iter().cloned().map(Box::new).map(SourceConfig::Consul));
                sources.extend(self.docker_sd_configs.iter().cloned().map(Box::new).map(SourceConfig::Docker));
                sources.extend(self.ec2_sd_configs.iter().cloned().map(Box::new).map(SourceConfig::Ec2));
                sources.extend(self.dockerswarm_sd_configs.iter().cloned().map(Box::new).map(SourceConfig::Swarm));
                sources.extend(self.prometheus_sd_configs.iter().cloned().map(Box::new).map(SourceConfig::Prometheus));
                sources
            }
        }
    };
}

/// Adds the HTTP settings of a section to an `Expandable`. A method would borrow the section's other fields too.
macro_rules! expand_http {
    ($section:expr, $values:expr) => {{
        $values.texts.extend([&mut $section.proxy_url.0, &mut $section.no_proxy]);
        $values.tls(&mut $section.tls_config);
        $section.basic_auth.iter_mut().for_each(|basic| $values.basic_auth(basic));
        $section.authorization.iter_mut().for_each(|auth| $values.authorization(auth));
        $section.oauth2.iter_mut().for_each(|oauth2| $values.oauth2(oauth2));
        $section.http_headers.values_mut().for_each(|header| $values.header(header));
        $values.text_or_file(&mut $section.bearer_token.0, &mut $section.bearer_token_file);
        $values.secrets($section.proxy_connect_header.values_mut().flatten());
    }};
}

/// Adds the sources of a section to an `Expandable`.
macro_rules! expand_discovery {
    ($section:expr, $values:expr) => {{
        $section.static_configs.iter_mut().for_each(|list| $values.static_list(list));
        $values.files.extend($section.file_sd_configs.iter_mut().flat_map(|config| &mut config.files));
        $section.http_sd_configs.iter_mut().for_each(|config| $values.http_sd(config));
        $values.texts.extend($section.dns_sd_configs.iter_mut().flat_map(|config| &mut config.names));
        $section.kubernetes_sd_configs.iter_mut().for_each(|config| $values.kubernetes(config));
        $section.consul_sd_configs.iter_mut().for_each(|config| $values.consul(config));
        $section.docker_sd_configs.iter_mut().for_each(|config| $values.docker(config));
        $section.ec2_sd_configs.iter_mut().for_each(|config| $values.ec2(config));
        $section.dockerswarm_sd_configs.iter_mut().for_each(|config| $values.swarm(config));
        $section.prometheus_sd_configs.iter_mut().for_each(|config| $values.prometheus_sd(config));
    }};
}

pub(crate) use {expand_discovery, expand_http, with_defaults, with_discovery, with_http_config};
