//! Every operation of the OpenAPI document against every kind of caller. A new route fails here until it is confined
//! to a tenant, closed to callers that have tenants, or listed in [`SHARED`].

use serde_json::json;
use sha2::{Digest, Sha256};

use super::*;

const ROLES: [&str; 7] = ["read", "push", "write", "mirror", "receivers", "tenant_admin", "admin"];
const PROBES: [&str; 6] =
    ["/-/healthy", "/-/ready", "/health", "/ready", "/alertmanager/-/healthy", "/alertmanager/-/ready"];

/// The paths, besides the web UI's, that serve a caller whichever tenant it names. They tell of no tenant.
const SHARED: [&str; 15] = [
    "/",
    "/runbook",
    "/ping",
    "/query",
    "/influx/ping",
    "/influx/query",
    "/api/v1/features",
    "/api/v1/format_query",
    "/api/v1/parse_query",
    "/api/v1/alerting/parse_fields",
    "/api/v1/notifications",
    "/api/v1/openapi.yaml",
    "/api/v1/status/buildinfo",
    "/api/v1/status/walreplay",
    "/mimir/api/v1/status/buildinfo",
];

/// The roles of which each allows an operation, as `docs/security.md` describes them.
pub(super) fn allowed_roles(method: &str, path: &str) -> &'static [&'static str] {
    let has = |parts: &[&str]| parts.iter().any(|part| path.contains(part));
    let is_change = method != "GET";
    match path {
        "/" => &ROLES,
        // A backup needs both admin and read.
        _ if has(&["{tenant}/checkpoint", "{tenant}/file", "/archive/settings"]) => &[],
        _ if has(&["/admin/tsdb/", "/admin/deletes", "/admin/imports/", "/admin/backfills", "/delete_tenant"]) => {
            &["tenant_admin", "admin"]
        }
        _ if has(&["/admin/", "/-/reload"]) => &["admin"],
        "/ping" | "/query" | "/influx/ping" | "/influx/query" => &["push", "write"],
        "/mimir/api/v1/alerts" | "/alertmanager/api/v2/receivers/test" => &["receivers", "tenant_admin", "admin"],
        "/api/v1/alerts" if is_change => &["receivers", "tenant_admin", "admin"],
        _ if is_change && has(&["/rules", "/backfills", "/alertmanager/api/"]) => &["write"],
        _ if is_change && has(&["/write", "/push", "/receive", "/import", "metrics"]) => &["push", "write"],
        _ => &["read"],
    }
}

/// Methods and paths.
pub(super) fn operations() -> Vec<(String, String)> {
    let api: Value = serde_saphyr::from_str(include_str!("../../src/api/http/openapi.yaml")).unwrap();
    let paths = api["paths"].as_object().unwrap().iter();
    let all = paths.flat_map(|(path, item)| ["get", "post", "put", "delete"].map(|method| (method, path, item)));
    let listed = all.filter(|(method, _, item)| item.get(method).is_some());
    listed.map(|(method, path, _)| (method.to_uppercase(), path.clone())).collect()
}

/// Each role has a caller of its name, `owner` has all roles for tenant `a`, and `pair` has two tenants. A token equals
/// its name.
async fn start(dir: &Path) -> TestNode {
    let mut web = json!({"access": {"owner": {"roles": ROLES, "tenants": ["a"]}, "pair": {"roles": ["read", "write"], "tenants": ["a", "b"]}}});
    for name in ROLES.into_iter().chain(["owner", "pair"]) {
        web["bearer_tokens"][name] =
            Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect::<String>().into();
    }
    ROLES.iter().for_each(|role| web["access"][role] = json!({"roles": [role], "all_tenants": true}));
    let file = dir.join("web.yml");
    std::fs::write(&file, web.to_string()).unwrap();
    let settings = [
        ("web_config_file", file.to_str().unwrap()),
        ("alertmanager.enabled", "true"),
        ("tenant_federation.enabled", "true"),
        ("external_url", "http://localhost/store/"),
    ];
    TestNode::start_with(dir, &settings, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_needs_its_role_and_the_right_to_each_tenant() {
    let dir = tempfile::tempdir().unwrap();
    let (node, mut wrong) = (start(dir.path()).await, Vec::new());
    for (prefix, (method, path)) in operations().iter().flat_map(|operation| [("", operation), ("/store", operation)]) {
        let url = format!("{}{prefix}{}", node.url, path.replace(['{', '}'], ""));
        let mut check = async |token: &str, tenant: &str, is_right: &dyn Fn(u16) -> bool| {
            let request = node.client.request(method.parse().unwrap(), &url).bearer_auth(token);
            let status = request.header("X-Scope-OrgID", tenant).send().await.unwrap().status().as_u16();
            wrong.extend(
                (!is_right(status)).then(|| format!("{method} {prefix}{path} by {token} for {tenant}: {status}")),
            );
        };
        if PROBES.contains(&path.as_str()) {
            check("stranger", "a", &|status| status == 200).await;
            continue;
        }
        check("stranger", "a", &|status| status == 401).await;
        for role in ROLES {
            let is_allowed = allowed_roles(method, path).contains(&role);
            check(role, "a", &|status| status != 401 && (status != 403) == is_allowed).await;
        }
        let is_shared = SHARED.contains(&path.as_str()) || path.starts_with("/ui");
        check("owner", "b", &|status| (status != 403) == is_shared).await;
        if path.contains("/admin/cluster/")
            || ["/-/reload", "/admin/flush", "/admin/compact"].iter().any(|it| path.ends_with(it))
        {
            check("owner", "a", &|status| status == 403).await;
        }
        if !is_shared {
            check("owner", "a|b", &|status| matches!(status, 400 | 403)).await;
        }
    }
    // These routes need no tenant, so they serve a caller that has several and names none.
    for path in ["alertmanagers", "status/runtimeinfo"] {
        let request = node.client.get(format!("{}/api/v1/{path}", node.url)).bearer_auth("pair");
        assert_eq!(request.send().await.unwrap().status(), 200, "{path}");
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    node.stop().await;
}
