//! Keeps web pages of other sites from a node on loopback.
//!
//! A site can let its own name resolve to 127.0.0.1 (DNS rebinding). The browser then takes the node for that site, and
//! lets the page read and change everything. The page cannot change `Host`, which still has the site's name.
//!
//! *Invariants:* only browsers are refused, and only without a login, which such a page does not have.
//! `X-Forwarded-Host` counts for nothing, because such a page can set it.
//!
//! *Not here:* pages that the browser knows to be of another origin (`cors`).

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use url::{Host, Url};

use super::access::Caller;
use super::reply::{ApiError, ErrorType};
use metrolith_config::{Config, environment};

/// Names that no site can have. Containers of Docker Desktop and Podman reach the machine's loopback by the last two.
const RESERVED_NAMES: [&str; 3] = ["localhost", "host.docker.internal", "host.containers.internal"];

/// Guards `routes` if the node listens on loopback.
pub(super) fn guard(config: &Config, routes: Router) -> Router {
    if !config.http.ip().to_canonical().is_loopback() {
        return routes;
    }
    let external = Url::parse(&config.external_url).ok().and_then(|url| url.host_str().map(str::to_owned));
    let names: Arc<[String]> = external.into_iter().chain([environment::hostname().to_lowercase()]).collect();
    routes.layer(from_fn_with_state(names, refuse_foreign_pages))
}

async fn refuse_foreign_pages(State(names): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    let is_guarded = is_of_browser(request.headers()) && request.extensions().get::<Arc<Caller>>().is_none();
    let Some(host) = is_guarded.then(|| host_of(&request)).flatten().filter(|host| !is_own(host, &names)) else {
        return next.run(request).await;
    };
    let message = format!(
        "this node listens on loopback without logins, and serves no web page under the name {host:?}. If that is \
         your proxy, set external_url (--external-url) to the URL at which browsers reach it"
    );
    ApiError::new(ErrorType::Forbidden, message).into_response()
}

/// HTTP/2 has the host in the URI.
fn host_of(request: &Request) -> Option<String> {
    let header = || request.headers().get(header::HOST).map(|host| String::from_utf8_lossy(host.as_bytes()).into());
    request.uri().authority().map(|authority| authority.as_str().to_owned()).or_else(header)
}

/// A page can leave out `Origin` and `Referer`, and in some browsers change `User-Agent`, but it cannot remove
/// `Accept-Language`. Node.js sends that too, with a `Sec-Fetch-Mode` that a browser never sends alone.
fn is_of_browser(headers: &HeaderMap) -> bool {
    ["origin", "referer", "sec-fetch-site"].into_iter().any(|name| headers.contains_key(name))
        || headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        || (headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode"))
}

/// Any port will do, because a tunnel may change it.
fn is_own(host: &str, names: &[String]) -> bool {
    let Ok(url) = Url::parse(&format!("http://{host}")) else { return false };
    let Some(Host::Domain(name)) = url.host() else { return true };
    let name = name.strip_suffix('.').unwrap_or(name);
    RESERVED_NAMES.contains(&name) || name.ends_with(".localhost") || names.iter().any(|own| own == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_the_names_of_this_node_are_its_own() {
        let names = ["metrics.example".to_owned()];
        for host in ["127.0.0.1:9009", "[::1]:1", "10.0.0.1", "LOCALHOST.:80", "a.localhost", "Metrics.example:443"] {
            assert!(is_own(host, &names), "{host}");
        }
        for host in ["a.example", "localhost.a.example", "127.0.0.1.a.example", "a.metrics.example", "alocalhost", ""] {
            assert!(!is_own(host, &names), "{host}");
        }
    }

    #[test]
    fn a_page_cannot_pass_for_a_program() {
        for (headers, expected) in [
            (&[("user-agent", "curl/8"), ("accept", "*/*")][..], false),
            (&[("user-agent", "node"), ("accept-language", "*"), ("sec-fetch-mode", "cors")], false),
            (&[("user-agent", "node"), ("accept-language", "*")], true),
            (&[("accept-language", "*"), ("sec-fetch-mode", "cors"), ("sec-fetch-site", "same-origin")], true),
            (&[("user-agent", "Mozilla/5.0")], true),
            (&[("origin", "null")], true),
        ] {
            let map = headers.iter().map(|(name, text)| (name.parse().unwrap(), text.parse().unwrap())).collect();
            assert_eq!(is_of_browser(&map), expected, "{headers:?}");
        }
    }
}
