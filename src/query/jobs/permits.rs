//! A semaphore that serves tenants round-robin, so that a busy tenant cannot starve the others.
//!
//! *Invariants:*
//! - The number of permits is fixed, and no request waits while one is free that it may take.
//! - *Reserved* permits go only to tenants that hold none, so that slow jobs of one tenant cannot occupy all.
//! - Each released permit goes to the next waiting tenant; a tenant's own requests are served in order.
//! - A dropped waiter leaves the queue.
//! - When the queue is full, the tenant with the most waiters loses its newest one, or has its new request rejected.
//!
//! *Not here:* the work done under a permit (`query::jobs::job`, `query::remote::heads_server`).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::rule::RuleQuery;
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};

/// Separate permits for rules and for all other queries. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Permits {
    clients: Arc<FairSemaphore>,
    rules: Arc<FairSemaphore>,
}

impl Permits {
    /// `queue` limits only the waiting clients: the ruler limits the queries of each group itself.
    pub(crate) fn new(concurrency: usize, queue: usize) -> Self {
        let rules = FairSemaphore::with_reserve(concurrency, concurrency.div_ceil(2), usize::MAX);
        Self { clients: FairSemaphore::new(concurrency, queue), rules }
    }

    pub(super) fn clients(&self) -> usize {
        let state = self.clients.state.lock();
        state.waiting + state.held.values().sum::<usize>()
    }

    pub(super) fn has_waiting_clients(&self) -> bool {
        self.clients.state.lock().waiting > 0
    }

    /// Waits for a permit for the running query.
    pub(crate) async fn acquire(&self, tenant: &TenantId) -> Result<FairPermit, Error> {
        let semaphore = if RuleQuery::current().is_some() { &self.rules } else { &self.clients };
        semaphore.acquire(tenant).await
    }
}

#[derive(Debug)]
struct FairSemaphore {
    /// Maximum number of waiters.
    queue: usize,
    state: Mutex<SemaphoreState>,
}

#[derive(Debug)]
struct SemaphoreState {
    free: usize,
    reserved: usize,
    /// The number of permits of each tenant that holds any.
    held: HashMap<TenantId, usize>,
    waiting: usize,
    /// Sequence number of the next waiter.
    next: u64,
    /// Tenants with waiters, in the order in which they will be served.
    tenant_order: VecDeque<TenantId>,
    /// Each tenant's waiters, oldest first: sequence number and wake-up channel.
    queues: HashMap<TenantId, VecDeque<(u64, oneshot::Sender<()>)>>,
}

/// A permit, released on drop.
#[derive(Debug)]
pub(crate) struct FairPermit(Arc<FairSemaphore>, TenantId);

/// A queued request, which leaves the queue on drop.
struct PermitWaiter<'a> {
    permits: &'a FairSemaphore,
    tenant: &'a TenantId,
    number: u64,
    /// Signals that the permit was granted; closed if the waiter was evicted.
    granted: oneshot::Receiver<()>,
}

impl FairSemaphore {
    /// Creates a semaphore with `permits` permits and capacity for `queue` waiters.
    fn new(permits: usize, queue: usize) -> Arc<Self> {
        Self::with_reserve(permits, 0, queue)
    }

    /// Like [`Self::new`], with `reserved` further permits.
    fn with_reserve(permits: usize, reserved: usize, queue: usize) -> Arc<Self> {
        let state = SemaphoreState {
            free: permits + reserved,
            reserved,
            held: HashMap::new(),
            waiting: 0,
            next: 0,
            tenant_order: VecDeque::new(),
            queues: HashMap::new(),
        };
        Arc::new(Self { queue, state: Mutex::new(state) })
    }

    /// Waits for a permit, or fails if the queue is full. Dropping the future removes the request from the queue.
    async fn acquire(self: &Arc<Self>, tenant: &TenantId) -> Result<FairPermit, Error> {
        if let Some(mut waiter) = self.acquire_or_enqueue(tenant)? {
            (&mut waiter.granted).await.map_err(|_| self.queue_full_error())?;
        }
        Ok(FairPermit(Arc::clone(self), tenant.clone()))
    }

