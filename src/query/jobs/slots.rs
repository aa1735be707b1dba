//! Limits the jobs that run at once, without making one user wait for the jobs of another.
//!
//! *Terms:* the slots are divided equally among the tenants that have jobs, and a tenant's among its users. That is a
//! user's *share*, and it is at least one. A *borrowed* slot is one beyond the number of slots.
//!
//! *Invariants:*
//! - Anyone may take a free slot. A user who holds less than its share borrows one.
//! - A released slot goes to the tenant, and then the user, that holds the fewest and has the lowest debt. A user's own
//!   jobs start in order.
//! - When the queue is full, the user with the most waiters, in the tenant with the most, loses its newest.
//! - A dropped waiter leaves the queue.
//!
//! *Not here:* the work done in a slot (`job`, `remote::heads_server`), sharing the cores among it (`cores`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::accounts::JobAccount;
use metrolith_model::error::{Error, Kind};

/// Each job has a thread, and clients can invent users. One tenant can borrow half of these.
const MAX_BORROWED: usize = 256;

/// Separate slots for rules and for all other jobs. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Slots {
    clients: Arc<Mutex<Pool>>,
    rules: Arc<Mutex<Pool>>,
}

/// A job's place in the queue, and then its slot. Both are released on drop.
#[derive(Debug)]
pub(crate) struct Slot {
    pool: Arc<Mutex<Pool>>,
    owner: Owner,
    number: u64,
    /// Signals that the slot is granted; closed if the waiter is evicted. `None` once it is known to be granted.
    granted: Option<oneshot::Receiver<()>>,
}

/// The ids of the accounts of a tenant and its user.
type Owner = (u64, u64);

#[derive(Debug, Default)]
struct Pool {
    size: usize,
    max_waiting: usize,
    jobs: Count,
    last_number: u64,
    /// Only tenants and users with jobs are listed.
    tenants: BTreeMap<u64, Tenant>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Count {
    held: usize,
    waiting: usize,
}

#[derive(Debug, Default)]
struct Tenant {
    jobs: Count,
    users: BTreeMap<u64, User>,
}

#[derive(Debug, Default)]
struct User {
    held: usize,
    waiters: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    number: u64,
    job: Arc<JobAccount>,
    grant: oneshot::Sender<()>,
}

impl Slots {
    /// `max_waiting` limits only the clients: the ruler limits the queries of each group itself.
    pub(crate) fn new(size: usize, max_waiting: usize) -> Self {
        let pool = |max_waiting| Arc::new(Mutex::new(Pool { size, max_waiting, ..Pool::default() }));
        Self { clients: pool(max_waiting), rules: pool(usize::MAX) }
    }

    /// The clients' jobs that run or wait.
    pub(super) fn clients(&self) -> usize {
        let Count { held, waiting } = self.clients.lock().jobs;
        held + waiting
    }

    pub(super) fn has_waiting_clients(&self) -> bool {
        self.clients.lock().jobs.waiting > 0
    }

    /// Waits for a slot, or fails if the queue is full.
    pub(crate) async fn acquire(&self, job: &Arc<JobAccount>) -> Result<Slot, Error> {
        let pool = if job.is_rule { &self.rules } else { &self.clients };
        let owner = (job.tenant.id, job.user.id);
        let (grant, granted) = oneshot::channel();
        let number = pool.lock().enqueue(owner, job, grant);
        let mut slot = Slot { pool: Arc::clone(pool), owner, number, granted: Some(granted) };
        if let Some(granted) = &mut slot.granted
            && granted.await.is_err()
        {
            let queued = pool.lock().max_waiting;
            let message = format!("{queued} queries are queued on this node (query.max_queued): try again later");
            return Err(Error::new(Kind::Unavailable, message));
        }
        slot.granted = None;
        Ok(slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut pool = self.pool.lock();
        // The slot may have been granted since the waiter was last polled.
        let is_held = self.granted.as_mut().is_none_or(|granted| granted.try_recv().is_ok());
        pool.change(self.owner, |user| match is_held {
            true => user.held -= 1,
            false => user.waiters.retain(|waiter| waiter.number != self.number),
        });
        pool.grant();
    }
}

impl Pool {
    fn enqueue(&mut self, owner: Owner, job: &Arc<JobAccount>, grant: oneshot::Sender<()>) -> u64 {
        self.last_number += 1;
        let waiter = Waiter { number: self.last_number, job: Arc::clone(job), grant };
        self.change(owner, |user| user.waiters.push_back(waiter));
        self.grant();
        if self.jobs.waiting > self.max_waiting
            && let Some(busiest) = self.busiest()
        {
            self.change(busiest, |user| drop(user.waiters.pop_back()));
        }
        self.last_number
    }

