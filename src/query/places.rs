//! A semaphore that serves tenants round-robin, so that a busy tenant cannot starve the others.
//!
//! *Invariants:*
//! - The number of permits is fixed, and no request waits while one is free.
//! - Each released permit goes to the next waiting tenant; a tenant's own requests are served in order.
//! - A dropped waiter leaves the queue.
//! - When the queue is full, the tenant with the most waiters loses its newest one, or has its new request rejected.
//!
//! *Not here:* the work done under a permit (`query::job`, `query::serve`).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::{Error, Kind};
use crate::model::TenantId;

#[derive(Debug)]
pub(super) struct Places {
    /// Maximum number of waiters.
    queue: usize,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    free: usize,
    waiting: usize,
    next: u64,
    /// Tenants with waiters, next to be served first.
    turns: VecDeque<TenantId>,
    /// Each tenant's waiters, oldest first: sequence number and wake-up channel.
    queues: HashMap<TenantId, VecDeque<(u64, oneshot::Sender<()>)>>,
}

/// A permit, released on drop.
#[derive(Debug)]
pub(super) struct Place(Arc<Places>);

/// A queued request, which leaves the queue on drop.
struct Waiting<'a> {
    places: &'a Places,
    tenant: &'a TenantId,
    number: u64,
    /// Signals that the permit was granted; closed if the waiter was evicted.
    granted: oneshot::Receiver<()>,
}

impl Places {
    /// Creates a semaphore with `permits` permits and capacity for `queue` waiters.
    pub(super) fn new(places: usize, queue: usize) -> Arc<Self> {
        let state = State { free: places, waiting: 0, next: 0, turns: VecDeque::new(), queues: HashMap::new() };
        Arc::new(Self { queue, state: Mutex::new(state) })
    }

    /// Waits for a permit, or fails if the queue is full. Dropping the future leaves the queue.
    pub(super) async fn take(self: &Arc<Self>, tenant: &TenantId) -> Result<Place, Error> {
        let Some(mut waiting) = self.enter(tenant)? else { return Ok(Place(Arc::clone(self))) };
        match (&mut waiting.granted).await {
            Ok(()) => Ok(Place(Arc::clone(self))),
            Err(_) => Err(self.full()),
        }
    }

    /// Takes a free permit (`None`) or joins the queue.
    fn enter<'a>(&'a self, tenant: &'a TenantId) -> Result<Option<Waiting<'a>>, Error> {
        let mut state = self.state.lock();
        if state.free > 0 {
            state.free -= 1;
            return Ok(None);
        }
        if state.waiting >= self.queue && !state.make_room(tenant) {
            return Err(self.full());
        }
        let (grant, granted) = oneshot::channel();
        let number = state.next;
        state.next += 1;
        state.waiting += 1;
        if !state.queues.contains_key(tenant) {
            state.turns.push_back(tenant.clone());
        }
        state.queues.entry(tenant.clone()).or_default().push_back((number, grant));
        Ok(Some(Waiting { places: self, tenant, number, granted }))
    }

    fn full(&self) -> Error {
        let what = format!("{} queries are queued on this node (query.max_queued): try again later", self.queue);
        Error::new(Kind::Unavailable, what)
    }
}

impl State {
    /// Hands a released permit to the next waiter.
    fn pass_on(&mut self) {
        while let Some(tenant) = self.turns.pop_front() {
            let Some(queue) = self.queues.get_mut(&tenant) else { continue };
            let first = queue.pop_front();
            if queue.is_empty() {
                self.queues.remove(&tenant);
            } else {
                self.turns.push_back(tenant);
            }
            if let Some((_, grant)) = first {
                self.waiting -= 1;
                // Cannot fail: a waiter leaves the queue before its receiver is dropped.
                let _ = grant.send(());
                return;
            }
        }
        self.free += 1;
    }

    /// Evicts the newest waiter of the tenant with the longest queue, unless `tenant`'s queue would be as long.
    fn make_room(&mut self, tenant: &TenantId) -> bool {
        let own = self.queues.get(tenant).map_or(0, VecDeque::len);
        let longest = self.queues.iter().max_by_key(|(_, queue)| queue.len());
        let Some(longest) = longest.filter(|(_, queue)| queue.len() > own + 1).map(|(tenant, _)| tenant.clone()) else {
            return false;
        };
        let last = self.queues.get_mut(&longest).and_then(VecDeque::pop_back);
        self.waiting -= usize::from(last.is_some());
        last.is_some()
    }