    /// Takes a free permit (`None`) or joins the queue.
    fn acquire_or_enqueue<'a>(&'a self, tenant: &'a TenantId) -> Result<Option<PermitWaiter<'a>>, Error> {
        let mut state = self.state.lock();
        if state.may_take(tenant) {
            state.take(tenant);
            return Ok(None);
        }
        if state.waiting >= self.queue && !state.evict_waiter(tenant) {
            return Err(self.queue_full_error());
        }
        let (grant, granted) = oneshot::channel();
        let number = state.next;
        state.next += 1;
        state.waiting += 1;
        if !state.queues.contains_key(tenant) {
            state.tenant_order.push_back(tenant.clone());
        }
        state.queues.entry(tenant.clone()).or_default().push_back((number, grant));
        Ok(Some(PermitWaiter { permits: self, tenant, number, granted }))
    }

    fn queue_full_error(&self) -> Error {
        let message = format!("{} queries are queued on this node (query.max_queued): try again later", self.queue);
        Error::new(Kind::Unavailable, message)
    }
}

impl SemaphoreState {
    fn may_take(&self, tenant: &TenantId) -> bool {
        self.free > self.reserved || (self.free > 0 && !self.held.contains_key(tenant))
    }

    fn take(&mut self, tenant: &TenantId) {
        self.free -= 1;
        *self.held.entry(tenant.clone()).or_default() += 1;
    }

    /// Hands a permit of `holder` to the next waiter that may take it.
    fn release(&mut self, holder: &TenantId) {
        self.free += 1;
        if let Some((holder, count @ 2..)) = self.held.remove_entry(holder) {
            self.held.insert(holder, count - 1);
        }
        while self.free > 0 {
            let next = self.tenant_order.iter().position(|tenant| self.may_take(tenant));
            let Some(tenant) = next.and_then(|at| self.tenant_order.remove(at)) else { return };
            let Some(queue) = self.queues.get_mut(&tenant) else { continue };
            let first = queue.pop_front();
            if queue.is_empty() {
                self.queues.remove(&tenant);
            } else {
                self.tenant_order.push_back(tenant.clone());
            }
            if let Some((_, grant)) = first {
                self.waiting -= 1;
                // Cannot fail: a waiter leaves the queue before its receiver is dropped.
                let _ = grant.send(());
                self.take(&tenant);
            }
        }
    }

    /// Makes room for a waiter of `tenant` by evicting the newest waiter of the longest queue, if that queue has at
    /// least two more waiters than `tenant`'s. Returns whether a waiter was evicted.
    fn evict_waiter(&mut self, tenant: &TenantId) -> bool {
        let own_len = self.queues.get(tenant).map_or(0, VecDeque::len);
        let longest = self.queues.iter().max_by_key(|(_, queue)| queue.len());
        let Some(longest) = longest.filter(|(_, queue)| queue.len() > own_len + 1).map(|(tenant, _)| tenant.clone())
        else {
            return false;
        };
        let last = self.queues.get_mut(&longest).and_then(VecDeque::pop_back);
        self.waiting -= usize::from(last.is_some());
        last.is_some()
    }

    /// Removes a waiter; returns `false` if it was no longer queued.
    fn remove_waiter(&mut self, tenant: &TenantId, number: u64) -> bool {
        let Some(queue) = self.queues.get_mut(tenant) else { return false };
        let Ok(at) = queue.binary_search_by_key(&number, |(number, _)| *number) else { return false };
        queue.remove(at);
        self.waiting -= 1;
        if queue.is_empty() {
            self.queues.remove(tenant);
            self.tenant_order.retain(|other| other != tenant);
        }
        true
    }
}

