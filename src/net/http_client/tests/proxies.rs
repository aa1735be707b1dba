//! Tests of HTTP and SOCKS proxies.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::server::{Identity, Server};
use super::{client, post};

/// Starts a proxy for one connection. It expects each message of `dialogue` and answers it, then relays to `server`.
async fn tunnel(dialogue: Vec<(Vec<u8>, &'static [u8])>, server: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await?;
        for (expected, answer) in dialogue {
            let mut message = vec![0; expected.len()];
            socket.read_exact(&mut message).await?;
            assert_eq!(message.escape_ascii().to_string(), expected.escape_ascii().to_string());
            socket.write_all(answer).await?;
        }
        tokio::io::copy_bidirectional(&mut socket, &mut TcpStream::connect(server).await?).await
    });
    address
}

#[tokio::test]
async fn a_proxy_gets_plain_requests_with_their_full_url() {
    let (own, named) = (Identity::new("127.0.0.1", None), Server::plain().await);
    for proxy in [Server::plain().await, Server::tls(&own).await] {
        let settings =
            format!("proxy_url: '{}', tls_config: {{ca: {:?}}}", proxy.url.replace("//", "//u:p@"), own.cert);
        post(&client(&settings), &named.url).await.unwrap();
        let request = proxy.last();
        assert_eq!([request.head.uri.to_string(), request.header("proxy-authorization")], [&named.url, "Basic dTpw"]);
        let direct = named.request_of(&client(&format!("{settings}, no_proxy: 127.0.0.1"))).await;
        assert_eq!(direct.header("proxy-authorization"), "");
    }
}

#[tokio::test]
async fn https_passes_through_a_tunnel_and_each_side_gets_only_its_own_credentials() {
    let own = Identity::new("127.0.0.1", None);
    // Only the proxy leads to `reached`.
    let (named, reached) = (Server::tls(&own).await, Server::tls(&own).await);
    let connect =
        format!("CONNECT {0} HTTP/1.1\r\nHost: {0}\r\na: b\r\nproxy-authorization: Basic dTpw\r\n\r\n", named.address);
    let proxy = tunnel(vec![(connect.into(), b"HTTP/1.1 200 OK\r\n\r\n")], reached.address).await;
    let settings = format!("proxy_url: 'http://u:p@{proxy}', proxy_connect_header: {{A: [b]}}, bearer_token: t");
    post(&client(&format!("{settings}, tls_config: {{ca: {:?}}}", own.cert)), &named.url).await.unwrap();
    let request = reached.last();
    assert_eq!(["authorization", "proxy-authorization", "a"].map(|name| request.header(name)), ["Bearer t", "", ""]);

    let refusing = Server::answering(|_| (407, String::new())).await;
    let error = post(&client(&format!("proxy_url: 'http://u:p@{}'", refusing.address)), &named.url).await.err();
    assert_eq!(error.unwrap(), format!("proxy {}: tunnel error: proxy authorization required", refusing.url));
}

#[tokio::test]
async fn a_socks_proxy_gets_the_login_and_the_address() {
    let (named, reached) = (Server::plain().await, Server::plain().await);
    let [high, low] = named.address.port().to_be_bytes();
    // RFC 1928 and 1929: the choice of a method, the login, and the request to connect.
    let dialogue: Vec<(_, &[u8])> = vec![
        (vec![5, 1, 2], &[5, 2]),
        (vec![1, 1, b'u', 1, b'p'], &[1, 0]),
        (vec![5, 1, 0, 1, 127, 0, 0, 1, high, low], &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]),
    ];
    let proxy = tunnel(dialogue, reached.address).await;
    post(&client(&format!("proxy_url: 'socks5://u:p@{proxy}'")), &named.url).await.unwrap();
    let request = reached.last();
    assert_eq!([request.head.uri.to_string(), request.header("proxy-authorization")], ["/", ""]);
}
