//! A tenant that outgrows its shards while it sends deltas and an HA pair, and deletes a series. No other step knows it.

use axum::http::header::CONTENT_TYPE;
use serde_json::{Value, json};

use crate::life::Life;
use crate::machine::SECOND;
use crate::wire::{self, escaped, request};

const ROUNDS: i64 = 4;
/// More than a shard holds with `small_tenant_series: 1`.
const NEW_SERIES: i64 = 6;

pub(super) fn outgrow(life: &mut Life) -> Option<()> {
    let tenant = &format!("growing{}", life.age);
    for round in 1..=ROUNDS {
        let now = life.now();
        for (replica, value) in [("elected", 1.0), ("standby", 100.0)] {
            let labels = [("__name__", "pair"), ("__replica__", replica), ("cluster", "one")];
            let write = wire::write_series(tenant, &labels, round * NEW_SERIES, (now + value as i64, value));
            life.call_on(life.any_member(), &write);
        }
        // The second stands for a retry.
        let deltas =
            wire::with_header(request("POST /otlp/v1/metrics", tenant, delta(now)), CONTENT_TYPE, "application/json");
        for _ in 0..2 {
            life.call_on(life.any_member(), &deltas);
            life.sleep(SECOND);
        }
    }
    let delete = format!("POST /api/v1/admin/tsdb/delete_series?match[]={}", escaped("pair{i='0'}"));
    life.call_on(life.any_member(), &request(&delete, tenant, ""));
    life.calm_down();
    let samples = NEW_SERIES * ROUNDS * (ROUNDS + 1) / 2 - ROUNDS;
    for (query, expected) in
        [("sum(count_over_time(pair[1h]))", samples), ("sum(max_over_time({job='d'}[1h]))", ROUNDS)]
    {
        let answer = life.json(life.any_member(), tenant, &format!("/api/v1/query?query={}", escaped(query)));
        assert_eq!(
            answer["data"]["result"][0]["value"][1],
            Value::from(expected.to_string()),
            "{query} of a growing tenant"
        );
    }
    Some(())
}

fn delta(now_ms: i64) -> String {
    let nanos = |ms: i64| (ms * 1_000_000).to_string();
    let point = json!({"startTimeUnixNano": nanos(now_ms - SECOND), "timeUnixNano": nanos(now_ms), "asInt": "1"});
    let metric = json!({"name": "d", "sum": {"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [point]}});
    let resource = json!({"attributes": [{"key": "service.name", "value": {"stringValue": "d"}}]});
    json!({"resourceMetrics": [{"resource": resource, "scopeMetrics": [{"metrics": [metric]}]}]}).to_string()
}
