//! OpenTelemetry's SDK against a node with access control.

use std::time::Duration;

use serde_json::json;
use sha2::{Digest, Sha256};

use crate::support::node::Setup;
use crate::support::{python, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sdk_exports_cumulative_and_delta_metrics_over_http_and_grpc_with_tls() {
    let Some(python) = python::find_with("opentelemetry.exporter.otlp.proto.grpc") else { return };
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (cert, key) = (write("cert", generated.cert.pem()), write("key", generated.signing_key.serialize_pem()));
    let digest = |token: &str| Sha256::digest(token).iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let web = json!({
        "tls_server_config": {"cert_file": cert, "key_file": key},
        "bearer_tokens": {"sdk": digest("push"), "reader": digest("read")},
        "access": {"sdk": {"roles": ["push"], "tenants": ["shop"]}, "reader": {"roles": ["read"], "tenants": ["shop"]}},
    });
    let setup = Setup::new(dir.path()).flag("web-config-file", &write("web.yml", web.to_string()));
    let (_node, url) = (setup.run(), setup.api().url.replace("http:", "https:"));
    let root = reqwest::Certificate::from_pem(generated.cert.pem().as_bytes()).unwrap();
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([root]).build().unwrap();
    until("the node to be ready", Duration::from_secs(120), || async {
        client.get(format!("{url}/-/ready")).send().await.ok()?.status().is_success().then_some(())
    })
    .await;

    let reply = python::run(&python, "clients/otlp_sdk.py", &[&url, &cert], &[]);
    let from_each_sender = ["321", "300", "2", "321", "1"].map(|value| [value; 4]);
    assert_eq!(reply["values"], json!(from_each_sender));
    assert_eq!(reply["grpc"], json!([2, "UNAUTHENTICATED", "PERMISSION_DENIED", "PERMISSION_DENIED"]));
    assert_eq!(json!([reply["protobuf"], reply["json"]["rejectedDataPoints"], reply["kept"]]), json!([2, "2", ["1"]]));
    let message = reply["json"]["errorMessage"].as_str().unwrap();
    assert!(message.contains("without.temporality") && message.contains("sample_too_old"), "{message}");
    assert_eq!(json!([reply["cut"], reply["statuses"]]), json!([[400, 3], [415, 403]]));
}