impl Drop for PermitWaiter<'_> {
    fn drop(&mut self) {
        let mut state = self.permits.state.lock();
        // The waiter may have been granted a permit since it was last polled.
        if !state.remove_waiter(self.tenant, self.number) && self.granted.try_recv().is_ok() {
            state.release(self.tenant);
        }
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        self.0.state.lock().release(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::Pin;

    use futures::poll;

    use super::*;

    type AcquireFuture = Pin<Box<dyn Future<Output = Result<FairPermit, Error>>>>;

    /// Starts acquiring a permit and polls once, so that the request is queued.
    async fn enqueue(permits: &Arc<FairSemaphore>, tenant: &str) -> AcquireFuture {
        let (permits, tenant) = (Arc::clone(permits), TenantId::new(tenant).unwrap());
        let mut future: AcquireFuture = Box::pin(async move { permits.acquire(&tenant).await });
        assert!(poll!(&mut future).is_pending());
        future
    }

    /// Passes one permit through all waiters and returns their names in the order served.
    async fn service_order(
        mut permit: FairPermit,
        mut waiting: Vec<(&'static str, AcquireFuture)>,
    ) -> Vec<&'static str> {
        let mut service_order = Vec::new();
        while !waiting.is_empty() {
            drop(permit);
            let mut next = None;
            for (at, (_, future)) in waiting.iter_mut().enumerate() {
                if let std::task::Poll::Ready(result) = poll!(future) {
                    assert!(next.replace((at, result.unwrap())).is_none(), "permit granted twice");
                }
            }
            let (at, result) = next.expect("a released permit goes to a waiter");
            (permit, _) = (result, service_order.push(waiting.remove(at).0));
        }
        assert_eq!(permit.0.state.lock().free, 0);
        service_order
    }

    async fn exhausted_semaphore(queue: usize) -> (Arc<FairSemaphore>, FairPermit) {
        let permits = FairSemaphore::new(1, queue);
        let permit = permits.acquire(&TenantId::anonymous()).await.unwrap();
        (permits, permit)
    }

    async fn enqueue_all(permits: &Arc<FairSemaphore>, names: &[&'static str]) -> Vec<(&'static str, AcquireFuture)> {
        let mut waiting = Vec::new();
        for name in names {
            waiting.push((*name, enqueue(permits, &name[..1]).await));
        }
        waiting
    }

    #[tokio::test]
    async fn tenants_are_served_round_robin_and_in_order() {
        let (permits, permit) = exhausted_semaphore(100).await;
        let waiting = enqueue_all(&permits, &["a1", "a2", "a3", "a4", "b1", "b2", "c1"]).await;
        assert_eq!(service_order(permit, waiting).await, ["a1", "b1", "c1", "a2", "b2", "a3", "a4"]);
        let (permits, permit) = exhausted_semaphore(100).await;
        let waiting = enqueue_all(&permits, &["a1", "a2", "a3"]).await;
        assert_eq!(service_order(permit, waiting).await, ["a1", "a2", "a3"], "a single tenant is served in order");
    }

    #[tokio::test]
    async fn a_dropped_waiter_leaves_the_queue_and_returns_its_permit() {
        let (permits, permit) = exhausted_semaphore(100).await;
        let mut waiting = enqueue_all(&permits, &["a1", "a2", "b1", "b2"]).await;
        drop(waiting.remove(2));
        assert_eq!(permits.state.lock().waiting, 3);
        // The permit goes to a1, which is never polled again.
        drop(permit);
        drop(waiting.remove(0));
        let (name, mut future) = waiting.remove(1);
        let std::task::Poll::Ready(Ok(permit)) = poll!(&mut future) else { panic!("{name} is next") };
        assert_eq!(service_order(permit, waiting).await, ["a2"]);
        let state = permits.state.lock();
        assert_eq!((state.free, state.waiting, state.tenant_order.len(), state.queues.len()), (1, 0, 0, 0));
    }

    #[tokio::test]
    async fn reserved_permits_go_to_tenants_that_hold_none() {
        let permits = FairSemaphore::with_reserve(1, 1, 100);
        let slow = permits.acquire(&TenantId::new("a").unwrap()).await.unwrap();
        let mut second_of_a = enqueue(&permits, "a").await;
        let reserved = permits.acquire(&TenantId::new("b").unwrap()).await.unwrap();
        let first_of_c = enqueue(&permits, "c").await;
        drop(reserved);
        drop(first_of_c.await.unwrap());
        assert!(poll!(&mut second_of_a).is_pending());
        drop(slow);
        drop(second_of_a.await.unwrap());
        let state = permits.state.lock();
        assert_eq!((state.free, state.held.len()), (2, 0));
    }

    #[tokio::test]
    async fn a_full_queue_evicts_from_the_busiest_tenant() {
        let (permits, permit) = exhausted_semaphore(3).await;
        let mut waiting = enqueue_all(&permits, &["a1", "a2", "a3"]).await;
        let error = permits.acquire(&TenantId::new("a").unwrap()).await.unwrap_err();
        assert_eq!(error.kind, Kind::Unavailable);
        assert!(error.message.contains("query.max_queued"), "{error}");
        waiting.push(("b1", enqueue(&permits, "b").await));
        let (_, mut last) = waiting.remove(2);
        assert!(matches!(poll!(&mut last), std::task::Poll::Ready(Err(_))));
        drop(last);
        assert!(
            permits.acquire(&TenantId::new("b").unwrap()).await.is_err(),
            "an eviction would not make the queues more even"
        );
        assert_eq!(service_order(permit, waiting).await, ["a1", "b1", "a2"]);
    }
}
