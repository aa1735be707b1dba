//! Memory budgets per query and per node, and the tenant limits on what a query may read.
//!
//! *Invariants:* bytes are charged when read from storage and released with their batch or when the query ends.
//! The engine charges its intermediate results (*columns*) through [`Meter`], and releases them as soon as it drops
//! them. A charge that would exceed the query's or the node's budget fails and changes nothing.
//! [`QueryBudget::charge`] also fails after a cancellation. Rules may exceed the node's budget as long as they hold
//! no more than their reserve. So may a tenant or user who holds little. Meanwhile the charges of the others fail,
//! which takes the memory back from those who hold the most.
//!
//! *Not here:* tracking columns (`promql::exec::control`).

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::accounts::JobAccount;
use crate::reader::Reader;
use crate::rule::RuleQuery;
use crate::servers::MissingServer;
use metrolith_config::Limits;
use metrolith_env::memory::{Memory, Need};
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_model::work_limit;
use metrolith_model::{CancelCheck, Matcher, TimeRange};
use metrolith_promql::exec::control::{CancelToken, Meter};

/// Rules can always hold the node's budget divided by this, whatever other queries hold.
const RULE_RESERVE_DIVISOR: u64 = 4;

/// Tenants that hold little can exceed the node's budget by the budget divided by this, and the users of a tenant
/// that holds much by half of that.
const OVERDRAFT_DIVISOR: u64 = 8;

/// Memory counts as work, because it is charged before it is filled.
const BYTES_PER_UNIT: u64 = 64;

/// Memory budget shared by all queries of the node.
#[derive(Debug)]
pub struct NodeBudget {
    held: AtomicU64,
    /// The part of `held` that rules hold.
    held_by_rules: AtomicU64,
    limit: u64,
    memory: Memory,
}

impl NodeBudget {
    /// A budget of `limit` bytes.
    pub fn new(limit: u64) -> Arc<Self> {
        Self::within(&Memory::default(), limit)
    }

    /// Like [`Self::new`], but a charge also fails if the node's other work has left no room for it.
    pub fn within(memory: &Memory, limit: u64) -> Arc<Self> {
        Arc::new(Self { held: AtomicU64::new(0), held_by_rules: AtomicU64::new(0), limit, memory: memory.clone() })
    }

    /// The bytes that a holder may take now; negative if it has taken too many.
    fn room(&self, holder: &Holder) -> i128 {
        let load = |bytes: &AtomicU64| i128::from(bytes.load(Ordering::Relaxed));
        let reserve = i128::from(self.limit / RULE_RESERVE_DIVISOR);
        let free = i128::from(self.limit) - load(&self.held);
        let in_reserve = holder.is_rule.then(|| reserve - load(&self.held_by_rules));
        let in_overdraft = holder.account.as_ref().map(|account| {
            let overdraft = i128::from(self.limit / OVERDRAFT_DIVISOR);
            let overdrawn = (-free - load(&self.held_by_rules).min(reserve)).max(0);
            // A holder leaves as much of the overdraft as it holds, so that a smaller one finds room too.
            let left = (overdraft - load(&account.tenant.bytes)).max(overdraft / 2 - load(&account.user.bytes));
            (left - overdrawn).div_euclid(2)
        });
        in_reserve.into_iter().chain(in_overdraft).fold(free, i128::max)
    }

