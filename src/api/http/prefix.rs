//! Serves every route below `route_prefix` and the path of `external_url` too, for a proxy that does not strip them.
//!
//! *Invariants:* the prefix is removed before authentication, so all checks see the path that is served. A route at
//! the root wins: with the prefix `/metrics`, `/metrics` and `/metrics/job/…` keep their meaning.
//!
//! *Not here:* the links in alerts (`node::external_url`).

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tower::ServiceExt;
use url::Url;

use super::openapi;
use super::paths::{self, ALERTMANAGER_PREFIXES, READ_API_PREFIXES};

/// Adds the path of each URL that has one as another way to `routes`.
pub(super) fn with_prefix(routes: Router, urls: &[String]) -> Router {
    let prefixes: Arc<[RoutePrefix]> = urls.iter().filter_map(|url| RoutePrefix::of(url)).collect();
    if prefixes.is_empty() {
        return routes;
    }
    Router::new().fallback(move |request: Request| async move {
        let prefix = longest_match(&prefixes, request.uri().path()).unwrap_or(&prefixes[0]);
        prefix.serve(routes, request).await
    })
}

fn longest_match<'a>(prefixes: &'a [RoutePrefix], path: &str) -> Option<&'a RoutePrefix> {
    prefixes.iter().filter(|prefix| prefix.strip(path).is_some()).max_by_key(|prefix| prefix.path.len())
}

struct RoutePrefix {
    /// Begins with one slash, and ends without one.
    path: String,
    /// The routes at the root that begin like `path`, as OpenAPI writes them.
    root_routes: Vec<String>,
}

impl RoutePrefix {
    fn of(url_or_path: &str) -> Option<Self> {
        let url = Url::parse("http://localhost").ok()?.join(url_or_path).ok()?;
        let path = format!("/{}", url.path().trim_matches('/'));
        let mut root_routes = Vec::new();
        for route in openapi::paths() {
            root_routes.push(route.to_owned());
            for (usual, aliases) in [("/api/v1", &READ_API_PREFIXES[..]), ("/alertmanager", &ALERTMANAGER_PREFIXES[..])]
            {
                let Some(rest) = route.strip_prefix(usual) else { continue };
                // An alias that only adds the prefix is stripped too, because it lacks some routes of the usual path.
                let others = aliases.iter().filter(|alias| alias.strip_prefix(&path) != Some(usual));
                root_routes.extend(others.map(|alias| format!("{alias}{rest}")));
            }
        }
        root_routes.retain(|route| route.starts_with(&path));
        (path != "/").then_some(Self { path, root_routes })
    }

    /// What follows the prefix, or `None` if `path` is served as it is.
    fn strip<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(&self.path).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        let matches =
            |route: &String| route.split_once('{').map_or(route == path, |(start, _)| path.starts_with(start));
        (!self.root_routes.iter().any(matches)).then_some(rest)
    }

    async fn serve(&self, routes: Router, mut request: Request) -> Response {
        let uri = request.uri();
        let stripped = match self.strip(uri.path()) {
            None => return routes.oneshot(request).await.into_response(),
            // The web UI's relative links need the trailing slash.
            Some("") => return paths::redirect(request.method(), &format!("{}/", self.path), uri.query()),
            Some(rest) => paths::with_path(uri, rest),
        };
        let Some(stripped) = stripped else { return StatusCode::BAD_REQUEST.into_response() };
        *request.uri_mut() = stripped;
        let mut response = routes.oneshot(request).await.into_response();
        if let Some(location) = response.headers_mut().get_mut(header::LOCATION)
            && location.as_bytes().starts_with(b"/")
            && let Ok(prefixed) = HeaderValue::from_bytes(&[self.path.as_bytes(), location.as_bytes()].concat())
        {
            *location = prefixed;
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_a_prefix_and_the_longest_one_is_stripped() {
        let prefixes = ["/a/", "a/b"].map(|path| RoutePrefix::of(path).unwrap());
        for (path, prefix) in [("/a/metrics", Some("/a")), ("/a/b/metrics", Some("/a/b")), ("/metrics", None)] {
            assert_eq!(longest_match(&prefixes, path).map(|prefix| prefix.path.as_str()), prefix);
        }
    }

    #[test]
    fn a_prefix_hides_no_route_at_the_root() {
        for (prefix, path, rest) in [
            ("/a/b/", "/a/b/api/v1/query", Some("/api/v1/query")),
            ("/a", "/a", Some("")),
            ("/a", "/ab/metrics", None),
            ("/metrics", "/metrics", None),
            ("/metrics", "/metrics/job/backup/zone/a", None),
            ("/metrics", "/metrics/metrics", Some("/metrics")),
            ("/mimir", "/mimir/api/v1/alerts", None),
            ("/mimir", "/mimir/api/v1/query", Some("/api/v1/query")),
            ("/prometheus", "/prometheus/api/v1/admin/flush", Some("/api/v1/admin/flush")),
            ("/api", "/api/v1/label/job/values", None),
            ("/api", "/api/prom/api/v1/query", None),
        ] {
            let prefix = RoutePrefix::of(&format!("https://m.example{prefix}")).unwrap();
            assert_eq!(prefix.strip(path), rest, "{path}");
        }
        assert!(RoutePrefix::of("").is_none() && RoutePrefix::of("https://m.example/").is_none());
    }
}
