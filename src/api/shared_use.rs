//! Gives every node the cluster's records of the use of metrics and of the daily query load, and saves them.
//!
//! *Invariants:* each node exchanges its changes with meta's leader, and all of its records with a new one. A killed
//! node loses the reads of one [`INTERVAL`]; a single node those since it last saved.
//!
//! *Not here:* the records (`query::stats::metric_use`, `query::stats::daily_load`), the leader's side (`query_lists`).

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use crate::query_lists::{Answer, LOADS_PER_PAGE, Question, USES_PER_PAGE};
use metrolith_catalog::meta::{self};
use metrolith_env::StateFile;
use metrolith_model::NodeId;
use metrolith_query::Queries;
use metrolith_query::stats::daily_load::{DailyLoad, Entry};
use metrolith_query::stats::metric_use::{Changes, MetricUse};

const INTERVAL: Duration = Duration::from_secs(10);
const ROUNDS_PER_SAVE: u64 = 6;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The versions that have been exchanged with one process of a leader.
#[derive(Default)]
struct Position {
    leader: Option<(NodeId, i64)>,
    sent: u64,
    received: u64,
    loads_sent: u64,
    loads_received: u64,
}

/// The versions of the records that are in the files.
#[derive(Default)]
struct Saved {
    uses: u64,
    loads: u64,
}

pub struct SharedUse {
    record: Arc<MetricUse>,
    loads: Arc<DailyLoad>,
    meta: meta::Client,
    file: StateFile<Changes>,
    /// The folded days are most of the load and change once a day, so they have a file of their own.
    past_loads_file: StateFile<Vec<Entry>>,
    recent_loads_file: StateFile<Vec<Entry>>,
    position: tokio::sync::Mutex<Position>,
    saved: tokio::sync::Mutex<Saved>,
}

impl SharedUse {
    #[metrolith_macros::boxed]
    pub async fn open(queries: &Queries, meta: meta::Client) -> Arc<Self> {
        let path = |name| queries.querier.config.data_dir.join(name);
        let this = Self {
            record: Arc::clone(&queries.metric_use),
            loads: Arc::clone(&queries.daily_load),
            meta,
            file: StateFile::json(path("metric-use.json")).private(),
            past_loads_file: StateFile::json(path("query-load-past.json")).private(),
            recent_loads_file: StateFile::json(path("query-load.json")).private(),
            position: tokio::sync::Mutex::default(),
            saved: tokio::sync::Mutex::default(),
        };
        read(&this.file).await.inspect(|saved| this.record.merge(saved));
        for file in [&this.past_loads_file, &this.recent_loads_file] {
            read(file).await.inspect(|saved| this.loads.merge(saved, queries.now_ms()));
        }
        Arc::new(this)
    }

    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>) {
        for round in 0..u64::MAX {
            self.exchange().await;
            if round % ROUNDS_PER_SAVE == 1 {
                self.save().await;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Writes the files whose content has changed. After a failure, the next call tries again.
    #[metrolith_macros::boxed]
    pub async fn save(&self) {
        let mut saved = self.saved.lock().await;
        let version = self.record.version();
        let record = Arc::clone(&self.record);
        if version != saved.uses && write(&self.file, move || record.changes(0, usize::MAX)).await {
            saved.uses = version;
        }
        self.loads.update(self.meta.clock.now_ms());
        let changes = self.loads.changes(saved.loads, usize::MAX);
        let content = |is_folded| {
            let loads = Arc::clone(&self.loads);
            move || loads.entries(is_folded)
        };
        // A day leaves the recent file only once the other one has it.
        let is_saved = (!changes.entries.iter().any(Entry::is_folded)
            || write(&self.past_loads_file, content(true)).await)
            && (changes.entries.is_empty() || write(&self.recent_loads_file, content(false)).await);
        if is_saved {
            saved.loads = changes.version;
        }
    }

    #[metrolith_macros::boxed]
    pub async fn exchange(&self) {
        self.loads.update(self.meta.clock.now_ms());
        if let Err(error) = tokio::time::timeout(self.meta.deadline(TIMEOUT), self.exchange_pages())
            .await
            .map_err(|e| e.to_string())
            .flatten()
        {
            tracing::debug!(error, "cannot exchange the use of metrics, the next round goes on");
        }
    }

    async fn exchange_pages(&self) -> Result<(), String> {
        let Some((_, node)) = self.meta.group.leader().filter(|_| !self.meta.group.is_leader()) else { return Ok(()) };
        let mut position = self.position.lock().await;
        loop {
            let own = self.record.changes(position.sent, USES_PER_PAGE);
            let (sent, count) = (own.version, own.records.len());
            let own_loads = self.loads.changes(position.loads_sent, LOADS_PER_PAGE);
            let loads_sent = own_loads.version;
            let has_more_loads = is_full_page(&own_loads.entries);
            let loads_after = Some(position.loads_received);
            let request = json!([null, Question::Uses { own, after: position.received, own_loads, loads_after }]);
            let request = request.to_string().into();
            let reply = self.meta.peers.ask_about_queries(node, request, TIMEOUT).await.map_err(|e| e.reason())?;
            let Answer { uses: (process, theirs), loads, .. } =
                serde_json::from_slice(&reply).map_err(|e| e.to_string())?;
            self.record.merge(&theirs);
            self.loads.merge(&loads.entries, self.meta.clock.now_ms());
            let leader = Some((node, process));
            if position.leader != leader {
                *position = Position { leader, ..Position::default() };
                continue;
            }
            *position = Position { leader, sent, received: theirs.version, loads_sent, loads_received: loads.version };
            if count.max(theirs.records.len()) < USES_PER_PAGE && !has_more_loads && !is_full_page(&loads.entries) {
                return Ok(());
            }
        }
    }
}

fn is_full_page(entries: &[Entry]) -> bool {
    entries.iter().map(|entry| entry.tenants.len()).sum::<usize>() >= LOADS_PER_PAGE
}

async fn read<T: Send + 'static>(file: &StateFile<T>) -> Option<T> {
    file.offload(StateFile::read).await.unwrap_or_else(|error| {
        tracing::warn!(file = %file.path().display(), %error, "cannot read a record of queries, starting without it");
        None
    })
}

/// Returns whether the file is written.
async fn write<T: 'static>(file: &StateFile<T>, content: impl FnOnce() -> T + Send + 'static) -> bool {
    let written = file.offload(move |file| file.write(&content())).await;
    written
        .inspect_err(|error| tracing::warn!(file = %file.path().display(), %error, "cannot save a record of queries"))
        .is_ok()
}