    fn add(&self, bytes: u64, holder: &Holder) {
        for total in self.totals(holder) {
            total.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn release(&self, bytes: u64, holder: &Holder) {
        for total in self.totals(holder) {
            total.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// The sums that include the bytes of `holder`.
    fn totals<'a>(&'a self, holder: &'a Holder) -> impl Iterator<Item = &'a AtomicU64> {
        let accounts = holder.account.iter().flat_map(|account| [&account.tenant.bytes, &account.user.bytes]);
        [&self.held].into_iter().chain(holder.is_rule.then_some(&self.held_by_rules)).chain(accounts)
    }
}

/// For whom a budget holds its memory.
#[derive(Debug, Clone)]
struct Holder {
    is_rule: bool,
    /// `None` for the node's own reads.
    account: Option<Arc<JobAccount>>,
}

/// Tenant limits on the data a query may read.
#[derive(Debug, Clone, Copy)]
pub struct QueryScope {
    /// Samples before this time are hidden from the query.
    pub oldest_ms: i64,
    pub max_series: u64,
    /// The query's arrival time. Retention periods are measured back from it.
    pub now_ms: i64,
}

impl Default for QueryScope {
    fn default() -> Self {
        Self { oldest_ms: i64::MIN, max_series: u64::MAX, now_ms: i64::MIN }
    }
}

impl QueryScope {
    /// Derives the scope from `limits` at `now_ms`.
    pub fn of(limits: &Limits, now_ms: i64) -> Self {
        let lookback = limits.max_query_lookback.as_millis() as i64;
        let oldest_ms = if lookback == 0 { i64::MIN } else { now_ms.saturating_sub(lookback) };
        let max_series = Some(limits.max_fetched_series_per_query).filter(|max| *max > 0).unwrap_or(u64::MAX);
        Self { oldest_ms, max_series, now_ms }
    }
}

/// Memory budget of one query.
#[derive(Debug)]
pub struct QueryBudget {
    node_budget: Arc<NodeBudget>,
    holder: Holder,
    scope: QueryScope,
    pub reader: Reader,
    /// The part of `query.held` that was charged here.
    held: AtomicU64,
    /// The number of pieces that run side by side, and share what is available.
    pieces: u64,
    limit: u64,
    cancel: CancelToken,
    query: Arc<QueryTotals>,
}

/// What the budgets of a query and of its pieces share.
#[derive(Debug, Default)]
struct QueryTotals {
    held: AtomicU64,
    peak: AtomicU64,
    /// Those of a look-up, whose results have no place for them.
    warnings: Mutex<BTreeSet<String>>,
    missing_servers: Mutex<Vec<MissingServer>>,
}

impl QueryBudget {
    /// Creates a budget of `limit` bytes within the node's. Charges fail once `cancel` fires.
    pub fn new(node_budget: Arc<NodeBudget>, limit: u64, cancel: CancelToken) -> Self {
        Self {
            node_budget,
            holder: Holder { is_rule: RuleQuery::current().is_some(), account: None },
            scope: QueryScope::default(),
            reader: Reader::UNRESTRICTED,
            held: AtomicU64::new(0),
            pieces: 1,
            limit,
            cancel,
            query: Arc::default(),
        }
    }

    pub(crate) fn warn(&self, text: String) {
        self.query.warnings.lock().insert(text);
    }

    pub fn warnings(&self) -> BTreeSet<String> {
        self.query.warnings.lock().clone()
    }

    pub(crate) fn go_on_without(&self, server: MissingServer) {
        let mut all = self.query.missing_servers.lock();
        if all.iter().all(|known| known.url != server.url || known.tenant != server.tenant) {
            all.push(server);
        }
    }

    pub fn missing_servers(&self) -> Vec<MissingServer> {
        self.query.missing_servers.lock().clone()
    }

    pub fn unlimited() -> Self {
        Self::new(NodeBudget::new(u64::MAX), u64::MAX, CancelToken::default())
    }

    /// A separate budget within the node's, which is cancelled with this one. It has no scope.
    pub(crate) fn with_own_limit(&self, limit: u64) -> Self {
        let mut budget = Self::new(Arc::clone(&self.node_budget), limit, self.cancel.clone());
        budget.holder = self.holder.clone();
        budget.for_reader(&self.reader)
    }

    /// The budget of one of `pieces` that run side by side. Its charges count for the query until it is dropped.
    pub(crate) fn for_piece(&self, pieces: usize) -> Self {
        let mut budget = self.with_own_limit(self.limit).within(self.scope);
        (budget.query, budget.pieces) = (Arc::clone(&self.query), pieces as u64);
        budget
    }

    /// Counts the query's memory towards its tenant and user.
    pub(crate) fn held_by(mut self, account: Arc<JobAccount>) -> Self {
        self.holder.account = Some(account);
        self
    }

    /// Restricts the query to the series that `reader` may see.
    pub(crate) fn for_reader(mut self, reader: &Reader) -> Self {
        self.reader = reader.clone();
        self
    }

    /// Restricts the query to `scope`.
    pub fn within(mut self, scope: QueryScope) -> Self {
        self.scope = scope;
        self
    }

    pub fn now_ms(&self) -> i64 {
        self.scope.now_ms
    }

    /// Clips a range to the scope; `None` if all of it is hidden.
    pub fn visible(&self, range: TimeRange) -> Option<TimeRange> {
        let oldest = self.scope.oldest_ms;
        (range.end >= oldest).then(|| TimeRange { start: range.start.max(oldest), ..range })
    }

    pub fn has_series_limit(&self) -> bool {
        self.scope.max_series != u64::MAX
    }

    /// Fails if `series` exceeds the query's series limit.
    pub fn check_series(&self, series: u64) -> Result<(), Error> {
        let max = self.scope.max_series;
        if series <= max {
            return Ok(());
        }
        let message = format!("query reads more than {max} series (limits.max_fetched_series_per_query)");
        Err(Error::new(Kind::Limited, message))
    }

    /// Charges `bytes` until they are released or the query ends.
    pub fn charge(&self, bytes: u64) -> Result<(), Error> {
        self.check()?;
        self.add(bytes)
    }

    /// Fails once the query is cancelled or has timed out.
    pub fn check(&self) -> Result<(), Error> {
        self.cancel.check().map_err(|e| Error::new(e.kind(), e.to_string()))
    }

    /// Returns a cancellation check for regex matchers.
    pub fn cancel_check(&self) -> CancelCheck {
        let cancel = self.cancel.clone();
        Arc::new(move || cancel.check().is_err())
    }

    pub fn release(&self, bytes: u64) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
        self.query.held.fetch_sub(bytes, Ordering::Relaxed);
        self.node_budget.release(bytes, &self.holder);
    }

    /// Runs `work` with a callback that charges a number of bytes and returns whether they fit the budget.
    /// Releases the charges when `work` returns. Fails if any charge was rejected.
    pub fn with_temporary_charge<T>(&self, work: impl FnOnce(&dyn Fn(usize) -> bool) -> T) -> Result<T, Error> {
        let (charged_bytes, rejection) = (Cell::new(0), Cell::new(None));
        let outcome = work(&|bytes| match self.charge(bytes as u64) {
            Ok(()) => {
                charged_bytes.set(charged_bytes.get() + bytes as u64);
                true
            }
            Err(e) => {
                rejection.set(Some(e));
                false
            }
        });
        self.release(charged_bytes.get());
        rejection.into_inner().map_or(Ok(outcome), Err)
    }

    fn add(&self, bytes: u64) -> Result<(), Error> {
        work_limit::spend((bytes / BYTES_PER_UNIT) as usize);
        self.held.fetch_add(bytes, Ordering::Relaxed);
        let held = self.query.held.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.node_budget.add(bytes, &self.holder);
        let memory = &self.node_budget.memory;
        let need = if self.holder.is_rule { Need::Routine } else { memory.need_of(held as usize) };
        let message = if held > self.limit {
            let advice = "it is stopped there; aggregate earlier, select fewer series or steps, or raise the limit";
            format!("query holds {held} bytes, query.max_bytes is {}: {advice}", self.limit)
        } else if self.node_budget.room(&self.holder) < 0 {
            let node_held = self.node_budget.held.load(Ordering::Relaxed);
            let limit = self.node_budget.limit;
            format!("queries of this node hold {node_held} bytes, query.max_total_bytes is {limit}: try again later")
        } else if let Err(shortage) = memory.admit(bytes as usize, need) {
            format!("{shortage}: try again later")
        } else {
            self.query.peak.fetch_max(held, Ordering::Relaxed);
            return Ok(());
        };
        self.release(bytes);
        Err(Error::new(Kind::Limited, message))
    }

    /// Sets the charge to `bytes`, typically the size of the result once reading is over. Running pieces keep theirs.
    pub fn set_held(&self, bytes: u64) {
        let before = self.held.swap(bytes, Ordering::Relaxed);
        // Add first: the total may briefly be too high, but never wraps.
        self.node_budget.add(bytes, &self.holder);
        self.node_budget.release(before, &self.holder);
        self.query.held.fetch_add(bytes, Ordering::Relaxed);
        let held = self.query.held.fetch_sub(before, Ordering::Relaxed) - before;
        self.query.peak.fetch_max(held, Ordering::Relaxed);
    }

    /// Bytes that the query holds now, with its pieces.
    pub fn held(&self) -> u64 {
        self.query.held.load(Ordering::Relaxed)
    }

    /// Bytes remaining under the query's own limit.
    pub fn remaining(&self) -> u64 {
        self.limit.saturating_sub(self.held())
    }

    /// Bytes that can be charged now, under the limits of both query and node. A piece has only its share.
    pub(crate) fn available(&self) -> u64 {
        self.node_budget.room(&self.holder).clamp(0, self.remaining().into()) as u64 / self.pieces
    }

    /// Peak number of bytes charged.
    pub fn peak(&self) -> u64 {
        self.query.peak.load(Ordering::Relaxed)
    }
}

/// Batches many small charges to avoid updating the shared counters for each. The surplus is released on drop.
#[derive(Debug)]
pub struct BatchedCharge<'a> {
    budget: &'a QueryBudget,
    /// Bytes charged but not yet used.
    surplus: u64,
}

impl<'a> BatchedCharge<'a> {
    pub fn new(budget: &'a QueryBudget) -> Self {
        Self { budget, surplus: 0 }
    }

    /// Batched form of [`QueryBudget::charge`].
    pub fn charge(&mut self, bytes: u64) -> Result<(), Error> {
        self.budget.check()?;
        if bytes > self.surplus {
            self.surplus += self.budget.take_at_least((bytes - self.surplus) as usize)? as u64;
        }
        self.surplus -= bytes;
        Ok(())
    }
}

impl Drop for BatchedCharge<'_> {
    fn drop(&mut self) {
        self.budget.release(self.surplus);
    }
}

/// Bytes charged until this is dropped.
pub(crate) struct ChargeGuard<'b> {
    budget: &'b QueryBudget,
    bytes: u64,
}

