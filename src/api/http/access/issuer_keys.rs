//! The public keys of an issuer of JWTs.
//!
//! A node that has never received an issuer's keys answers its tokens with 503, because they may be valid.
//!
//! *Invariants:* only a valid answer of the issuer replaces its keys. They outlast reloads and restarts, so an issuer
//! that is away locks nobody out. However many tokens have unknown keys, it is asked once in [`MIN_INTERVAL`].
//!
//! *Not here:* verifying tokens (`issuers`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::Jwk;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use metrolith_env::StateFile;
use metrolith_net::http_client::{HttpClient, Request};

const MIN_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Key {
    pub id: Option<String>,
    pub algorithm: Option<String>,
    pub key: DecodingKey,
}

#[derive(Default)]
pub(super) struct IssuerKeys {
    pub issuer: String,
    /// Empty if it is to be discovered.
    pub url: String,
    pub known: ArcSwapOption<Vec<Key>>,
    /// When the last request began, and the last valid answer.
    last: tokio::sync::Mutex<(Option<Instant>, Bytes)>,
}

/// Whoever can change the keys on their way can log in as anybody.
pub(super) fn request(url: &str) -> Result<Request, String> {
    let request = Request::get(url)?;
    let is_local = matches!(request.url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
    if request.url.scheme() == "https" || is_local { Ok(request) } else { Err("keys must come over https".into()) }
}

/// Skips keys for other purposes, and those of unknown kinds.
fn parse(document: &[u8]) -> Result<Vec<Key>, String> {
    let document: Value = serde_json::from_slice(document).map_err(|e| format!("not a JWK set: {e}"))?;
    let key = |value: &Value| {
        let [id, algorithm] = ["kid", "alg"].map(|name| value[name].as_str().map(str::to_owned));
        Some(Key { id, algorithm, key: DecodingKey::from_jwk(&Jwk::deserialize(value).ok()?).ok()? })
    };
    let all = document["keys"].as_array().ok_or("not a JWK set: it has no keys")?;
    Ok(all.iter().filter(|value| value["use"] != "enc" && value["kty"] != "oct").filter_map(key).collect())
}

impl IssuerKeys {
    pub(super) fn new(issuer: &str, url: &str) -> Self {
        Self { issuer: issuer.into(), url: url.into(), ..Self::default() }
    }

    fn file(&self, dir: &Path) -> StateFile<Vec<u8>> {
        let id = xxh3_64(format!("{} {}", self.issuer, self.url).as_bytes());
        StateFile::bytes(dir.join(format!("jwks-{id:016x}.json"))).private()
    }

    /// Takes the keys of the last run, unless there are newer ones.
    pub(super) async fn restore(&self, dir: Option<&Path>) {
        if let Some(dir) = dir.filter(|_| self.known.load().is_none())
            && let Ok(Some(document)) = self.file(dir).offload(StateFile::read).await
            && let Ok(keys) = parse(&document)
        {
            let keys = Arc::new(keys);
            self.known.rcu(|known| known.clone().or_else(|| Some(Arc::clone(&keys))));
        }
    }

    /// Returns after a request that began after this call, so that a key which was just published is found.
    pub(super) async fn refresh(&self, client: &HttpClient, dir: Option<&Path>) {
        let (called_at, mut last) = (Instant::now(), self.last.lock().await);
        match last.0 {
            Some(at) if at > called_at => return,
            Some(at) => tokio::time::sleep_until(at + MIN_INTERVAL).await,
            None => {}
        }
        last.0 = Some(Instant::now());
        let update = async {
            let document = self.fetch(client).await?;
            self.known.store(Some(Arc::new(parse(&document)?)));
            if let Some(dir) = dir.filter(|_| document != last.1) {
                let content = document.to_vec();
                self.file(dir)
                    .offload(move |file| file.write(&content))
                    .await
                    .map_err(|e| format!("save them in {}: {e}", dir.display()))?;
            }
            Ok::<Bytes, String>(document)
        };
        match update.await {
            Ok(document) => last.1 = document,
            Err(error) => {
                tracing::warn!(issuer = self.issuer, error, "cannot update an issuer's keys, the known ones stay")
            }
        }
    }

    async fn fetch(&self, client: &HttpClient) -> Result<Bytes, String> {
        let mut url = self.url.clone();
        if url.is_empty() {
            let discovery =
                request(&format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/')))?;
            let found: Value =
                serde_json::from_slice(&client.send(&discovery).await?.into_success()?).unwrap_or_default();
            url = found["jwks_uri"].as_str().ok_or("its discovery document has no jwks_uri: set jwks_url")?.to_owned();
        }
        client.send(&request(&url)?).await?.into_success()
    }
}
