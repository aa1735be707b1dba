//! Keeps a copy of the objects of one kind: lists them in pages, then follows their changes.
//!
//! The watcher of `kube` does not say when it has recovered from an error, has no timeout for lists, and parses them
//! on the async workers.
//!
//! *Invariants:* only a whole list replaces the objects. A change to fields that no label uses wakes nobody.
//!
//! *Not here:* credentials and connections (`client`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube::core::Request;
use kube::core::params::{ListParams, WatchParams};
use prometheus_client::metrics::counter::Counter;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::client::{Body, Client, Failure, Server};
use super::object::Watched;
use crate::discovery::shared::Sender;
use crate::discovery::source::{MIN_INTERVAL, parse_within};
use metrolith_env::Backoff;
use metrolith_env::memory::Memory;

const PAGE_SIZE: u32 = 500;
/// The JSON of a small object.
const OBJECT_BYTES: usize = 1 << 10;
/// The server ends a request after this time, so a longer silence shows a dead connection. Load balancers often cut
/// one that is idle for a minute.
const WATCH_SECONDS: u32 = 50;
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq)]
pub(super) struct Watch {
    pub server: Server,
    pub path: String,
    /// Of labels and of fields. An empty one selects all.
    pub selectors: [String; 2],
}

pub struct Store<T> {
    pub objects: BTreeMap<Arc<str>, Arc<T>>,
    pub is_listed: bool,
    pub error: Option<String>,
    /// The error is that the server does not know the kind.
    pub is_undefined: bool,
    /// The list is from before the start of this node.
    pub is_restored: bool,
}

impl<T> Default for Store<T> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), is_listed: false, error: None, is_undefined: false, is_restored: false }
    }
}

impl<T> Clone for Store<T> {
    fn clone(&self) -> Self {
        Self { objects: self.objects.clone(), error: self.error.clone(), ..*self }
    }
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: PageMetadata,
    items: Option<Vec<T>>,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(rename = "resourceVersion")]
    version: String,
    #[serde(rename = "continue")]
    next: Option<String>,
}

#[derive(Deserialize)]
struct Event<T> {
    #[serde(rename = "type")]
    kind: String,
    object: T,
}

/// Why a watch must list again.
enum Interruption {
    /// The server no longer has the changes since our version, which is normal.
    Expired,
    Failed(Failure),
}

impl<T: Into<Failure>> From<T> for Interruption {
    fn from(failure: T) -> Self {
        Self::Failed(failure.into())
    }
}

