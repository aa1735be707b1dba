//! The URL to which alerts link.
//!
//! *Invariants:* its host is never a wildcard address, which a browser on another machine cannot reach.
//!
//! *Not here:* the links (`alerting::notify`).

use url::Url;

use metrolith_config::Config;

const WILDCARDS: [&str; 2] = ["0.0.0.0", "[::]"];

/// Replaces a wildcard with the host of `grpc_advertise`, or else with `hostname`. Has no trailing slash.
pub(super) fn external_url(config: &Config, hostname: &str) -> String {
    let url = match config.external_url.as_str() {
        "" => format!("http://{}", config.http),
        path if path.starts_with('/') => format!("http://{}{}", config.http, path.trim_end_matches('/')),
        url => url.trim_end_matches('/').to_owned(),
    };
    let Some(wildcard) = host_of(&url).filter(|host| WILDCARDS.contains(&host.as_str())) else { return url };
    let advertised = host_of(&format!("http://{}", config.grpc_advertise));
    url.replacen(&wildcard, advertised.as_deref().filter(|host| !WILDCARDS.contains(host)).unwrap_or(hostname), 1)
}

fn host_of(url: &str) -> Option<String> {
    Url::parse(url).ok()?.host_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_replaced() {
        for (http, advertised, external, expected) in [
            ("10.0.0.0:9009", "n1:9095", "", "http://10.0.0.0:9009"),
            ("0.0.0.0:9009", "", "", "http://host:9009"),
            ("0.0.0.0:9090", "", "/prom/", "http://host:9090/prom"),
            ("[::]:9009", "[fd00::1]:9095", "", "http://[fd00::1]:9009"),
            ("0.0.0.0:9009", "0.0.0.0:9095", "https://0.0.0.0/m/", "https://host/m"),
            ("0.0.0.0:9009", "n1:9095", "https://m.example/", "https://m.example"),
        ] {
            let (http, grpc_advertise) = (http.parse().unwrap(), advertised.to_owned());
            let config = Config { http, grpc_advertise, external_url: external.to_owned(), ..Config::default() };
            assert_eq!(external_url(&config, "host"), expected);
        }
    }
}