    /// Changes a user's jobs, and keeps the counts and lists above it true.
    fn change(&mut self, (tenant_id, user_id): Owner, change: impl FnOnce(&mut User)) {
        let tenant = self.tenants.entry(tenant_id).or_default();
        let user = tenant.users.entry(user_id).or_default();
        let count = |user: &User| Count { held: user.held, waiting: user.waiters.len() };
        let before = count(user);
        change(user);
        let after = count(user);
        for total in [&mut tenant.jobs, &mut self.jobs] {
            total.held = total.held + after.held - before.held;
            total.waiting = total.waiting + after.waiting - before.waiting;
        }
        if after == Count::default() {
            tenant.users.remove(&user_id);
        }
        if tenant.users.is_empty() {
            self.tenants.remove(&tenant_id);
        }
    }

    /// Starts all waiters that may start.
    fn grant(&mut self) {
        while let Some(next) = self.next() {
            self.change(next, |user| {
                // A waiter leaves the queue before its receiver is dropped.
                let is_granted = user.waiters.pop_front().is_some_and(|waiter| waiter.grant.send(()).is_ok());
                user.held += usize::from(is_granted);
            });
        }
    }

    fn next(&self) -> Option<Owner> {
        let candidates = self.waiting_users().filter(|(_, tenant, user)| self.may_start(tenant, user));
        let ranked = candidates.filter_map(|(owner, tenant, user)| {
            let first = user.waiters.front()?;
            let [tenant_debt, user_debt, _] = first.job.debts();
            Some(((tenant.jobs.held, tenant_debt, user.held, user_debt, first.number), owner))
        });
        ranked.min().map(|(_, owner)| owner)
    }

    fn may_start(&self, tenant: &Tenant, user: &User) -> bool {
        let Some(borrowed) = self.jobs.held.checked_sub(self.size) else { return true };
        let share = (self.size / self.tenants.len() / tenant.users.len()).max(1);
        user.held < share && borrowed + tenant.jobs.held.saturating_sub(self.size) < MAX_BORROWED
    }

    /// Of equally long queues, the one with the newest waiter.
    fn busiest(&self) -> Option<Owner> {
        let newest = |user: &User| user.waiters.back().map(|waiter| waiter.number);
        let users = self.waiting_users();
        let busiest = users.max_by_key(|(_, tenant, user)| (tenant.jobs.waiting, user.waiters.len(), newest(user)));
        busiest.map(|(owner, ..)| owner)
    }

