//! EC2 discovery against moto, which verifies the signatures.

use serde_json::{Value, json};

use super::{TIMEOUT, await_failing_sources, await_text, await_values, job, line, run, targets};
use crate::support::node::Setup;
use crate::support::{free_port, python};

#[tokio::test]
async fn instances_are_found_with_keys_and_with_a_role() {
    let Some(python) = python::find_with("moto.server") else { return };
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let (mut moto, url) = (
        run(&python, dir.path(), &format!("-m moto.server -H 127.0.0.1 -p {port}")),
        format!("http://127.0.0.1:{port}"),
    );
    moto.ready(&format!("{url}/moto-api/"), TIMEOUT).await;
    let account = python::run(&python, "clients/ec2_account.py", &[&url], &[("NO_PROXY", "*")]);
    let source = |key: &str, value: &Value| {
        let mut source = json!({"endpoint": url, "region": "eu-west-1", "port": 9100, "refresh_interval": "5s"});
        for (key, value) in
            [("access_key", &account["access_key"]), ("secret_key", &account["secret_key"]), (key, value)]
        {
            source[key] = value.clone();
        }
        job(key, "ec2", source)
    };
    let filters = json!([{"name": "tag:Name", "values": ["web & db", "none"]}]);
    let jobs =
        [source("filters", &filters), source("role_arn", &account["role"]), source("secret_key", &json!("wrong"))];
    let file = dir.path().join("metrolith.yaml");
    std::fs::write(&file, json!({"scrape_configs": jobs}).to_string()).unwrap();
    let node =
        Setup::new(dir.path()).flag("config", file.to_str().unwrap()).env("AWS_ENDPOINT_URL_STS", &url).start().await;
    let api = &node.api;

    await_values(api, "filters", "tag_Name", &["web & db"]).await;
    let [instance, vpc, subnet] = ["instance", "vpc", "subnet"].map(|name| account[name].as_str().unwrap());
    let expected = format!(
        "__address__=127.0.1.10:9100 ami=ami-1 architecture=x86_64 availability_zone=eu-west-1b \
         availability_zone_id=euw1-az1 instance_id={instance} instance_state=running instance_type=t3.nano \
         owner_id=123456789012 primary_subnet_id={subnet} private_dns_name=ip-127-0-1-10.eu-west-1.compute.internal \
         private_ip=127.0.1.10 region=eu-west-1 subnet_id=,{subnet}, tag_Name=web & db vpc_id={vpc}"
    );
    assert_eq!(line(&targets(api, "filters").await[0]), expected);
    await_text(api, "/api/v1/targets?state=dropped&scrapePool=role_arn", "\"stopped\"").await;
    await_text(api, "/api/v1/targets", "AuthFailure").await;

    moto.kill9();
    await_failing_sources(api, "ec2", jobs.len()).await;
    await_values(api, "filters", "tag_Name", &["web & db"]).await;
}
