//! Guarded clients. Every URL leads to a server of the test.

use std::time::Duration;

use super::server::Server;
use super::{Alertmanagers, HttpClient, post};
use crate::http_client::AddressGuard;

fn guarded(settings: &str, allowed: &[&str]) -> Result<HttpClient, String> {
    let config: Alertmanagers = metrolith_config::syntax::parse(&format!("{{{settings}}}")).unwrap();
    let allowed: Vec<_> = allowed.iter().map(|network| network.parse().unwrap()).collect();
    HttpClient::guarded(config.http_config(), Duration::from_secs(60), Some(AddressGuard::new(&allowed)))
}

async fn assert_refused(client: &HttpClient, url: &str) {
    let error = post(client, url).await.err().unwrap();
    assert!(AddressGuard::has_refused(&error), "{url}: {error}");
}

#[tokio::test]
async fn a_private_server_is_refused_under_any_name_unless_its_network_is_allowed() {
    let server = Server::plain().await;
    server.request_of(&guarded("", &["127.0.0.1/32"]).unwrap()).await;
    for host in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "2130706433"] {
        assert_refused(&guarded("", &[]).unwrap(), &format!("http://{host}:{}/", server.address.port())).await;
    }
    assert!(server.received.lock().is_empty());
}

#[tokio::test]
async fn token_servers_and_proxies_are_guarded() {
    let server = Server::plain().await;
    for settings in ["oauth2: {client_id: a, token_url: 'URL'}", "proxy_url: 'URL'"] {
        assert_refused(&guarded(&settings.replace("URL", &server.url), &[]).unwrap(), &server.url).await;
    }
    assert!(server.received.lock().is_empty());
    assert!(guarded("proxy_from_environment: true", &[]).is_err());
}

/// Only Linux has a second loopback address by default.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_redirect_cannot_leave_the_allowed_networks() {
    let private = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
    let location = format!("http://{}/", private.local_addr().unwrap());
    let server = Server::answering(move |_| (307, location.clone())).await;
    assert_refused(&guarded("", &["127.0.0.1/32"]).unwrap(), &server.url).await;
    assert_eq!(server.received.lock().len(), 1);
}