    fn waiting_users(&self) -> impl Iterator<Item = (Owner, &Tenant, &User)> {
        self.tenants.iter().filter(|(_, tenant)| tenant.jobs.waiting > 0).flat_map(|(tenant_id, tenant)| {
            let users = tenant.users.iter().filter(|(_, user)| !user.waiters.is_empty());
            users.map(move |(user_id, user)| ((*tenant_id, *user_id), tenant, user))
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::{BoxFuture, MaybeDone, maybe_done};

    use super::*;
    use crate::jobs::accounts::{Accounts, MAX_DEBT};
    use metrolith_model::TenantId;

    type Request = MaybeDone<BoxFuture<'static, Result<Slot, Error>>>;

    struct Node(Slots, Accounts);

    impl Node {
        fn new(size: usize, max_waiting: usize) -> Self {
            Self(Slots::new(size, max_waiting), Accounts::default())
        }

        fn ask(&self, owner: &str, count: usize) -> Vec<Request> {
            (0..count).map(|_| self.ask_for(self.1.job_of(owner))).collect()
        }

        fn ask_for(&self, job: Arc<JobAccount>) -> Request {
            let slots = self.0.clone();
            let mut request = maybe_done(async move { slots.acquire(&job).await }.boxed());
            (&mut request).now_or_never();
            request
        }
    }

    /// One letter for each request: it runs, waits or is refused.
    fn states(requests: &mut [Request]) -> String {
        let state = |request: &mut Request| {
            (&mut *request).now_or_never();
            match request {
                MaybeDone::Done(Ok(_)) => 'r',
                MaybeDone::Done(Err(e)) if e.kind == Kind::Unavailable && e.message.contains("max_queued") => 'x',
                _ => 'w',
            }
        };
        requests.iter_mut().map(state).collect()
    }

    #[test]
    fn one_user_gets_all_slots_and_another_its_share_at_once() {
        for other in ["b/eve", "a/bob"] {
            let node = Node::new(4, 100);
            let mut flood = node.ask("a/ada", 7);
            assert_eq!(states(&mut flood), "rrrrwww");
            let mut small = node.ask(other, 3);
            assert_eq!(states(&mut small), "rrw", "{other}");
            flood.drain(..2);
            assert_eq!(states(&mut flood), "rrwww", "the borrowed slots are paid back first");
            small.clear();
            assert_eq!(states(&mut flood), "rrrrw");
            flood.clear();
            let pool = node.0.clients.lock();
            assert_eq!((pool.jobs, pool.tenants.len()), (Count::default(), 0));
        }
    }

    #[test]
    fn a_free_slot_goes_to_the_tenant_that_has_used_less() {
        let node = Node::new(3, 100);
        let mut heavy = node.ask("a/ada", 3);
        let mut light = node.ask("b/eve", 2);
        heavy.extend(node.ask("a/ada", 1));
        light.extend(node.ask("b/eve", 1));
        node.1.job_of("b/eve").charge(MAX_DEBT, 1);
        heavy.drain(..2);
        assert_eq!([states(&mut heavy), states(&mut light)], ["rr", "rww"]);
    }

    #[test]
    fn a_tenant_with_many_users_leaves_slots_to_borrow() {
        let node = Node::new(2, 1000);
        let mut crowd: Vec<_> = (0..2 * MAX_BORROWED).flat_map(|n| node.ask(&format!("a/{n}"), 1)).collect();
        assert_eq!(states(&mut crowd).matches('r').count(), 2 + MAX_BORROWED / 2);
        assert_eq!(states(&mut node.ask("b/eve", 1)), "r");
        let mut invented: Vec<_> = (0..MAX_BORROWED).flat_map(|n| node.ask(&format!("t{n}/eve"), 1)).collect();
        assert_eq!(states(&mut invented).matches('r').count(), MAX_BORROWED / 2);
    }

    #[test]
    fn a_dropped_waiter_leaves_the_queue_and_returns_its_slot() {
        let node = Node::new(1, 100);
        let mut jobs = node.ask("a/ada", 4);
        drop(jobs.remove(2));
        // The slot goes to the second job, which is never polled again.
        drop(jobs.remove(0));
        drop(jobs.remove(0));
        assert_eq!((states(&mut jobs), node.0.clients()), ("r".into(), 1));
    }

    #[test]
    fn a_full_queue_refuses_the_busiest_user() {
        for other in ["b/eve", "a/bob"] {
            let node = Node::new(1, 3);
            let mut flood = node.ask("a/ada", 5);
            assert_eq!(states(&mut flood), "rwwwx");
            let mut small = node.ask(other, 3);
            assert_eq!([states(&mut flood), states(&mut small)], ["rwwxx", "rwx"], "{other}");
        }
    }

    #[test]
    fn rules_have_slots_of_their_own() {
        let node = Node::new(1, 1);
        let _dashboards = node.ask("a/ada", 2);
        let rule = || node.1.open(&TenantId::new("a").unwrap(), true, Arc::default(), Arc::default());
        assert_eq!(states(&mut [0; 3].map(|_| node.ask_for(rule()))), "rww");
    }
}
