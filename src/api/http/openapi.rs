//! Serves the embedded OpenAPI document, `openapi.yaml`.
//!
//! *Invariants:* the document names every path and method of the router, and no other.

use axum::http::header;
use axum::response::{IntoResponse, Response};

use super::params::Params;
use super::reply::ApiError;

const DOCUMENT: &str = include_str!("openapi.yaml");

/// `GET /api/v1/openapi.yaml`. The document has the same meaning in OpenAPI 3.1 and 3.2.
pub(super) async fn openapi(params: Params) -> Result<Response, ApiError> {
    let version = match params.get("openapi_version") {
        None | Some("3.1") => "3.1.0",
        Some("3.2") => "3.2.0",
        Some(other) => {
            let problem = format!("OpenAPI {other:?} is not supported, expected 3.1 or 3.2");
            return Err(ApiError::parameter("openapi_version", problem));
        }
    };
    Ok(([(header::CONTENT_TYPE, "application/yaml; charset=utf-8")], render(version)).into_response())
}

/// The documented paths, with parameters in braces.
pub(super) fn paths() -> impl Iterator<Item = &'static str> {
    DOCUMENT.lines().filter(|line| line.starts_with("  /")).filter_map(|line| line.trim_start().split(':').next())
}

fn render(version: &str) -> String {
    DOCUMENT.replacen("openapi: 3.1.0", &format!("openapi: {version}"), 1).replacen(
        "METROLITH_VERSION",
        env!("CARGO_PKG_VERSION"),
        1,
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    fn document() -> Value {
        serde_saphyr::from_str(&render("3.1.0")).unwrap()
    }

    /// Path, method and description of every operation.
    fn operations(document: &Value) -> Vec<(String, String, &Value)> {
        let paths = document["paths"].as_object().unwrap().iter();
        let methods = paths.flat_map(|(path, item)| item.as_object().unwrap().iter().map(move |(m, o)| (path, m, o)));
        methods.map(|(path, method, operation)| (path.clone(), method.clone(), operation)).collect()
    }

    /// Parses the routes from the source, because axum cannot list them.
    fn routes() -> BTreeSet<(String, String)> {
        let mut prefix = "";
        let mut found = BTreeSet::new();
        let files = [
            ("", include_str!("mod.rs")),
            ("", include_str!("write/mod.rs")),
            ("/api/v1", include_str!("query/mod.rs")),
            ("/api/v1", include_str!("rules/mod.rs")),
            ("/api/v1", include_str!("status/mod.rs")),
            ("/alertmanager", include_str!("alertmanager/mod.rs")),
            ("/api/v1/admin", include_str!("admin/mod.rs")),
        ];
        // rustfmt breaks a long route into several lines.
        let breaks = regex::Regex::new(r"(\.route\()\n\s*(.*,)\n\s*((?s:.*?)),\n\s*\)").unwrap();
        let joined =
            |parts: &regex::Captures| format!("{}{} {})", &parts[1], &parts[2], parts[3].replace(['\n', ' '], ""));
        let files = files.map(|(usual, text)| (usual, breaks.replace_all(text, joined)));
        for (usual, line) in files.iter().flat_map(|(usual, text)| text.lines().map(move |line| (*usual, line))) {
            match line.split_once("fn ").map(|(_, name)| name.split_once('(').map_or(name, |(name, _)| name)) {
                Some("config_routes" | "offboarding_routes" | "probe_routes") => prefix = "",
                Some("read_routes") => prefix = "/api/v1",
                Some("tenant_deletion_routes") => prefix = "/compactor",
                Some(_) => prefix = usual,
                None => {}
            }
            let Some((path, methods)) = line.trim().strip_prefix(".route(\"").and_then(|l| l.split_once("\", ")) else {
                assert!(!line.contains(".route("), "a route on several lines: {line}");
                continue;
            };
            // OpenAPI has no mark for a parameter that spans several segments.
            let path = path.replace("{*", "{");
            for method in ["get", "post", "put", "patch", "delete"] {
                if methods.starts_with(&format!("{method}(")) || methods.contains(&format!(").{method}(")) {
                    assert!(found.insert((format!("{prefix}{path}"), method.to_owned())), "twice: {line}");
                }
            }
        }
        found
    }

    #[test]
    fn the_document_matches_the_router() {
        let document = document();
        let documented: BTreeSet<_> = operations(&document).into_iter().map(|(p, m, _)| (p, m)).collect();
        assert!(paths().eq(document["paths"].as_object().unwrap().keys()));
        let routes = routes();
        assert!(routes.len() > 50, "{routes:?}");
        let (undocumented, unknown): (Vec<_>, Vec<_>) =
            (routes.difference(&documented).collect(), documented.difference(&routes).collect());
        assert!(undocumented.is_empty() && unknown.is_empty(), "not described: {undocumented:?}, unknown: {unknown:?}");
    }

    #[test]
    fn operations_are_complete() {
        let document = document();
        let mut ids = BTreeSet::new();
        for (path, method, operation) in operations(&document) {
            let context = format!("{method} {path}");
            assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{context}: duplicate operationId");
            assert!(operation["summary"].is_string() && operation["responses"].is_object(), "{context}");
            let tag = &operation["tags"][0];
            assert!(document["tags"].as_array().unwrap().iter().any(|t| t["name"] == *tag), "{context}: {tag}");
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let parameters: Vec<&Value> = parameters
                .map(|p| p["$ref"].as_str().map_or(p, |reference| resolve_reference(&document, reference)))
                .collect();
            let names: BTreeSet<_> = parameters.iter().map(|p| (p["in"].to_string(), p["name"].to_string())).collect();
            assert_eq!(names.len(), parameters.len(), "{context}: duplicate parameter");
            let path_parameters =
                parameters.iter().filter(|p| p["in"] == "path").map(|p| format!("{{{}}}", p["name"].as_str().unwrap()));
            let path_parameters: Vec<_> = path_parameters.collect();
            assert_eq!(path.matches('{').count(), path_parameters.len(), "{context}");
            assert!(path_parameters.iter().all(|name| path.contains(name)), "{context}: {path_parameters:?}");
        }
    }

    fn resolve_reference<'a>(document: &'a Value, reference: &str) -> &'a Value {
        let found = reference.strip_prefix('#').and_then(|pointer| document.pointer(pointer));
        found.unwrap_or_else(|| panic!("{reference} does not resolve"))
    }

    #[test]
    fn references_resolve_and_components_are_used() {
        fn walk(value: &Value, found: &mut BTreeSet<String>) {
            match value {
                Value::Object(map) => map.iter().for_each(|(key, value)| match (key.as_str(), value.as_str()) {
                    ("$ref", Some(text)) => drop(found.insert(text.to_owned())),
                    _ => walk(value, found),
                }),
                Value::Array(list) => list.iter().for_each(|value| walk(value, found)),
                _ => {}
            }
        }
        let document = document();
        let mut found = BTreeSet::new();
        walk(&document, &mut found);
        for reference in &found {
            resolve_reference(&document, reference);
        }
        let schemes = document["security"].as_array().unwrap().iter().flat_map(|one| one.as_object().unwrap().keys());
        found.extend(schemes.map(|name| format!("#/components/securitySchemes/{name}")));
        for (section, components) in document["components"].as_object().unwrap() {
            for name in components.as_object().unwrap().keys() {
                assert!(found.contains(&format!("#/components/{section}/{name}")), "{section}/{name} is not used");
            }
        }
    }

    #[test]
    fn the_document_has_the_crate_version() {
        let text = render("3.2.0");
        assert!(text.starts_with("openapi: 3.2.0\n") && !text.contains("METROLITH_VERSION"));
        assert_eq!(document()["info"]["version"], env!("CARGO_PKG_VERSION"));
    }
}
