//! Tests of `tls_config`.

use hyper::Version;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::rustls::version::{TLS12, TLS13};

use super::server::{Identity, Server};
use super::{HttpClient, client, file, post, try_client};

const HOST: &str = "127.0.0.1";

fn trusting(ca: &Identity, settings: &str) -> HttpClient {
    client(&format!("tls_config: {{ca: {:?}, {settings}}}", ca.cert))
}

#[tokio::test]
async fn a_certificate_is_trusted_if_it_is_listed_or_signed_and_valid() {
    let (ca, own, stranger) = (Identity::new("ca", None), Identity::new(HOST, None), Identity::new(HOST, None));
    let signed = Identity::new(HOST, Some(&ca));
    let (expired, expired_leaf) = (Identity::expiring(HOST, None, 2001), Identity::expiring(HOST, Some(&ca), 2001));
    let namesake = Identity::new("ca", None);
    let [marked, marked_expired, marked_other] =
        [(HOST, 4000), (HOST, 2001), ("other", 4000)].map(|(name, year)| Identity::build(name, Some(&ca), year, true));
    for (shown, trusted) in [(&own, &own), (&marked, &ca), (&signed, &ca), (&signed, &signed)] {
        Server::tls(shown).await.request_of(&trusting(trusted, "")).await;
    }
    for (shown, trusted, expected) in [
        (&stranger, &own, "UnknownIssuer"),
        (&signed, &own, "UnknownIssuer; add its CA to ca_file"),
        (&marked, &namesake, "UnknownIssuer"),
        (&marked_expired, &ca, "expired"),
        (&marked_other, &ca, "not valid for name"),
        (&ca, &ca, "not valid for name"),
        (&expired, &expired, "expired"),
        (&expired_leaf, &expired_leaf, "expired"),
    ] {
        let server = Server::tls(shown).await;
        let error = post(&trusting(trusted, ""), &server.url).await.err().unwrap();
        assert!(error.contains(expected), "{expected}: {error}");
        assert!(post(&client(""), &server.url).await.is_err(), "the system does not trust it either");
        server.request_of(&client("tls_config: {insecure_skip_verify: true}")).await;
    }
}

#[tokio::test]
async fn the_server_name_is_asked_for_and_verified() {
    let own = Identity::new("am.test", None);
    let server = Server::tls(&own).await;
    let request = server.request_of(&trusting(&own, "server_name: am.test")).await;
    assert_eq!((request.handshake.server_name.as_deref(), request.head.uri.host()), (Some("am.test"), Some(HOST)));
    assert!(post(&trusting(&own, "server_name: other.test"), &server.url).await.is_err());
}

#[tokio::test]
async fn versions_of_tls_and_http_follow_the_settings() {
    let own = Identity::new(HOST, None);
    for (version, accepting, refusing) in
        [(&TLS12, "min_version: TLS10", "min_version: TLS13"), (&TLS13, "max_version: TLS13", "max_version: TLS12")]
    {
        let server = Server::tls_with_versions(&own, &[version]).await;
        assert_eq!(server.request_of(&trusting(&own, accepting)).await.head.version, Version::HTTP_2);
        assert!(post(&trusting(&own, refusing), &server.url).await.is_err(), "{refusing}");
    }
    let client = client(&format!("enable_http2: false, tls_config: {{ca: {:?}}}", own.cert));
    assert_eq!(Server::tls(&own).await.request_of(&client).await.head.version, Version::HTTP_11);
}

#[tokio::test]
async fn a_renewed_client_certificate_is_used_once_both_files_are_complete() {
    let ca = Identity::new(HOST, None);
    let (server, old, new) = (Server::tls(&ca).await, Identity::new("old", Some(&ca)), Identity::new("new", Some(&ca)));
    let (cert, key) = (file(&old.cert), file(&old.key));
    let client = trusting(&ca, &format!("cert_file: {:?}, key_file: {:?}", cert.path(), key.path()));
    let shown = async |client| server.request_of(client).await.handshake.client_cert.unwrap();
    std::fs::remove_file(&cert).unwrap();
    assert_eq!(shown(&client).await, old.der);
    for (file, content, expected) in
        [(&cert, &new.cert[..99], &old), (&cert, &new.cert, &old), (&key, "", &old), (&key, &new.key, &new)]
    {
        std::fs::write(file, content).unwrap();
        assert_eq!(shown(&client).await, expected.der);
    }
    let inline = trusting(&ca, &format!("cert: {:?}, key: {:?}", old.cert, old.key));
    assert_eq!(shown(&inline).await, old.der);
}

#[tokio::test]
async fn a_replaced_ca_ends_the_trust_in_open_connections() {
    let (old, new) = (Identity::new(HOST, None), Identity::new(HOST, None));
    let (server, ca) = (Server::tls(&old).await, file(&old.cert));
    let client = client(&format!("tls_config: {{ca_file: {:?}}}", ca.path()));
    server.request_of(&client).await;
    std::fs::write(&ca, &new.cert).unwrap();
    assert!(post(&client, &server.url).await.is_err());
    Server::tls(&new).await.request_of(&client).await;
}

#[test]
fn invalid_certificates_are_named_when_the_client_is_built() {
    let (one, other, empty) = (Identity::new("one", None), Identity::new("other", None), file(""));
    for (settings, expected) in [
        (format!("ca_file: {:?}", empty.path()), "expected complete PEM certificates"),
        (format!("ca_file: {:?}", empty.path().with_extension("missing")), "tls_config: ca_file: read "),
        (format!("cert: {:?}, key: {:?}", one.cert, other.key), "tls_config: key: cannot be used with cert"),
        ("server_name: 'am.test:443'".into(), "tls_config: server_name: "),
    ] {
        let error = try_client(&format!("tls_config: {{{settings}}}")).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn only_a_body_without_a_length_may_end_with_its_connection() {
    let own = Identity::new(HOST, None);
    let (acceptor, listener) =
        (Server::tls(&own).await.tls.clone().unwrap(), TcpListener::bind((HOST, 0)).await.unwrap());
    let client = client(&format!("enable_http2: false, tls_config: {{ca: {:?}}}", own.cert));
    let url = format!("https://{}", listener.local_addr().unwrap());
    for (length, expected) in [("", Some("up".into())), ("Content-Length: 3\r\n", None)] {
        let answer = async {
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(format!("HTTP/1.0 200 OK\r\n{length}\r\nup").as_bytes()).await.unwrap();
            stream.get_mut().0.shutdown().await.unwrap();
            stream
        };
        assert_eq!(tokio::join!(post(&client, &url), answer).0.unwrap().body.ok(), expected);
    }
}
