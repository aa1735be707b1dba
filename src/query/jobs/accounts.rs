//! What each tenant, user and job has used lately. Cores, slots and memory are shared by these figures.
//!
//! *Terms:* accounts form a tree: the node, its tenants, their users, and their jobs. The rules of a tenant count as a
//! tenant of their own. An account's *debt* is the CPU time by which it is ahead of an idle sibling.
//!
//! *Invariants:* a debt is at most [`MAX_DEBT`], and shrinks while siblings work. So a newcomer goes first for that
//! long, equal demands get equal time, and no account starves. No clock is involved.
//!
//! *Not here:* who runs next (`cores`, `slots`), who may take memory (`budget`), totals (`stats::tenant_load`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use super::origin::{Origin, UserKey};
use crate::stats::tenant_load::TenantMeter;
use metrolith_model::TenantId;

/// More than a dashboard's small queries take together, and short enough for the others to wait.
pub(super) const MAX_DEBT: Duration = Duration::from_millis(100);
/// Clients can invent users, so the accounts without a job are forgotten after this many new ones.
const MAX_IDLE_USERS: usize = 4096;

tokio::task_local! {
    static RUNNING: Option<Arc<JobAccount>>;
}

/// Its figures are atomic so that they can be read without a lock. `cores` changes the debts under its own.
#[derive(Debug, Default)]
pub(super) struct Account {
    /// Unique among tenants and users.
    pub id: u64,
    /// The debt is the amount by which this exceeds the parent's `forgiven_ns`.
    charged_ns: AtomicU64,
    /// What has been taken off the debt of every member.
    forgiven_ns: AtomicU64,
    /// The memory that the account's jobs hold.
    pub bytes: AtomicU64,
}

impl Account {
    fn debt_of(&self, member: &Self) -> u64 {
        member.charged_ns.load(Relaxed).saturating_sub(self.forgiven_ns.load(Relaxed))
    }

    fn charge(&self, member: &Self, cpu_ns: u64, threads: usize) {
        let forgiven = self.forgiven_ns.load(Relaxed);
        let charged = forgiven + self.debt_of(member) + cpu_ns;
        member.charged_ns.store(charged, Relaxed);
        // Without this part, an endless stream of short jobs would keep a long one from running.
        let aged = forgiven + cpu_ns / (threads as u64 + 1);
        // The excess is taken off all debts, which keeps their differences.
        self.forgiven_ns.store(aged.max(charged.saturating_sub(MAX_DEBT.as_nanos() as u64)), Relaxed);
    }
}

/// A job's account, with those above it. The default belongs to no tenant of any node.
#[derive(Debug, Default)]
pub struct JobAccount {
    node: Arc<Account>,
    pub(super) tenant: Arc<Account>,
    pub(super) user: Arc<Account>,
    own: Account,
    pub(super) is_rule: bool,
    pub origin: Arc<Origin>,
    pub(crate) meter: Arc<TenantMeter>,
    cpu_ns: AtomicU64,
    wait_ns: AtomicU64,
}

impl JobAccount {
    /// The job for which this task reads.
    pub(crate) fn running() -> Option<Arc<Self>> {
        RUNNING.try_with(Clone::clone).ok().flatten()
    }

    /// The debts of the tenant, the user and the job. The lower goes first.
    pub(super) fn debts(&self) -> [u64; 3] {
        self.levels().map(|(parent, member)| parent.debt_of(member))
    }

    /// Charges CPU time that the job has got while `threads` wanted a core.
    pub(super) fn charge(&self, cpu: Duration, threads: usize) {
        let cpu_ns = cpu.as_nanos() as u64;
        for (parent, member) in self.levels() {
            parent.charge(member, cpu_ns, threads);
        }
        self.cpu_ns.fetch_add(cpu_ns, Relaxed);
        self.meter.add_cpu(cpu);
    }

    /// Records a wait for a slot or a core.
    pub(crate) fn add_wait(&self, wait: Duration) {
        self.wait_ns.fetch_add(wait.as_nanos() as u64, Relaxed);
        self.meter.add_wait(wait);
    }

    /// The CPU time of all the job's threads on this node.
    pub fn cpu(&self) -> Duration {
        Duration::from_nanos(self.cpu_ns.load(Relaxed))
    }

    /// How long the job has waited for its slot and for cores.
    pub fn wait(&self) -> Duration {
        Duration::from_nanos(self.wait_ns.load(Relaxed))
    }

    fn levels(&self) -> [(&Account, &Account); 3] {
        [(&self.node, &self.tenant), (&self.tenant, &self.user), (&self.user, &self.own)]
    }
}

/// Runs `future`, whose reads belong to `job`.
pub(crate) fn with_account<F: Future>(job: Option<Arc<JobAccount>>, future: F) -> impl Future<Output = F::Output> {
    RUNNING.scope(job, future)
}