impl<'b> ChargeGuard<'b> {
    pub(crate) fn new(budget: &'b QueryBudget) -> Self {
        Self { budget, bytes: 0 }
    }

    pub(crate) fn release(&mut self, bytes: u64) {
        self.budget.release(bytes);
        self.bytes -= bytes;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Leaves the bytes charged until the query ends.
    pub(crate) fn keep(mut self) {
        self.bytes = 0;
    }

    pub(crate) fn charge(&mut self, bytes: u64) -> Result<(), Error> {
        self.budget.charge(bytes)?;
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for ChargeGuard<'_> {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

impl Meter for QueryBudget {
    fn take(&self, bytes: usize) -> Result<(), Error> {
        self.add(bytes as u64)
    }

    fn give_back(&self, bytes: usize) {
        self.release(bytes as u64);
    }
}

impl Drop for QueryBudget {
    fn drop(&mut self) {
        self.set_held(0);
    }
}

/// Returns matchers whose regexes abort when the query is cancelled.
pub(crate) fn cancellable(matchers: &[Matcher], budget: &QueryBudget) -> Vec<Matcher> {
    let cancel_check = budget.cancel_check();
    matchers.iter().map(|m| m.until(&cancel_check)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::accounts::Accounts;
    use crate::rule::call_with_rule;
    use metrolith_promql::exec::control::{Budget, Limits};

    fn budget(node_budget: &Arc<NodeBudget>, limit: u64) -> QueryBudget {
        QueryBudget::new(Arc::clone(node_budget), limit, CancelToken::default())
    }

    #[test]
    fn pieces_share_the_limit_and_release_only_their_own_bytes() {
        let node_budget = NodeBudget::new(1000);
        let query = budget(&node_budget, 100);
        let [first, second] = [0, 1].map(|_| query.for_piece(2));
        assert_eq!((query.available(), first.available()), (100, 50));
        query.charge(10).unwrap();
        first.charge(60).unwrap();
        assert!(second.charge(31).unwrap_err().message.contains("query holds 101 bytes"));
        second.charge(20).unwrap();
        second.warn("slow".into());
        query.set_held(5);
        drop(first);
        assert_eq!((query.held(), query.peak(), query.warnings().len()), (25, 90, 1));
        drop((second, query));
        assert_eq!(node_budget.held.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_query_over_either_limit_fails_and_releases_its_bytes() {
        let node_budget = NodeBudget::new(100);
        let first_query = budget(&node_budget, 60);
        first_query.charge(60).unwrap();
        assert!(first_query.charge(1).unwrap_err().message.contains("query.max_bytes is 60"));
        let second_query = budget(&node_budget, 60);
        assert!(second_query.charge(50).unwrap_err().message.contains("query.max_total_bytes is 100"));
        drop((first_query, second_query));
        assert_eq!(node_budget.held.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn rules_have_a_reserve_and_may_use_what_is_free() {
        let node_budget = NodeBudget::new(100);
        let dashboard = budget(&node_budget, 100);
        let rule = call_with_rule(Some(RuleQuery::new(std::time::Duration::ZERO)), || budget(&node_budget, 100));
        dashboard.charge(100).unwrap();
        rule.charge(25).unwrap();
        assert!(rule.charge(1).is_err());
        drop(dashboard);
        rule.charge(75).unwrap();
        rule.set_held(5);
        drop(rule);
        assert_eq!(node_budget.held_by_rules.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_user_who_holds_all_memory_does_not_fail_the_small_queries_of_others() {
        let (node_budget, accounts) = (NodeBudget::new(8000), Accounts::default());
        let query = |owner| budget(&node_budget, 8000).held_by(accounts.job_of(owner));
        let flood = query("a/ada");
        flood.charge(8000).unwrap();
        assert!(query("a/ada").charge(1).is_err(), "one user gets the whole budget, and no more");
        let others = ["a/bob", "a/cem", "b/eve", "c/fay"].map(query);
        let taken = others.each_ref().map(|other| {
            let available = other.available();
            assert!(other.charge(available + 1).unwrap_err().message.contains("query.max_total_bytes"));
            other.charge(available).map(|()| available).unwrap()
        });
        assert_eq!(taken, [250, 125, 312, 156]);
        flood.release(500);
        assert!(flood.charge(1).is_err(), "what the flood releases goes to the others");
        drop((flood, others));
        assert_eq!(query("a/ada").available(), 8000);
    }

    #[test]
    fn set_held_releases_all_but_the_result() {
        let node_budget = NodeBudget::new(100);
        let query = budget(&node_budget, 60);
        query.charge(60).unwrap();
        query.set_held(5);
        assert_eq!((query.held(), query.peak(), node_budget.held.load(Ordering::Relaxed)), (5, 60, 5));
        budget(&node_budget, 95).charge(95).unwrap();
        drop(query);
        assert_eq!(node_budget.held.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn columns_and_fetched_data_share_one_limit() {
        let node_budget = NodeBudget::new(1 << 30);
        let query = Arc::new(budget(&node_budget, 10 << 20));
        query.charge(6 << 20).unwrap();
        let limits = Limits { max_bytes: 10 << 20, ..Limits::default() };
        let mut columns = Budget::new(limits, &CancelToken::default(), Some(query.clone()));
        columns.hold(0, 3 << 20).unwrap();
        let error = columns.hold(0, 2 << 20).unwrap_err();
        assert!(error.to_string().contains("query.max_bytes is 10485760"), "{error}");
        drop(columns);
        assert_eq!((query.held(), node_budget.held.load(Ordering::Relaxed)), (6 << 20, 6 << 20));
        assert!(query.peak() >= 9 << 20);
    }

    #[test]
    fn columns_count_against_the_node_budget() {
        let node_budget = NodeBudget::new(4 << 20);
        let [first_query, second_query] = [0; 2].map(|_| Arc::new(budget(&node_budget, 3 << 20)));
        let columns =
            |query: &Arc<QueryBudget>| Budget::new(Limits::default(), &CancelToken::default(), Some(query.clone()));
        let (mut first, mut second) = (columns(&first_query), columns(&second_query));
        first.hold(0, 3 << 20).unwrap();
        let error = second.hold(0, 2 << 20).unwrap_err();
        assert!(error.to_string().ends_with("query.max_total_bytes is 4194304: try again later"), "{error}");
        drop(first);
        second.hold(0, 0).unwrap();
    }

    #[test]
    fn batched_charges_are_exact_after_drop() {
        let node_budget = NodeBudget::new(1 << 30);
        let query = budget(&node_budget, 1 << 20);
        let mut charges = BatchedCharge::new(&query);
        (0..100).for_each(|_| charges.charge(10_000).unwrap());
        assert!(query.held() >= 1_000_000);
        assert!(charges.charge(50_000).unwrap_err().message.contains("query.max_bytes"));
        drop(charges);
        assert_eq!(query.held(), 1_000_000);
    }

    #[test]
    fn temporary_charges_are_released_and_rejections_returned() {
        let node_budget = NodeBudget::new(100);
        let query = budget(&node_budget, 60);
        let result = query.with_temporary_charge(|admit| (admit(40), query.held(), admit(20), query.held()));
        assert_eq!((result.unwrap(), query.held()), ((true, 40, true, 60), 0));
        let error = query.with_temporary_charge(|admit| assert!(admit(40) && !admit(40))).unwrap_err();
        assert!(error.message.contains("query.max_bytes is 60"), "{error}");
        assert_eq!(query.held(), 0);
    }

    #[test]
    fn a_cancelled_query_cannot_charge_more_bytes() {
        let cancel = CancelToken::default();
        let query = QueryBudget::new(NodeBudget::new(100), 100, cancel.clone());
        query.charge(1).unwrap();
        cancel.cancel();
        assert_eq!(query.charge(1).unwrap_err().kind, Kind::Cancelled);
        assert_eq!(query.held(), 1);
    }

    #[test]
    fn a_node_short_of_memory_still_runs_rules_and_small_queries() {
        let node_budget = NodeBudget::within(&metrolith_env::memory::testing::with_room(0, Need::Extra), 1 << 30);
        let query = budget(&node_budget, 1 << 30);
        query.charge(1 << 20).unwrap();
        assert!(query.charge(1 << 20).unwrap_err().message.contains("memory_limit_bytes"));
        let rule = call_with_rule(Some(RuleQuery::new(std::time::Duration::ZERO)), || budget(&node_budget, 1 << 30));
        rule.charge(9 << 20).unwrap();
        assert_eq!(node_budget.held.load(Ordering::Relaxed), 10 << 20);
    }
}
