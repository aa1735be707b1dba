//! Random streams of alerts and silences cause the same notifications in Metrolith as in a real Alertmanager.
//!
//! `METROLITH_STREAMS` streams run side by side, with seeds from `METROLITH_FIRST_SEED` on, for `METROLITH_STREAM_STEPS`
//! steps. Each step waits for its notifications, so a slow machine changes nothing.

mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Json, Router};
use metrolith::env::{Clock, SystemClock};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};

use self::stream::{Action, Step, Stream};
use crate::support::node::Setup;
use crate::support::program::Program;
use crate::support::{alertmanager_tool, free_port, until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The payloads that each stream's webhooks have received.
type Inbox = Arc<Mutex<BTreeMap<String, Vec<Value>>>>;

/// Starts the webhooks, and writes a configuration that names them.
async fn configure(file: &std::path::Path, streams: &[Stream]) -> Inbox {
    let (inbox, listener) = (Inbox::default(), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (address, mut receivers) = (listener.local_addr().unwrap(), vec![json!({"name": "nobody"})]);
    let router = Router::new().route("/{stream}/{resolved}", axum::routing::post(receive)).with_state(inbox.clone());
    tokio::spawn(async move { axum::serve(listener, router).await });
    for stream in streams {
        let hook = |all| json!({"url": format!("http://{address}/{}/{all}", stream.name), "send_resolved": all});
        let receiver = |name| json!({"name": name, "webhook_configs": [hook(true), hook(false)]});
        receivers.extend(stream.receivers.iter().map(receiver));
    }
    let routes: Vec<_> = streams.iter().map(|stream| &stream.route).collect();
    let inhibit_rules: Vec<_> = streams.iter().flat_map(|stream| &stream.inhibit_rules).collect();
    let route = json!({"receiver": "nobody", "group_wait": "0s", "group_interval": "300ms", "routes": routes});
    let config = json!({"route": route, "receivers": receivers, "inhibit_rules": inhibit_rules});
    std::fs::write(file, config.to_string()).unwrap();
    inbox
}

async fn receive(
    State(inbox): State<Inbox>,
    Path((stream, all)): Path<(String, bool)>,
    Json(mut payload): Json<Value>,
) {
    (payload["send_resolved"], payload["externalURL"]) = (json!(all), Value::Null);
    inbox.lock().entry(stream).or_default().push(payload);
}

/// Sends one stream to one Alertmanager.
struct Player<'a> {
    client: &'a reqwest::Client,
    url: &'a str,
    inbox: &'a Inbox,
    stream: &'a str,
    silences: VecDeque<String>,
    /// The number of notifications of earlier steps.
    taken: usize,
}

impl Player<'_> {
    async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Value {
        let request = self.client.request(method, format!("{}/api/v2/{path}", self.url));
        let request = request.header("Content-Type", "application/json");
        let response = request.body(body.map(Value::to_string).unwrap_or_default()).send().await.unwrap();
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert_eq!(status, 200, "{}: {path}: {text}", self.url);
        if text.is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap() }
    }

    async fn muted(&self) -> BTreeMap<usize, bool> {
        let alerts = self.call(Method::GET, &format!("alerts?filter=stream%3D{}", self.stream), None).await;
        let number = |alert: &Value| alert["labels"]["number"].as_str().unwrap().parse().unwrap();
        alerts
            .as_array()
            .unwrap()
            .iter()
            .map(|alert| (number(alert), alert["status"]["state"] == "suppressed"))
            .collect()
    }

    /// Returns the step's notifications, or what was seen instead.
    async fn play(&mut self, step: &Step) -> Result<Vec<Value>, String> {
        match &step.action {
            Action::Post(alerts) => drop(self.call(Method::POST, "alerts", Some(alerts)).await),
            Action::Silence(silence) => {
                let answer = self.call(Method::POST, "silences", Some(silence)).await;
                self.silences.push_back(answer["silenceID"].as_str().unwrap().to_owned());
            }
            Action::Expire => {
                let path = format!("silence/{}", self.silences.pop_front().unwrap());
                self.call(Method::DELETE, &path, None).await;
            }
        }
        let received = || self.inbox.lock().get(self.stream).map_or(Vec::new(), |all| all[self.taken..].to_vec());
        let (due, clock) = (step.notifications - self.taken, SystemClock::new());
        while received().len() < due || self.muted().await != step.muted {
            if clock.monotonic() > TIMEOUT {
                let (url, muted, sent) = (self.url, self.muted().await, json!(received()));
                return Err(format!("{url} should mute {:?} and send {due}, not {muted:?} and {sent}", step.muted));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let mut payloads = received();
        if payloads.len() > due {
            return Err(format!("{} should send {due}, not {}", self.url, json!(payloads)));
        }
        self.taken = step.notifications;
        payloads.sort_by_cached_key(|one| ["receiver", "groupKey", "send_resolved"].map(|key| one[key].to_string()));
        Ok(payloads)
    }
}

async fn compare(stream: &Stream, [mut upstream, mut own]: [Player<'_>; 2]) -> Result<(), String> {
    for (number, step) in stream.steps.iter().enumerate() {
        let place = |problem: String| format!("{}, step {number}, {:?}: {problem}", stream.name, step.action);
        let (expected, found) = tokio::try_join!(upstream.play(step), own.play(step)).map_err(place)?;
        for (expected, found) in expected.iter().zip(&found) {
            // Older releases of upstream have fewer fields.
            if let Some((key, _)) = expected.as_object().unwrap().iter().find(|(key, value)| found[*key] != **value) {
                return Err(place(format!("{key} differs\nupstream:  {expected}\nMetrolith: {found}")));
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn random_streams_cause_the_same_notifications_as_upstream() {
    let Some(alertmanager) = alertmanager_tool("prometheus-alertmanager") else { return };
    let setting = |name, default: usize| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let seeds = (setting("METROLITH_FIRST_SEED", 1) as u64..).take(setting("METROLITH_STREAMS", 6));
    let streams: Vec<_> = seeds.map(|seed| stream::generate(seed, setting("METROLITH_STREAM_STEPS", 25))).collect();
    let (dir, address) = (tempfile::tempdir().unwrap(), format!("127.0.0.1:{}", free_port()));
    let files = ["upstream.yml", "own.yml"].map(|name| dir.path().join(name));
    let inboxes = [configure(&files[0], &streams).await, configure(&files[1], &streams).await];

    let mut command = Command::new(alertmanager);
    command.args(["--cluster.listen-address=", "--config.file=upstream.yml", "--storage.path=upstream"]);
    command.arg(format!("--web.get-concurrency={}", 2 * streams.len()));
    // With one thread, its inhibitor cannot stall while its dispatcher goes on.
    command.arg(format!("--web.listen-address={address}")).env("GOMAXPROCS", "1").current_dir(dir.path());
    let mut upstream = Program::start("alertmanager", dir.path(), command);
    let setup = Setup::new(dir.path()).flag("shards", "1").flag("alertmanager-config-file", files[1].to_str().unwrap());
    let node = setup.start().await;
    let is_loaded = async || node.api.get("/alertmanager/api/v2/receivers").await.ok()?.1.find("nobody");
    until("the configuration", TIMEOUT, is_loaded).await;
    upstream.ready(&format!("http://{address}/-/ready"), TIMEOUT).await;

    let urls = [format!("http://{address}"), format!("{}/alertmanager", node.api.url)];
    let client =
        &reqwest::Client::builder().timeout(TIMEOUT).no_proxy().no_gzip().no_deflate().no_zstd().build().unwrap();
    let comparisons = streams.iter().map(|stream| {
        let player = |side: usize| {
            let (url, inbox) = (&urls[side], &inboxes[side]);
            Player { client, url, inbox, stream: &stream.name, silences: VecDeque::new(), taken: 0 }
        };
        compare(stream, [0, 1].map(player))
    });
    let failures: Vec<_> = futures::future::join_all(comparisons).await.into_iter().filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{} of {} streams differ:\n{}", failures.len(), streams.len(), failures.join("\n\n"));
    let [expected, found] = inboxes.map(|inbox| inbox.lock().values().map(Vec::len).sum::<usize>());
    assert_eq!(found, expected, "notifications after the last step");
    println!("{} streams caused {found} equal notifications", streams.len());
}
