//! Tests of the client against servers on loopback.

mod aws;
mod credentials;
mod guard;
mod proxies;
mod requests;
mod server;
mod tls;

use std::time::Duration;

use tempfile::NamedTempFile;

use super::{HttpClient, Request, Response};
use metrolith_config::alerting::Alertmanagers;

/// `settings` is the inside of a YAML flow mapping.
fn try_client(settings: &str) -> Result<HttpClient, String> {
    let config: Alertmanagers = metrolith_config::syntax::parse(&format!("{{{settings}}}")).unwrap();
    HttpClient::new(config.http_config(), Duration::from_secs(60))
}

fn client(settings: &str) -> HttpClient {
    try_client(settings).unwrap()
}

async fn post(client: &HttpClient, url: &str) -> Result<Response, String> {
    client.send(&Request::post(url, "text/plain", "alerts")?).await
}

fn file(content: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    file
}
