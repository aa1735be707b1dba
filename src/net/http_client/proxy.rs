//! Chooses the proxy for a URL, by the rules of Go's `httpproxy` package, which Prometheus uses.
//!
//! *Invariants:* the environment counts only with `proxy_from_environment`. An invalid proxy is an error, never a
//! direct connection.
//!
//! *Not here:* talking to a proxy (`connector`).

use std::net::IpAddr;

use hyper::header::{HeaderValue, PROXY_AUTHORIZATION};
use hyper::{HeaderMap, Uri};
use ipnet::IpNet;

use super::credentials::{encode_basic, login_of};
use metrolith_config::http::{ProxyConfig, header_name, header_value, parse_proxy_url, within};

const SOCKS_PORT: u16 = 1080;

#[derive(Default)]
pub(super) struct Proxies {
    http: Option<Proxy>,
    https: Option<Proxy>,
    /// In lower case. Any list, even an empty one, also exempts loopback.
    no_proxy: Option<String>,
}

impl Proxies {
    pub(super) fn new(config: &ProxyConfig, environment: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        if config.from_environment {
            return Self::from_environment(config, environment);
        }
        if config.url.0.is_empty() {
            return Ok(Self::default());
        }
        let proxy = Some(Proxy::new(&config.url.0, config).map_err(within("proxy_url"))?);
        let no_proxy = Some(config.no_proxy.to_lowercase()).filter(|list| !list.is_empty());
        Ok(Self { http: proxy.clone(), https: proxy, no_proxy })
    }

    fn from_environment(config: &ProxyConfig, environment: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let variable = |name: &str| {
            [environment(name), environment(&name.to_lowercase())].into_iter().flatten().find(|value| !value.is_empty())
        };
        let proxy = |name: &str| {
            let url = variable(name).map(|url| if url.contains("://") { url } else { format!("http://{url}") });
            url.map(|url| Proxy::new(&url, config)).transpose().map_err(within(name))
        };
        let no_proxy = Some(variable("NO_PROXY").unwrap_or_default().to_lowercase());
        Ok(Self { http: proxy("HTTP_PROXY")?, https: proxy("HTTPS_PROXY")?, no_proxy })
    }

    pub(super) fn find(&self, server: &Uri) -> Option<&Proxy> {
        let proxy = if is_https(server) { &self.https } else { &self.http };
        proxy.as_ref().filter(|_| !self.no_proxy.as_ref().is_some_and(|list| is_exempt(list, server)))
    }

    /// The texts that the error page of a forwarding proxy must not bring into a log.
    pub(super) fn secrets(&self) -> impl Iterator<Item = String> {
        let login = self.http.iter().flat_map(|proxy| &proxy.login);
        login.flat_map(|(user, password)| [encode_basic(user, password), password.clone()])
    }
}

#[derive(Clone)]
pub(super) struct Proxy {
    /// Scheme, host and port only.
    pub uri: Uri,
    pub login: Option<(String, String)>,
    /// The login as a `Proxy-Authorization` header.
    pub authorization: Option<HeaderValue>,
    pub connect_headers: HeaderMap,
}

impl Proxy {
    fn new(url: &str, config: &ProxyConfig) -> Result<Self, String> {
        let url = parse_proxy_url(url)?;
        let (host, port) = (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or(SOCKS_PORT));
        let uri = format!("{}://{host}:{port}", url.scheme()).parse().map_err(|e| format!("invalid host: {e}"))?;
        let login = login_of(&url);
        let basic = login.as_ref().map(|(user, password)| format!("Basic {}", encode_basic(user, password)));
        let authorization = basic.map(|value| header_value(&PROXY_AUTHORIZATION, &value)).transpose()?;
        let mut connect_headers = HeaderMap::new();
        for (name, values) in &config.connect_header {
            let name = header_name(name)?;
            for value in values {
                connect_headers.append(&name, header_value(&name, &value.0)?);
            }
        }
        if let Some(value) = &authorization {
            connect_headers.insert(PROXY_AUTHORIZATION, value.clone());
        }
        Ok(Self { uri, login, authorization, connect_headers })
    }