impl Watch {
    pub(super) async fn run<T: Watched>(self, store: Sender<Store<T>>, failures: Counter, memory: Memory) {
        let mut backoff = Backoff::doubling(MIN_INTERVAL, MAX_RETRY_PAUSE);
        loop {
            let started = Instant::now();
            if let Err(Interruption::Failed(Failure { reason, status })) = self.list_and_follow(&store, &memory).await {
                failures.inc();
                set_error(&store, Some(Failure { reason: format!("watch {}: {reason}", self.path), status }));
            }
            if started.elapsed() > MAX_RETRY_PAUSE {
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn list_and_follow<T: Watched>(&self, store: &Sender<Store<T>>, memory: &Memory) -> Result<(), Interruption> {
        let client = self.server.clone().client().await?;
        let mut version = self.list(&client, store, memory).await?;
        let [label_selector, field_selector] = self.selectors();
        let params = WatchParams { label_selector, field_selector, ..WatchParams::default() }.timeout(WATCH_SECONDS);
        loop {
            let earliest_repeat = sleep(MIN_INTERVAL);
            let request = Request::new(&self.path).watch(&params, &version).map_err(|e| e.to_string())?;
            let events = client.get(request, memory).await?;
            set_error(store, None);
            follow(events, &mut version, store, memory).await?;
            earliest_repeat.await;
        }
    }

    /// Returns the version of the list.
    async fn list<T: Watched>(
        &self,
        client: &Client,
        store: &Sender<Store<T>>,
        memory: &Memory,
    ) -> Result<String, Failure> {
        let [label_selector, field_selector] = self.selectors();
        let mut params = ListParams { label_selector, field_selector, ..ListParams::default() }.limit(PAGE_SIZE);
        let mut objects = BTreeMap::new();
        loop {
            let request = Request::new(&self.path).list(&params).map_err(|e| e.to_string())?;
            let bytes = client.get(request, memory).await?.read_all(memory).await?;
            let page: Page<T> = parse_within(memory, bytes.len() * T::EXPANSION, move || {
                serde_json::from_slice(&bytes).map_err(|e| e.to_string())
            })
            .await?;
            for mut object in page.items.unwrap_or_default() {
                object.take_version();
                let key = object.metadata().key();
                let unchanged = store.borrow().objects.get(&key).filter(|known| ***known == object).cloned();
                objects.insert(key, unchanged.unwrap_or_else(|| Arc::new(object)));
            }
            let known = store.borrow().objects.len();
            if objects.len() > known {
                admit_objects::<T>(objects.len(), memory)?;
            }
            params.continue_token = page.metadata.next.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                // An error ends only with a watch, which needs a permission of its own.
                store.send_modify(|old| {
                    *old = Arc::new(Store { objects, is_listed: true, error: old.error.clone(), ..**old })
                });
                return Ok(page.metadata.version);
            }
        }
    }

    fn selectors(&self) -> [Option<String>; 2] {
        self.selectors.clone().map(|text| Some(text).filter(|text| !text.is_empty()))
    }
}

/// Applies one event per line, until the response ends.
async fn follow<T: Watched>(
    mut events: Body,
    version: &mut String,
    store: &Sender<Store<T>>,
    memory: &Memory,
) -> Result<(), Interruption> {
    let mut buffer = Vec::new();
    loop {
        let (mut start, searched) = (0, buffer.len());
        match events.read(&mut buffer).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            // No event is lost: the next request starts at `version`.
            Err(error) => {
                tracing::debug!(error, "a Kubernetes watch broke off");
                return Ok(());
            }
        }
        for end in memchr::memchr_iter(b'\n', &buffer[searched..]).map(|at| searched + at) {
            *version = apply(&buffer[start..end], store, memory)?;
            start = end + 1;
        }
        buffer.drain(..start);
    }
}

/// Returns the version after the event.
fn apply<T: Watched>(line: &[u8], store: &Sender<Store<T>>, memory: &Memory) -> Result<String, Interruption> {
    // The object of an error has another shape.
    let Event::<T> { kind, mut object } =
        serde_json::from_slice(line).map_err(|e| interruption(line, &e.to_string()))?;
    let (version, key) = (object.take_version(), object.metadata().key());
    if kind == "ADDED" {
        let count = store.borrow().objects.len();
        admit_objects::<T>(count + 1, memory)?;
    }
    match kind.as_str() {
        "BOOKMARK" => {}
        "MODIFIED" if store.borrow().objects.get(&key).is_some_and(|known| **known == object) => {}
        "ADDED" | "MODIFIED" => {
            store.send_modify(|store| _ = Arc::make_mut(store).objects.insert(key, Arc::new(object)))
        }
        "DELETED" => store.send_modify(|store| _ = Arc::make_mut(store).objects.remove(&key)),
        _ => return Err(interruption(line, &format!("unknown event {kind:?}"))),
    }
    Ok(version)
}

/// A collection grows only while there is room for what is made of it: groups, targets and the next list.
fn admit_objects<T: Watched>(count: usize, memory: &Memory) -> Result<(), String> {
    let bytes = count * OBJECT_BYTES * T::EXPANSION;
    Ok(memory.admit(bytes, memory.need_of(bytes))?)
}

fn interruption(line: &[u8], default_reason: &str) -> Interruption {
    let event: serde_json::Value = serde_json::from_slice(line).unwrap_or_default();
    match &event["object"] {
        status if status["code"] == 410 => Interruption::Expired,
        status => status["message"].as_str().unwrap_or(default_reason).to_owned().into(),
    }
}

fn set_error<T: Watched>(store: &Sender<Store<T>>, failure: Option<Failure>) {
    let is_undefined = failure.as_ref().is_some_and(|failure| failure.status == Some(hyper::StatusCode::NOT_FOUND));
    let error = failure.map(|failure| failure.reason);
    if store.borrow().error != error {
        store.send_modify(|store| {
            let store = Arc::make_mut(store);
            (store.error, store.is_undefined) = (error, is_undefined);
        });
    }
}
