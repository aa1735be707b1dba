//! Replays the exchanges recorded from Alertmanager (`rules/testdata/alertmanager_api.json` in the shared data).

use std::collections::BTreeMap;

use metrolith::testkit::shared;
use serde_json::{Value, json};

use super::{start, time};
use crate::{Reply, now_ms};

/// Resolves the placeholders `<idN>` and `<now+Ns>`.
struct Placeholders {
    started_ms: i64,
    /// The first value that the server gave for each.
    seen: BTreeMap<String, String>,
}

impl Placeholders {
    fn fill(&self, text: &str) -> String {
        let Some((start, end)) = text.find('<').zip(text.find('>')) else { return text.to_owned() };
        let name = &text[start..=end];
        let value = self.seen.get(name).cloned().unwrap_or_else(|| time(self.started_ms + offset_ms(name).unwrap()));
        format!("{}{value}{}", &text[..start], self.fill(&text[end + 1..]))
    }

    /// Lists may be in any order, because the recording has ties in the order of Go's maps.
    fn matches(&mut self, expected: &Value, actual: &Value) -> bool {
        match (expected, actual) {
            (Value::Object(expected), Value::Object(fields)) => {
                expected.len() == fields.len() && expected.iter().all(|(key, value)| self.matches(value, &actual[key]))
            }
            (Value::Array(expected), Value::Array(actual)) => {
                expected.len() == actual.len() && expected.iter().all(|e| actual.iter().any(|a| self.matches(e, a)))
            }
            (Value::String(name), Value::String(actual)) if name.starts_with('<') => {
                let Some(offset) = offset_ms(name) else {
                    return self.seen.entry(name.clone()).or_insert_with(|| actual.clone()) == actual;
                };
                // The start of the first silence, which its update must repeat.
                if name == "<now+2s>" {
                    self.seen.entry(name.clone()).or_insert_with(|| actual.clone());
                }
                // The recording took three seconds.
                let at = actual.parse::<jiff::Timestamp>().unwrap().as_millisecond() - offset;
                (self.started_ms - 3000..=now_ms() + 3000).contains(&at)
            }
            _ => expected == actual,
        }
    }
}

fn offset_ms(placeholder: &str) -> Option<i64> {
    Some(placeholder.strip_prefix("<now")?.strip_suffix("s>")?.parse::<i64>().unwrap() * 1000)
}

/// Changes the recorded response where Metrolith differs on purpose.
fn allow_differences(name: &str, expected: &mut Value, actual: &Value) {
    match name {
        // The reason is in the words of our JSON decoder.
        "post malformed JSON" | "post wrong type" | "post bad date" => {
            let start = |body: &Value| Some(body["message"].as_str()?.split_once("because")?.0.to_owned());
            assert_eq!(start(actual), start(expected));
            expected["message"] = actual["message"].clone();
        }
        // The recorded 0.25 does not report time intervals. 0.33 answers like this after the group's first flush.
        "get alert groups" => {
            for alert in expected[1]["alerts"].as_array_mut().unwrap() {
                alert["status"]["mutedBy"] = json!(["always"]);
                alert["status"]["state"] = json!("suppressed");
            }
        }
        // The build is ours, and the configuration lacks the defaults.
        "get status" => {
            assert!(actual["config"]["original"].as_str().unwrap().contains("mute_time_intervals"));
            expected["config"] = actual["config"].clone();
            for field in ["branch", "buildDate", "buildUser", "goVersion", "revision"] {
                expected["versionInfo"][field] = actual["versionInfo"][field].as_str().unwrap().into();
            }
        }
        _ => {}
    }
}

/// What the items of a list are sorted by.
fn order(list: &Value) -> Vec<[&Value; 3]> {
    let items = list.as_array().into_iter().flatten();
    items.map(|item| [&item["labels"], &item["receiver"], &item["status"]["state"]]).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_alertmanager() {
    let Some(shared) = shared() else { return };
    let recording = std::fs::read(shared.join("rules/testdata/alertmanager_api.json")).unwrap();
    let (recording, dir) = (serde_json::from_slice::<Value>(&recording).unwrap(), tempfile::tempdir().unwrap());
    let mut placeholders = Placeholders { started_ms: now_ms(), seen: BTreeMap::new() };
    let node = start(dir.path(), recording["config"].as_str().unwrap(), &[]).await;
    let (exchanges, mut failures) = (recording["exchanges"].as_array().unwrap(), Vec::new());
    for exchange in exchanges {
        let [name, method, path] = ["name", "method", "path"].map(|field| exchange[field].as_str().unwrap());
        let url = format!("{}/alertmanager{}", node.url, placeholders.fill(path));
        let mut request = node.client.request(method.parse().unwrap(), url);
        if let Some(body) = exchange.get("body") {
            let body = body.as_str().map_or_else(|| placeholders.fill(&body.to_string()), str::to_owned);
            let content_type = if name == "post wrong content type" { "text/plain" } else { "application/json" };
            request = request.header("Content-Type", content_type).body(body);
        }
        let reply = Reply::of(request.send().await.unwrap()).await;
        let is_json = path.starts_with("/api/") && !reply.body.is_empty();
        assert_eq!(reply.header("content-type") == "application/json", is_json, "{name}: {reply:?}");
        let actual = if is_json { reply.json() } else { reply.body.into() };
        let mut expected = exchange["response"].clone();
        allow_differences(name, &mut expected, &actual);
        let is_equal = placeholders.matches(&expected, &actual) && order(&expected) == order(&actual);
        if !is_equal || exchange["status"] != reply.status {
            failures.push(format!("{name}: {} {actual}\n  expected {} {expected}", reply.status, exchange["status"]));
        }
    }
    assert!(exchanges.len() == 56 && failures.is_empty(), "{}", failures.join("\n"));
    node.stop().await;
}