/// Like [`with_account`], for a function.
pub(crate) fn call_with_account<T>(job: &Arc<JobAccount>, work: impl FnOnce() -> T) -> T {
    RUNNING.sync_scope(Some(Arc::clone(job)), work)
}

/// The accounts of a node.
#[derive(Default)]
pub(super) struct Accounts {
    node: Arc<Account>,
    known: Mutex<KnownAccounts>,
}

#[derive(Default)]
struct KnownAccounts {
    /// By the tenant, and whether they are its rules.
    tenants: HashMap<(TenantId, bool), Arc<Account>>,
    /// By the id of the tenant's account.
    users: HashMap<(u64, UserKey), Arc<Account>>,
    last_id: u64,
    /// The users that had jobs when the others were last forgotten.
    busy_users: usize,
}

impl Accounts {
    pub(super) fn open(
        &self,
        tenant: &TenantId,
        is_rule: bool,
        origin: Arc<Origin>,
        meter: Arc<TenantMeter>,
    ) -> Arc<JobAccount> {
        let mut known = self.known.lock();
        let KnownAccounts { tenants, users, last_id, busy_users } = &mut *known;
        if users.len() >= *busy_users + MAX_IDLE_USERS {
            tenants.retain(|_, account| Arc::strong_count(account) > 1);
            users.retain(|_, account| Arc::strong_count(account) > 1);
            *busy_users = users.len();
        }
        let mut new_account = || {
            *last_id += 1;
            Arc::new(Account { id: *last_id, ..Account::default() })
        };
        let tenant = Arc::clone(tenants.entry((tenant.clone(), is_rule)).or_insert_with(&mut new_account));
        let user = Arc::clone(users.entry((tenant.id, origin.user())).or_insert_with(&mut new_account));
        Arc::new(JobAccount {
            node: Arc::clone(&self.node),
            tenant,
            user,
            own: Account::default(),
            is_rule,
            origin,
            meter,
            cpu_ns: AtomicU64::new(0),
            wait_ns: AtomicU64::new(0),
        })
    }

    /// A new job of `owner`, which is `TENANT/USER`.
    #[cfg(test)]
    pub(super) fn job_of(&self, owner: &str) -> Arc<JobAccount> {
        let (tenant, user) = owner.split_once('/').unwrap();
        self.open(&TenantId::new(tenant).unwrap(), false, Origin::of_component(user), Arc::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(1);

    /// Gives one core to the job with the lowest debts, and returns the milliseconds that each has got.
    fn share(jobs: &[Arc<JobAccount>], steps: usize) -> Vec<usize> {
        let mut got = vec![0; jobs.len()];
        for _ in 0..steps {
            let next = (0..jobs.len()).min_by_key(|at| jobs[*at].debts()).unwrap();
            jobs[next].charge(STEP, jobs.len());
            got[next] += 1;
        }
        got
    }

    #[test]
    fn tenants_then_users_then_jobs_get_equal_time() {
        let accounts = Accounts::default();
        let jobs = ["a/ada", "a/ada", "a/ada", "a/bob", "b/eve"].map(|owner| accounts.job_of(owner));
        assert_eq!(share(&jobs, 12_000), [1000, 1000, 1000, 3000, 6000]);
    }

    #[test]
    fn a_newcomer_goes_first_but_not_for_long() {
        for newcomer in ["b/eve", "a/bob", "a/ada"] {
            let accounts = Accounts::default();
            let flood = accounts.job_of("a/ada");
            flood.charge(Duration::from_secs(3600), 1);
            let jobs = [flood, accounts.job_of(newcomer)];
            assert_eq!(share(&jobs, 50), [0, 50], "{newcomer}");
            assert!(share(&jobs, 200)[0] >= 75, "an hour of load is soon forgiven");
        }
    }

    #[test]
    fn a_stream_of_short_jobs_does_not_starve_a_long_one() {
        let accounts = Accounts::default();
        let long = accounts.job_of("a/ada");
        long.charge(MAX_DEBT, 1);
        let got: usize = (0..100).map(|_| share(&[Arc::clone(&long), accounts.job_of("a/ada")], 20)[0]).sum();
        assert!(got >= 2000 / 4, "{got} ms of 2000");
    }

    #[test]
    fn invented_users_are_forgotten_and_running_ones_are_not() {
        let accounts = Accounts::default();
        let running = accounts.job_of("a/ada");
        (0..3 * MAX_IDLE_USERS).for_each(|n| drop(accounts.job_of(&format!("t{n}/u{n}"))));
        assert_eq!(accounts.job_of("a/ada").user.id, running.user.id);
        let known = accounts.known.lock();
        assert!(known.users.len().max(known.tenants.len()) <= MAX_IDLE_USERS + 1);
    }
}
