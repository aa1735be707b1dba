//! Web configurations that promtool accepts load, and curl finds their restrictions enforced.

use std::path::Path;

use metrolith::api::http::{WebConfig, serve};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::process::Command;

use crate::support::tool;

const ADA: &str = "--cert ada.crt --key ada.key";
const BOB: &str = "--cert bob.crt --key bob.key";
/// Has the name `ada`, but not from the CA.
const FORGED: &str = "--cert forged.crt --key forged.key";
const AES_128: &str = "--tls-max 1.2 --ciphers ECDHE-ECDSA-AES128-GCM-SHA256";
const AES_256: &str = "--tls-max 1.2 --ciphers ECDHE-ECDSA-AES256-GCM-SHA384";

/// Keys of `tls_server_config`, and the arguments with which curl is admitted and refused.
const TLS_CASES: [(&str, &[&str], &[&str]); 12] = [
    ("client_auth_type: ~, client_ca_file: ~, cipher_suites: ~, min_version: ~", &[AES_256, "--curves P-256"], &[]),
    ("min_version: TLS13", &[""], &[AES_128]),
    ("cipher_suites: [TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_AES_256_GCM_SHA384]", &["", AES_128], &[AES_256]),
    ("cipher_suites: [TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA]", &[""], &[AES_128]),
    ("curve_preferences: [CurveP521, X25519]", &["--curves X25519"], &["--curves P-256"]),
    ("client_auth_type: RequestClientCert", &["", FORGED], &[]),
    ("client_auth_type: RequireAnyClientCert", &[FORGED], &[""]),
    ("client_auth_type: VerifyClientCertIfGiven, client_ca_file: ca.crt", &["", ADA], &[FORGED]),
    ("client_auth_type: RequireAndVerifyClientCert, client_ca: $CA", &[ADA, BOB], &["", FORGED]),
    (
        "client_auth_type: RequireAndVerifyClientCert, client_ca: $CA, client_allowed_sans: [ada]",
        &[ADA],
        &[BOB, FORGED],
    ),
    ("client_auth_type: RequireAndVerifyClientCert, client_ca: $CA, client_allowed_sans: []", &[], &[ADA]),
    ("client_auth_type: VerifyClientCertIfGiven, client_ca: $CA, client_allowed_sans: [ada]", &[ADA], &["", BOB]),
];

fn write_certificates(dir: &Path) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(dir.join("ca.crt"), ca.pem()).unwrap();
    for (file, name) in [("server", "127.0.0.1"), ("ada", "ada"), ("bob", "bob"), ("forged", "ada")] {
        let (params, key) = (CertificateParams::new([name.to_owned()]).unwrap(), KeyPair::generate().unwrap());
        let certificate = if file == "forged" { params.self_signed(&key) } else { params.signed_by(&key, &ca) };
        std::fs::write(dir.join(format!("{file}.crt")), certificate.unwrap().pem()).unwrap();
        std::fs::write(dir.join(format!("{file}.key")), key.serialize_pem()).unwrap();
    }
}

/// Serves with the configuration `text`, and returns the status that curl gets with each list of arguments, or 0.
async fn statuses(dir: &Path, text: &str, scheme: &str, clients: &[&str]) -> Vec<u16> {
    let file = dir.join("web.yml");
    std::fs::write(&file, text).unwrap();
    let checked =
        Command::new(tool("promtool").unwrap()).args(["check", "web-config"]).arg(&file).output().await.unwrap();
    assert!(checked.status.success(), "{text}: {checked:?}");
    let web = WebConfig::open(file.to_str().unwrap()).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, mut statuses) = (format!("{scheme}://{}/", listener.local_addr().unwrap()), Vec::new());
    let requests = async {
        for arguments in clients {
            let mut curl = Command::new(tool("curl").unwrap());
            curl.args(["-s", "--noproxy", "*", "--cacert", "ca.crt", "-o", "body", "-w", "%{http_code}", &url]);
            let output = curl.args(arguments.split_whitespace()).current_dir(dir).output().await.unwrap();
            statuses.push(String::from_utf8(output.stdout).unwrap().parse().unwrap());
        }
    };
    serve(listener, axum::Router::new().fallback(|| async {}), web, requests).await.unwrap();
    statuses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_prometheus_load_and_are_enforced() {
    let (Some(_), Some(_)) = (tool("curl"), tool("promtool")) else { return };
    let dir = tempfile::tempdir().unwrap();
    write_certificates(dir.path());
    let [ca, cert, key] = ["ca.crt", "server.crt", "server.key"]
        .map(|file| format!("{:?}", std::fs::read_to_string(dir.path().join(file)).unwrap()));
    for (keys, admitted, refused) in TLS_CASES {
        let text = format!("tls_server_config: {{cert: {cert}, key: {key}, {}}}", keys.replace("$CA", &ca));
        let expected = [vec![200; admitted.len()], vec![0; refused.len()]].concat();
        assert_eq!(statuses(dir.path(), &text, "https", &[admitted, refused].concat()).await, expected, "{keys}");
    }
    let clients = ["", "", "--request-target /-/ready"];
    for (text, expected) in [
        ("tls_server_config: {min_version: TLS12}\nhttp_server_config: {headers: ~, http2: ~}\nrate_limit:", [200; 3]),
        ("rate_limit: {interval: 1.5h, burst: 1}", [200, 429, 200]),
    ] {
        assert_eq!(statuses(dir.path(), text, "http", &clients).await, expected, "{text}");
    }
    let sender = ["", "-H X-Prometheus-Remote-Write-Version:0.1.0"];
    assert_eq!(statuses(dir.path(), "rate_limit: {interval: 1h, burst: 1}", "http", &sender).await, [200, 503]);
}
