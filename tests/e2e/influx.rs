//! The Python clients of InfluxDB 1 and 2 against a node.

use serde_json::json;

use crate::support::node::Setup;
use crate::support::{now_ms, python};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn influx_clients_write_and_understand_the_errors() {
    let Some(python) = python::find_with("influxdb, influxdb_client") else { return };
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path())
        .flag("write-max-body-bytes", "64KiB")
        .flag("limits-ingestion-rate", "0.01")
        .flag("limits-ingestion-burst-size", "100")
        .flag("limits-rate-limits-answer-429", "true");
    let node = setup.start().await;
    let seen = python::run(&python, "clients/influx_clients.py", &[&node.api.url], &[]);
    let partial = "partial write: unable to parse line 2: expected a space and fields after the measurement and tags, \
                   at \"bad\"; stored=1 dropped=1";
    assert_eq!(seen["ping"], json!(["1.8.0", true]));
    assert_eq!(seen["partial"], json!([[400, partial], [400, partial]]));
    let large = json!([413, "decompress body: longer than write.max_body_bytes (65536)"]);
    assert_eq!(seen["large"], json!([large, large]));
    assert_eq!(seen["limited"], json!(["server error", [429, "retry later"]]));
    for (query, value) in [
        ("one_celsius{db='home'} + one_people + one_open", "25.5"),
        ("two_celsius{db=''} + two_people + two_open", "25.5"),
        ("count({room='a b,c=é'})", "6"),
        ("count(good_f)", "2"),
    ] {
        assert_eq!(node.api.instant(query, now_ms()).await.unwrap()[0]["value"][1], value, "{query}");
    }
    node.stop().await;
}