    /// Removes a waiter; returns `false` if it was no longer queued.
    fn leave(&mut self, tenant: &TenantId, number: u64) -> bool {
        let Some(queue) = self.queues.get_mut(tenant) else { return false };
        let Ok(at) = queue.binary_search_by_key(&number, |(number, _)| *number) else { return false };
        queue.remove(at);
        self.waiting -= 1;
        if queue.is_empty() {
            self.queues.remove(tenant);
            self.turns.retain(|other| other != tenant);
        }
        true
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.places.state.lock();
        // The waiter may have been granted a permit since it was last polled.
        if !state.leave(self.tenant, self.number) && self.granted.try_recv().is_ok() {
            state.pass_on();
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.state.lock().pass_on();
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::Pin;

    use futures::poll;

    use super::*;

    type Taking = Pin<Box<dyn Future<Output = Result<Place, Error>>>>;

    /// Starts acquiring a permit and polls once, so that the request is queued.
    async fn stand(places: &Arc<Places>, tenant: &str) -> Taking {
        let (places, tenant) = (Arc::clone(places), TenantId::new(tenant).unwrap());
        let mut taking: Taking = Box::pin(async move { places.take(&tenant).await });
        assert!(poll!(&mut taking).is_pending());
        taking
    }

    /// Passes one permit through all waiters and returns their names in the order served.
    async fn order(mut place: Place, mut waiting: Vec<(&'static str, Taking)>) -> Vec<&'static str> {
        let mut order = Vec::new();
        while !waiting.is_empty() {
            drop(place);
            let mut next = None;
            for (at, (_, taking)) in waiting.iter_mut().enumerate() {
                if let std::task::Poll::Ready(taken) = poll!(taking) {
                    assert!(next.replace((at, taken.unwrap())).is_none(), "permit granted twice");
                }
            }
            let (at, taken) = next.expect("a released permit goes to a waiter");
            (place, _) = (taken, order.push(waiting.remove(at).0));
        }
        assert_eq!(place.0.state.lock().free, 0);
        order
    }

    async fn one_taken(queue: usize) -> (Arc<Places>, Place) {
        let places = Places::new(1, queue);
        let place = places.take(&TenantId::anonymous()).await.unwrap();
        (places, place)
    }

    async fn line(places: &Arc<Places>, names: &[&'static str]) -> Vec<(&'static str, Taking)> {
        let mut waiting = Vec::new();
        for name in names {
            waiting.push((*name, stand(places, &name[..1]).await));
        }
        waiting
    }

    #[tokio::test]
    async fn tenants_take_turns_and_each_ones_first_comes_first() {
        let (places, place) = one_taken(100).await;
        let waiting = line(&places, &["a1", "a2", "a3", "a4", "b1", "b2", "c1"]).await;
        assert_eq!(order(place, waiting).await, ["a1", "b1", "c1", "a2", "b2", "a3", "a4"]);
        let (places, place) = one_taken(100).await;
        let waiting = line(&places, &["a1", "a2", "a3"]).await;
        assert_eq!(order(place, waiting).await, ["a1", "a2", "a3"], "one tenant alone");
    }

    #[tokio::test]
    async fn who_stops_waiting_leaves_the_queue_and_a_place_it_had_just_got() {
        let (places, place) = one_taken(100).await;
        let mut waiting = line(&places, &["a1", "a2", "b1", "b2"]).await;
        drop(waiting.remove(2));
        assert_eq!(places.state.lock().waiting, 3);
        // The permit goes to a1, which is never polled again.
        drop(place);
        drop(waiting.remove(0));
        let (name, mut taking) = waiting.remove(1);
        let std::task::Poll::Ready(Ok(place)) = poll!(&mut taking) else { panic!("{name} is next") };
        assert_eq!(order(place, waiting).await, ["a2"]);
        let state = places.state.lock();
        assert_eq!((state.free, state.waiting, state.turns.len(), state.queues.len()), (1, 0, 0, 0));
    }

    #[tokio::test]
    async fn a_full_queue_takes_from_whom_has_most_in_it() {
        let (places, place) = one_taken(3).await;
        let mut waiting = line(&places, &["a1", "a2", "a3"]).await;
        let refused = places.take(&TenantId::new("a").unwrap()).await.unwrap_err();
        assert_eq!(refused.kind, Kind::Unavailable);
        assert!(refused.message.contains("query.max_queued"), "{refused}");
        waiting.push(("b1", stand(&places, "b").await));
        let (_, mut last) = waiting.remove(2);
        assert!(matches!(poll!(&mut last), std::task::Poll::Ready(Err(_))));
        drop(last);
        assert!(places.take(&TenantId::new("b").unwrap()).await.is_err(), "two and one is as even as it gets");
        assert_eq!(order(place, waiting).await, ["a1", "b1", "a2"]);
    }
}
