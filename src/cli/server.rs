//! Server URLs and the HTTP client shared by the commands.
//!
//! *Invariants:* if all servers are on loopback, requests bypass any proxy set in the environment.

use anyhow::Context;
use reqwest::ClientBuilder;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use url::{Host, Url};

/// Normalises the comma-separated addresses of `--url`: `localhost:9009` becomes `http://localhost:9009`.
pub(super) fn addresses(text: &str) -> Result<String, String> {
    let address = |text: &str| {
        let text = text.trim();
        let full_url = match text.starts_with(':') {
            true => format!("http://127.0.0.1{text}"),
            false if text.contains("://") => text.to_owned(),
            false => format!("http://{text}"),
        };
        let is_server =
            |url: Url| matches!(url.scheme(), "http" | "https") && url.has_host() && !url.cannot_be_a_base();
        let invalid = || format!("expected a server such as http://127.0.0.1:9009, got {text:?}");
        Url::parse(&full_url)
            .is_ok_and(is_server)
            .then(|| full_url.trim_end_matches('/').to_owned())
            .ok_or_else(invalid)
    };
    Ok(text.split(',').map(address).collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Environment variable holding the `Authorization` header. Credentials may also be given in the URL.
const AUTHORIZATION_VARIABLE: &str = "METROLITH_AUTHORIZATION";

/// Masks the passwords of all URLs in `text`.
pub(super) fn without_passwords(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        let end = after.find(['/', ' ']).unwrap_or(after.len());
        let login = after[..end].rsplit_once('@').and_then(|(login, _)| login.split_once(':'));
        out += before;
        out += "://";
        rest = match login {
            Some((user, password)) => {
                out += &format!("{user}:***");
                &after[user.len() + 1 + password.len()..]
            }
            None => after,
        };
    }
    out + rest
}

/// Returns a client builder with the authorisation and proxy settings for these servers.
pub(super) fn client(urls: &str) -> anyhow::Result<ClientBuilder> {
    let is_loopback = |url: &str| match Url::parse(url).ok().as_ref().and_then(Url::host) {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        None => false,
    };
    let mut builder = ClientBuilder::new();
    if let Ok(authorization) = std::env::var(AUTHORIZATION_VARIABLE) {
        let mut authorization: HeaderValue = authorization
            .trim()
            .parse()
            .with_context(|| format!("{AUTHORIZATION_VARIABLE} cannot be sent as a header"))?;
        authorization.set_sensitive(true);
        builder = builder.default_headers([(AUTHORIZATION, authorization)].into_iter().collect());
    }
    Ok(if urls.split(',').all(is_loopback) { builder.no_proxy() } else { builder })
}

/// Advice for common failures of a request. The HTTP client exposes most of their causes only as text.
pub(super) fn hint(error: &str) -> Option<&'static str> {
    let hints = [
        ("tcp connect error", "check that the server is running at this address"),
        ("invalid HTTP version", "--url needs the node's HTTP port (9009), not its gRPC port"),
        ("CaUsedAsEndEntity", "create the server's certificate with basicConstraints=CA:FALSE"),
        ("UnknownIssuer", "set SSL_CERT_FILE to the certificate of the server's CA"),
        ("401 Unauthorized", "put user:password@ into --url, or set METROLITH_AUTHORIZATION='Bearer TOKEN'"),
    ];
    hints.into_iter().find(|(cause, _)| error.contains(cause)).map(|(_, hint)| hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_not_shown() {
        let message = "asking https://admin:b@d:1@a:9/x: error for url (http://u:p@b/) after http://c:9009";
        let masked = "asking https://admin:***@a:9/x: error for url (http://u:***@b/) after http://c:9009";
        assert_eq!(without_passwords(message), masked);
        assert_eq!(
            without_passwords("(http://u:p)w@a,http://b:1,http://v:q@c)"),
            "(http://u:***@a,http://b:1,http://v:***@c)"
        );
    }

    #[test]
    fn shorthand_addresses_are_normalised() {
        for (text, expected) in [
            ("localhost:9009", "http://localhost:9009"),
            ("127.0.0.1:9009/", "http://127.0.0.1:9009"),
            (":9009", "http://127.0.0.1:9009"),
            ("metrics.example.com", "http://metrics.example.com"),
            ("https://a/prefix/, b:1", "https://a/prefix,http://b:1"),
        ] {
            assert_eq!(addresses(text).as_deref(), Ok(expected));
        }
        for invalid in ["", "a:1,", "ftp://a", "http://", "a b"] {
            assert!(addresses(invalid).unwrap_err().contains("http://127.0.0.1:9009"), "{invalid}");
        }
    }
}