    pub(super) fn is_socks(&self) -> bool {
        matches!(self.uri.scheme_str(), Some("socks5" | "socks5h"))
    }

    /// Whether the proxy reads and forwards requests to `server`. Otherwise it opens a tunnel.
    pub(super) fn forwards(&self, server: &Uri) -> bool {
        !self.is_socks() && !is_https(server)
    }
}

fn is_exempt(no_proxy: &str, server: &Uri) -> bool {
    let host = host_of(server);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    is_loopback || no_proxy.split(',').any(|entry| entry_matches(entry.trim(), host, port_of(server)))
}

/// An entry is `*`, a network, or an address or domain with an optional port. A domain includes its subdomains; with
/// a leading `.` or `*.` it means only those.
fn entry_matches(entry: &str, host: &str, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    let ip = host.parse::<IpAddr>().ok();
    if let Ok(network) = entry.parse::<IpNet>().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from)) {
        return ip.is_some_and(|ip| network.contains(&ip));
    }
    let name = match entry.rsplit_once(':') {
        Some((name, entry_port)) if entry_port.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    match (ip, name.trim_start_matches('*')) {
        (Some(ip), address) => address.trim_matches(['[', ']']).parse() == Ok(ip),
        (None, "") => false,
        (None, suffix) if suffix.starts_with('.') => host.ends_with(suffix),
        (None, domain) => host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')),
    }
}

pub(super) fn is_https(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
}

/// The host, without the brackets of an IPv6 address.
pub(super) fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(super) fn port_of(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if is_https(uri) { 443 } else { 80 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_matches_as_in_go() {
        for (list, exempt, proxied) in [
            ("", "localhost 127.0.0.2 [::1]", "a.test a.test."),
            ("*", "a.test 192.0.2.1", ""),
            ("x.test, a.test", "a.test b.a.test:1", "ba.test a.test.b"),
            (".a.test,*.b.test", "x.a.test x.b.test", "a.test b.test"),
            ("a.test:80,192.0.2.1:1", "a.test 192.0.2.1:1", "a.test:81 192.0.2.1"),
            ("192.0.2.0/25,2.200", "192.0.2.7", "192.0.2.200"),
            ("2001:db8::1,[2001:db8::2]:1", "[2001:db8::1] [2001:db8::2]:1", "[2001:db8::2]"),
        ] {
            let check = |host| is_exempt(list, &format!("http://{host}").parse().unwrap());
            assert!(exempt.split_whitespace().all(check) && !proxied.split_whitespace().any(check), "{list}");
        }
    }

    #[test]
    fn the_environment_counts_only_if_the_settings_say_so() {
        let variables =
            [("http_proxy", "plain.test:1"), ("HTTPS_PROXY", "socks5://u:p@s.test"), ("no_proxy", "B.test")];
        let environment = |name: &str| variables.iter().find(|(n, _)| *n == name).map(|(_, value)| value.to_string());
        let config = |from_environment| ProxyConfig { from_environment, ..ProxyConfig::default() };
        let chosen = |from_environment| {
            let proxies = Proxies::new(&config(from_environment), environment).unwrap();
            let servers = ["http://a.test", "https://a.test", "https://b.test"].map(Uri::from_static);
            servers.map(|server| proxies.find(&server).map(|proxy| proxy.uri.to_string()).unwrap_or_default())
        };
        assert_eq!(chosen(true), ["http://plain.test:1/", "socks5://s.test:1080/", ""]);
        assert_eq!(chosen(false), [""; 3]);
        let error = Proxies::new(&config(true), |_| Some("ftp://a.test".into())).err().unwrap();
        assert!(error.starts_with("HTTP_PROXY: expected a URL"), "{error}");
    }
}
