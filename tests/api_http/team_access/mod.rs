//! On every route of the OpenAPI document, a team learns nothing of another team, and changes nothing of it.
//!
//! Whatever the other team has carries the word `foreign`, and whatever the team has carries `ours`.

mod on_call;
mod writes;

use std::path::Path;
use std::time::Duration;

use metrolith::config::Config;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{Reply, TestNode};

/// Tokens, with selectors that admit `team="ours"` but not `team="foreign"`.
const TEAMS: [(&str, &[&str]); 3] = [
    ("equal", &["{team='ours'}"]),
    ("negative", &["{team!~'f.*'}"]),
    ("several", &["{team=~'ours|x'}", "{public='1'}"]),
];

/// Starts a node whose tokens equal their names.
async fn start(dir: &Path, config: Value) -> TestNode {
    let entry = |roles: &[&str]| json!({"roles": roles, "all_tenants": true});
    let all = entry(&["read", "write", "admin"]);
    let access = json!({"root": all, "sender": entry(&["read", "write"]), "mirror": entry(&["push", "mirror"])});
    let mut web = json!({"access": access});
    for (name, selectors) in TEAMS {
        web["access"][name] = all.clone();
        web["access"][name]["selectors"] = json!(selectors);
    }
    for name in TEAMS.map(|(name, _)| name).into_iter().chain(["root", "sender", "mirror"]) {
        web["bearer_tokens"][name] = String::from_iter(Sha256::digest(name).iter().map(|b| format!("{b:02x}"))).into();
    }
    let (web_file, file) = (dir.join("web.yml"), dir.join("config.yml"));
    std::fs::write(&web_file, web.to_string()).unwrap();
    std::fs::write(&file, config.to_string()).unwrap();
    let flags = TestNode::flags(dir, &[("web_config_file", web_file.to_str().unwrap())]);
    let node = TestNode::start_from(Config::load(Some(&file), &|_| None, &flags).unwrap().config).await.unwrap();
    wait_for(&node, "/api/v1/metrics", &["success"]).await;
    node
}

/// Serves `text` on every path, and returns the address.
async fn serve(text: &'static str) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(move || std::future::ready(text))).into_future());
    address
}

fn request(node: &TestNode, token: &str, method: &str, path: &str) -> RequestBuilder {
    node.client.request(method.parse().unwrap(), format!("{}{path}", node.url)).bearer_auth(token)
}

async fn send(request: RequestBuilder) -> Reply {
    let mut response = request.send().await.unwrap();
    if response.headers().get("content-type").is_none_or(|kind| kind != "text/event-stream") {
        return Reply::of(response).await;
    }
    let body = String::from_utf8_lossy(&response.chunk().await.unwrap().unwrap()).into_owned();
    Reply { status: response.status().as_u16(), headers: response.headers().clone(), body }
}

async fn get(node: &TestNode, token: &str, path: &str) -> Reply {
    send(request(node, token, "GET", path)).await
}

async fn wait_for(node: &TestNode, path: &str, words: &[&str]) {
    for _ in 0..1200 {
        let reply = get(node, "root", path).await;
        if words.iter().all(|word| reply.body.contains(word)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{path} lacks {words:?}: {:?}", get(node, "root", path).await);
}
