//! Tasks that publish a state, and that subscribers with equal keys share.
//!
//! *Invariants:* a task ends with its last subscription.
//!
//! *Not here:* what the tasks do.

use std::future::pending;
use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::{BoxFuture, select_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use metrolith_env::work::spawn;

pub(super) type Sender<T> = watch::Sender<Arc<T>>;

pub(super) struct SharedTasks<K, T>(Mutex<Vec<(K, Weak<Task<T>>)>>);

struct Task<T> {
    state: watch::Receiver<Arc<T>>,
    _handle: AbortOnDropHandle<()>,
}

impl<K, T> Default for SharedTasks<K, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Clone + PartialEq, T: Default> SharedTasks<K, T> {
    pub(super) fn subscribe(&self, key: &K, run: impl FnOnce(Sender<T>) -> BoxFuture<'static, ()>) -> Subscription<T> {
        let mut tasks = self.0.lock();
        tasks.retain(|(_, task)| task.strong_count() > 0);
        let running = tasks.iter().find(|(known, _)| known == key).and_then(|(_, task)| task.upgrade());
        let task = running.unwrap_or_else(|| {
            let (sender, state) = watch::channel(Arc::default());
            let task = Arc::new(Task { state, _handle: AbortOnDropHandle::new(spawn(run(sender))) });
            tasks.push((key.clone(), Arc::downgrade(&task)));
            task
        });
        Subscription { state: task.state.clone(), task: Some(task) }
    }
}

#[derive(Clone)]
pub struct Subscription<T> {
    state: watch::Receiver<Arc<T>>,
    task: Option<Arc<Task<T>>>,
}

impl<T: Send + Sync> Subscription<T> {
    pub(super) fn constant(state: T) -> Self {
        Self { state: watch::channel(Arc::new(state)).1, task: None }
    }

    pub fn state(&self) -> Arc<T> {
        Arc::clone(&self.state.borrow())
    }

    /// Waits for a change since the last call, or since the task started. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.task.is_none() || self.state.changed().await.is_err() {
            pending().await
        }
    }

    /// Waits until any of them has changed, and counts the changes of all as seen.
    pub async fn any_changed(all: &mut [Self]) {
        if all.is_empty() {
            return pending().await;
        }
        let changes: Vec<_> = all.iter_mut().map(|one| one.changed().boxed()).collect();
        select_all(changes).await;
        all.iter_mut().for_each(|one| one.state.mark_unchanged());
    }
}
