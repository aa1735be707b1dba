//! Restores and undos that outlast a request. The same request again joins the run, and learns its progress.
//!
//! *Invariants:* a lease lets a table have one run at a time, and keeps its deletes from finishing meanwhile. A run is
//! forgotten when it ends: repeating it is harmless. It succeeds only once the bucket has its commits.
//!
//! *Not here:* the work (`undo`, `refill`).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::Recovery;
use crate::undo::Effect;
use metrolith_catalog::store::layout;
use metrolith_env::work::spawn;
use metrolith_ingest::compact::Compactor;
use metrolith_ingest::import::ImportedBlock;
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};

const LEASE_INTERVAL: Duration = Duration::from_millis(250);

pub enum Task {
    /// Undoes the delete with this version, or else earlier retentions.
    Undo(Option<u64>),
    /// Adds what is missing of the uploaded blocks of the import with this id.
    Refill(String, Vec<ImportedBlock>),
}

pub struct Run {
    pub(crate) compactor: Arc<Compactor>,
    pub(crate) tenant: TenantId,
    /// The share of the work that is done.
    pub(crate) progress: Arc<Mutex<f64>>,
    /// The undo of a delete wins over what was written since.
    pub overwrites: bool,
}

impl Run {
    pub fn new(compactor: Arc<Compactor>, tenant: TenantId) -> Self {
        Self { compactor, tenant, progress: Arc::default(), overwrites: false }
    }
}

type Outcome = watch::Receiver<Option<Result<Effect, Error>>>;

/// A node's runs by tenant and task.
pub(crate) type Runs = Mutex<BTreeMap<String, (Weak<Run>, Outcome)>>;

impl Recovery {
    /// Starts or joins a task. If it takes longer than `patience`, the effect has only its progress.
    pub async fn follow(self: Arc<Self>, run: Run, task: Task, patience: Duration) -> Result<Effect, Error> {
        let (run, mut outcome) = self.start_or_join(run, task);
        if tokio::time::timeout(patience, outcome.changed()).await.is_err() {
            let progress = run.upgrade().map_or(1.0, |run| *run.progress.lock());
            return Ok(Effect { progress: Some(progress), ..Effect::default() });
        }
        let outcome = outcome.borrow().clone();
        outcome.unwrap_or_else(|| Err(Error::new(Kind::Unavailable, "the restore was interrupted")))
    }

    fn start_or_join(self: &Arc<Self>, run: Run, task: Task) -> (Weak<Run>, Outcome) {
        let key = match &task {
            Task::Undo(delete) => format!("{}/undo/{delete:?}/{}", run.tenant, run.overwrites),
            Task::Refill(id, _) => format!("{}/refill/{id}", run.tenant),
        };
        let mut runs = self.runs.lock();
        runs.retain(|_, (run, _)| run.strong_count() > 0);
        let start = || {
            let (this, run, (sender, outcome)) = (Arc::clone(self), Arc::new(run), watch::channel(None));
            let entry = (Arc::downgrade(&run), outcome);
            spawn(async move {
                let result = this.run_alone(&run, &task).await;
                if let Err(error) = &result {
                    tracing::warn!(tenant = %run.tenant, %error, "a restore has failed");
                }
                drop(run);
                sender.send_replace(Some(result));
            });
            entry
        };
        runs.entry(key).or_insert_with(start).clone()
    }

    fn run_alone<'a>(&'a self, run: &'a Run, task: &'a Task) -> BoxFuture<'a, Result<Effect, Error>> {
        let work = async move {
            let lease = loop {
                match run.compactor.leases.acquire(&layout::restore_app_id(&run.tenant)).await? {
                    Some(lease) => break lease,
                    None => tokio::time::sleep(LEASE_INTERVAL).await,
                }
            };
            match task {
                Task::Undo(delete) => {
                    let effect = self.undo(run, *delete).boxed().await?;
                    drop(lease);
                    self.editor.confirm_copied(&run.tenant).await.map(|()| effect)
                }
                Task::Refill(id, blocks) => self.refill_from_import(run, id, blocks).boxed().await,
            }
        };
        work.boxed()
    }
}
