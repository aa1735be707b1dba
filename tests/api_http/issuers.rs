//! JWTs of an issuer that rotates its keys, and is sometimes away.

use std::sync::Arc;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Reply, TestNode, now_ms};

fn key_set(key: &EcdsaKeyPair) -> String {
    let [x, y] = [1..33, 33..65].map(|half| BASE64_URL_SAFE_NO_PAD.encode(&key.public_key().as_ref()[half]));
    json!({"keys": [{"kty": "new"}, {"kty": "EC", "crv": "P-256", "x": x, "y": y}]}).to_string()
}

fn claims(name: &str, value: Value) -> Value {
    let mut claims = json!({"iss": "login", "aud": "store", "exp": now_ms() / 1000 + 3600, "email": "a@example.org", "groups": ["x", "staff"], "teams": ["a"]});
    claims[name] = value;
    claims
}

fn token(key: &EcdsaKeyPair, name: &str, value: Value) -> String {
    let text = [json!({"alg": "ES256"}), claims(name, value)]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    format!("{text}.{}", BASE64_URL_SAFE_NO_PAD.encode(key.sign(&SystemRandom::new(), text.as_bytes()).unwrap()))
}

async fn get(node: &TestNode, path: &str, token: &str) -> Reply {
    Reply::of(node.client.get(format!("{}{path}", node.url)).bearer_auth(token).send().await.unwrap()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_valid_tokens_of_known_keys_are_admitted() {
    let (dir, [old, new]) = (
        tempfile::tempdir().unwrap(),
        [(); 2].map(|()| EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap()),
    );
    let (listener, published) =
        (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(Mutex::new(String::new())));
    let (url, served) = (format!("http://{}", listener.local_addr().unwrap()), Arc::clone(&published));
    tokio::spawn(
        axum::serve(listener, axum::Router::new().fallback(move || std::future::ready(served.lock().clone())))
            .into_future(),
    );
    let (access, file) = (
        json!([{"claims": {"groups": "staff"}, "roles": ["read", "write"], "tenants_claim": "teams"}]),
        dir.path().join("web.yml"),
    );
    let web = json!({"jwt_issuers": [{"issuer": "login", "audiences": ["store"], "jwks_url": url, "access": access}]});
    std::fs::write(&file, web.to_string()).unwrap();
    let settings = [("web_config_file", file.to_str().unwrap()), ("alertmanager.enabled", "true")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let status = async |node: &TestNode, token: &str| get(node, "/api/v1/labels", token).await.status;
    let [of_old, of_new] = [&old, &new].map(|key| token(key, "sub", json!("1")));
    assert_eq!(status(&node, &of_old).await, 503);

    *published.lock() = key_set(&old);
    assert_eq!([status(&node, &of_old).await, status(&node, &of_new).await], [200, 401]);
    for (name, value, expected) in [
        ("exp", json!(now_ms() / 1000 - 10), 401),
        ("exp", Value::Null, 401),
        ("nbf", json!(now_ms() / 1000 + 3000), 401),
        ("aud", json!("other"), 401),
        ("aud", Value::Null, 401),
        ("iss", json!("other"), 401),
        ("groups", json!("x"), 403),
        ("teams", json!([]), 403),
    ] {
        assert_eq!(status(&node, &token(&old, name, value)).await, expected, "{name}");
    }
    for algorithm in ["none", "HS256", "RS256"] {
        let header = BASE64_URL_SAFE_NO_PAD.encode(json!({"alg": algorithm}).to_string());
        assert_eq!(status(&node, &format!("{header}.{}", of_old.split_once('.').unwrap().1)).await, 401, "{algorithm}");
    }
    let (path, matchers) = ("/alertmanager/api/v2/silences", json!([{"name": "a", "value": "b", "isRegex": false}]));
    let silence = json!({"matchers": matchers, "createdBy": "other", "comment": "c", "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z"});
    let post = node.client.post(format!("{}{path}", node.url)).bearer_auth(&of_old).json(&silence);
    assert_eq!(post.send().await.unwrap().status(), 200);
    assert_eq!(get(&node, path, &of_old).await.json()[0]["createdBy"], "a@example.org");

    *published.lock() = key_set(&new);
    assert_eq!([status(&node, &of_new).await, status(&node, &of_old).await], [200, 401]);
    published.lock().clear();
    node.stop().await;
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    assert_eq!([status(&node, &of_old).await, status(&node, &of_new).await], [401, 200]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scopes_add_up_only_where_the_issuer_says_so() {
    let (dir, key) = (tempfile::tempdir().unwrap(), EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap());
    let (listener, keys) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), key_set(&key));
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(
        axum::serve(listener, axum::Router::new().fallback(move || std::future::ready(keys.clone()))).into_future(),
    );
    let access = json!([
        {"claims": {"scope": "a"}, "roles": ["read", "write"], "tenants": ["anonymous"], "selectors": ["{team='a'}"]},
        {"claims": {"scope": "all"}, "roles": ["read"], "tenants": ["anonymous"]},
        {"claims": {"scope": "b"}, "roles": ["read"], "tenants": ["anonymous"], "selectors": ["{team='b'}"]},
        {"claims": {"scope": "ops"}, "roles": ["admin"], "all_tenants": true},
    ]);
    let mut issuer = json!({"issuer": "login", "audiences": ["store"], "jwks_url": url, "access": access});
    let file = dir.path().join("web.yml");
    std::fs::write(&file, json!({"jwt_issuers": [issuer]}).to_string()).unwrap();
    let settings = [("web_config_file", file.to_str().unwrap()), ("ui.sign_in_url", "/start?rd={path}")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let session = async |scope: Value| get(&node, "/api/v1/status/session", &token(&key, "scope", scope)).await;
    let status = async |method: &str, path: &str, scope: &str| {
        let request = node.client.request(method.parse().unwrap(), format!("{}{path}", node.url));
        request.bearer_auth(token(&key, "scope", json!(scope))).send().await.unwrap().status()
    };
    assert_eq!(session(json!("a b")).await.status, 403);
    assert_eq!(session(json!(["a", "b"])).await.json()["data"]["selectors"], json!([r#"{team="a"}"#]));

    issuer["combine_entries"] = json!(true);
    issuer["space_separated_claims"] = json!(["scope"]);
    std::fs::write(&file, json!({"jwt_issuers": [issuer]}).to_string()).unwrap();
    assert!(status("POST", "/-/reload", "ops").await.is_success());
    let both = session(json!("a b")).await.json();
    assert_eq!(both["data"]["selectors"], json!([r#"{team="a"}"#, r#"{team="b"}"#]));
    assert_eq!(both["data"]["writeSelectors"], json!([r#"{team="a"}"#]));
    for (method, path, scope, expected) in [
        ("GET", "/api/v1/status/tsdb", "a all", 200),
        ("GET", "/api/v1/status/tsdb", "a b", 403),
        ("GET", "/config/v1/rules", "a b", 403),
        ("DELETE", "/config/v1/rules/x", "a all", 403),
        ("GET", "/api/v1/admin/tenants", "all ops", 200),
        ("GET", "/api/v1/admin/archive/settings", "all ops", 403),
        ("GET", "/metrics", "all ops", 403),
    ] {
        assert_eq!(status(method, path, scope).await, expected, "{method} {path} with {scope}");
    }

    let expired = node.client.get(format!("{}/ui/alerts?a=b", node.url)).bearer_auth(token(&key, "exp", json!(1)));
    let page = Reply::of(expired.header("Accept", "text/html").send().await.unwrap()).await;
    assert!(page.status == 401 && page.body.contains(r#"href="/start?rd=%2Fui%2Falerts%3Fa%3Db""#), "{page:?}");
    node.stop().await;
}
