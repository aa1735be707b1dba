//! Look-ups in heads and blocks that need no samples: series, label names and values, metadata, exemplars.
//!
//! *Invariants:* each result is charged to the query's budget before the search continues. Lists are sorted and have no
//! duplicates. The tenant may be a union (`storage::federated`).
//!
//! *Not here:* samples (`storage::select`), removing duplicates (`lookup_results`).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;

use super::lookup_results::{LookupItem, LookupResults};
use crate::jobs::budget::{BatchedCharge, ChargeGuard, QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::servers::lookups::RemoteSearch;
use crate::storage::blocks::Files;
use crate::storage::federated::Branch;
use crate::storage::rollups::TableBlocks;
use metrolith_catalog::store::catalog::TableSnapshot;
use metrolith_model::METRIC_NAME;
use metrolith_model::cold::ColdSort;
use metrolith_model::error::Error;
use metrolith_model::hours::whole_hours;
use metrolith_model::time::DAY_MS;
use metrolith_model::{
    Exemplar, Labels, Matcher, MetadataRow, ORIGINAL_TENANT_LABEL, TENANT_LABEL, TenantId, TimeRange,
};
use metrolith_storage::block::Error::Refused;
use metrolith_storage::block::{self, OpenBlock, TextLookup};
use metrolith_storage::head::{HeadPartKind, HeadReader, Reduction};

const SERVERS_IN_FLIGHT: usize = 32;

/// The search of one branch of a look-up.
struct BranchSearch<'a, 'b, T> {
    branch: &'a Branch,
    kind: HeadPartKind<'a>,
    range: TimeRange,
    limit: usize,
    budget: &'a QueryBudget,
    found: &'a Mutex<LookupResults<'b, T>>,
    /// `None` if the results are the stored items themselves.
    present: Option<Present<T>>,
}

/// Turns what a branch has stored into a result.
type Present<T> = fn(&Branch, T) -> T;

impl<T: LookupItem> BranchSearch<'_, '_, T> {
    fn presented(&self, stored: T) -> T {
        match self.present {
            Some(present) => present(self.branch, stored),
            None => stored,
        }
    }

    fn add(&self, stored: T) -> Result<(), Error> {
        self.found.lock().extend([self.presented(stored)])
    }
}

impl BranchSearch<'_, '_, Labels> {
    /// No greater stored label set can be among the results. Added labels can change the order.
    fn last(&self) -> Option<Labels> {
        self.found.lock().last().filter(|_| self.present.is_none()).cloned()
    }
}

impl BranchSearch<'_, '_, String> {
    fn is_among(&self, found: &mut LookupResults<'_, String>, stored: &str) -> bool {
        match self.present {
            Some(present) => found.contains(&present(self.branch, stored.to_owned())),
            None => found.contains(stored),
        }
    }
}

/// An item that heads, blocks and other servers can list.
trait Listed: LookupItem + Send + Sync + 'static {
    /// The `matchers` of another node's head replace those of the branch.
    fn search_head(
        head: &mut HeadReader<'_>,
        matchers: &[Matcher],
        search: &BranchSearch<'_, '_, Self>,
    ) -> Result<(), Error>;

    fn search_block<'a>(block: OpenBlock, search: &'a BranchSearch<'_, '_, Self>) -> BoxFuture<'a, block::Result<()>>;

    /// Finds at least `limit` items on another server.
    fn ask<'a>(
        search: RemoteSearch<'a>,
        kind: HeadPartKind<'a>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<Self>, Error>>;
}

impl Listed for Labels {
    fn search_head(
        head: &mut HeadReader<'_>,
        matchers: &[Matcher],
        search: &BranchSearch<'_, '_, Self>,
    ) -> Result<(), Error> {
        head.series_up_to((matchers, search.range), &|| search.last(), &mut |labels, _| search.add(labels))
    }

    fn search_block<'a>(block: OpenBlock, search: &'a BranchSearch<'_, '_, Self>) -> BoxFuture<'a, block::Result<()>> {
        let (last, add) = (|| search.last(), |labels| search.add(labels).map_err(Refused));
        let selection = (&search.branch.matchers[..], search.range);
        async move { block.series_up_to(selection, (search.limit, &last), &add).await }.boxed()
    }

    fn ask<'a>(search: RemoteSearch<'a>, _: HeadPartKind<'a>, limit: usize) -> BoxFuture<'a, Result<Vec<Self>, Error>> {
        search.series(limit).boxed()
    }
}

impl Listed for String {
    fn search_head(
        head: &mut HeadReader<'_>,
        matchers: &[Matcher],
        search: &BranchSearch<'_, '_, Self>,
    ) -> Result<(), Error> {
        // Heads are read one by one, and most of their texts are known, so a lock for each would cost as much as the test.
        let found = RefCell::new(search.found.lock());
        let is_known = |text: &str| search.is_among(&mut found.borrow_mut(), text);
        let mut add = |text: &str, _| found.borrow_mut().extend([search.presented(text.to_owned())]);
        head.label_texts(label_of(search.kind), (matchers, search.range), &is_known, &mut add)
    }

    fn search_block<'a>(block: OpenBlock, search: &'a BranchSearch<'_, '_, Self>) -> BoxFuture<'a, block::Result<()>> {
        async move {
            let charge = Mutex::new(ChargeGuard::new(search.budget));
            let lookup = TextLookup {
                label: label_of(search.kind),
                matchers: &search.branch.matchers,
                range: search.range,
                is_known: &|text| search.is_among(&mut search.found.lock(), text),
                each: &|text| search.add(text.to_owned()).map_err(Refused),
                admit: &|bytes| charge.lock().charge(bytes as u64).map_err(Refused),
            };
            block.label_texts(lookup).await
        }
        .boxed()
    }

    fn ask<'a>(search: RemoteSearch<'a>, kind: HeadPartKind<'a>, _: usize) -> BoxFuture<'a, Result<Vec<Self>, Error>> {
        search.texts(label_of(kind)).boxed()
    }
}

/// The label whose values are wanted.
fn label_of(kind: HeadPartKind<'_>) -> Option<&str> {
    if let HeadPartKind::Values(name) = kind { Some(name) } else { None }
}

impl Querier {
    /// Label sets that match any of the selectors and have a sample in `range`. As in the other look-ups,
    /// `budget.visible` clips `range` to the tenant's `max_query_lookback`.
    pub async fn series(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<BTreeSet<Labels>, Error> {
        let Some(range) = budget.visible(range) else { return Ok(BTreeSet::new()) };
        self.series_ignoring_lookback(tenant, selectors, range, budget).await
    }

    /// Like [`Querier::series`], but also finds series that are older than `max_query_lookback`.
    #[metrolith_macros::boxed]
    pub async fn series_ignoring_lookback(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<BTreeSet<Labels>, Error> {
        Ok(self.find_series(tenant, selectors, (range, usize::MAX), budget).await?.into_iter().collect())
    }

    /// The first `limit` label sets of [`Querier::series`].
    #[metrolith_macros::boxed]
    pub async fn first_series(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        (range, limit): (TimeRange, usize),
        budget: &QueryBudget,
    ) -> Result<Vec<Labels>, Error> {
        let Some(range) = budget.visible(range) else { return Ok(Vec::new()) };
        let mut found = self.find_series(tenant, selectors, (range, limit), budget).await?;
        // As in Prometheus, secondaries take part in this look-up only.
        if tenant.members().iter().any(|member| self.config.has_secondaries(member)) {
            for branch in branches(tenant, distinct_selectors(selectors, budget), budget) {
                let secondary = self.select_secondaries(&branch.tenant, (&branch.matchers, range), budget).await?;
                found.extend(secondary.labels().map(|labels| branch.labelled(labels.clone())));
                secondary.warnings.into_iter().for_each(|text| budget.warn(text));
            }
            found.sort_unstable();
            found.dedup();
            found.truncate(limit);
        }
        Ok(found)
    }

    async fn find_series(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        (range, limit): (TimeRange, usize),
        budget: &QueryBudget,
    ) -> Result<Vec<Labels>, Error> {
        let is_relabelled = tenant.is_union() || self.config.is_remote(tenant);
        let present = is_relabelled.then_some::<Present<Labels>>(Branch::labelled);
        self.look_up(tenant, selectors, (range, HeadPartKind::Labels, limit), budget, present).await
    }

    /// Label names of the matching series, or of all series if there are no selectors.
    #[metrolith_macros::boxed]
    pub async fn label_names(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<BTreeSet<String>, Error> {
        let mut names = self.stored_names(tenant, selectors, range, budget, Branch::label_name).await?;
        if tenant.is_union() && !names.is_empty() {
            names.insert(TENANT_LABEL.to_owned());
        }
        Ok(names)
    }

    async fn stored_names(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        budget: &QueryBudget,
        present: Present<String>,
    ) -> Result<BTreeSet<String>, Error> {
        let Some(range) = budget.visible(range) else { return Ok(BTreeSet::new()) };
        let wanted = (range, HeadPartKind::Names, usize::MAX);
        self.look_up(tenant, selectors, wanted, budget, tenant.is_union().then_some(present)).await
    }

    /// Values of one label among the matching series.
    #[metrolith_macros::boxed]
    pub async fn label_values(
        &self,
        tenant: &TenantId,
        name: &str,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<BTreeSet<String>, Error> {
        if tenant.is_union() && name == TENANT_LABEL {
            // A tenant has a matching series if it has the name of any label.
            return self.stored_names(tenant, selectors, range, budget, |branch, _| branch.tenant.to_string()).await;
        }
        let mut values = self.stored_values(tenant, name, selectors, range, budget).await?;
        if tenant.is_union() && name == ORIGINAL_TENANT_LABEL {
            values.extend(self.stored_values(tenant, TENANT_LABEL, selectors, range, budget).await?);
        }
        Ok(values)
    }

    async fn stored_values(
        &self,
        tenant: &TenantId,
        name: &str,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<BTreeSet<String>, Error> {
        let Some(range) = budget.visible(range) else { return Ok(BTreeSet::new()) };
        self.look_up(tenant, selectors, (range, HeadPartKind::Values(name), usize::MAX), budget, None).await
    }

    /// Returns the first `limit` results of all selectors in heads and blocks. Without selectors, every series matches.
    async fn look_up<T: Listed, C: FromIterator<T>>(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        (range, kind, limit): (TimeRange, HeadPartKind<'_>, usize),
        budget: &QueryBudget,
        present: Option<Present<T>>,
    ) -> Result<C, Error> {
        let local = self.barrier().await;
        // Added labels can change the order.
        let reduction = (kind == HeadPartKind::Labels && present.is_none()).then_some(Reduction::First(limit));
        let found = Mutex::new(LookupResults::new(limit, budget));
        let (remote, mut stored): (Vec<_>, Vec<_>) = branches(tenant, distinct_selectors(selectors, budget), budget)
            .partition(|branch| self.config.is_remote(&branch.tenant));
        stored.extend(remote.iter().flat_map(|branch| self.stored_branches(branch, budget)));
        for some in remote.chunks(SERVERS_IN_FLIGHT) {
            let asks =
                Vec::from_iter(some.iter().map(|branch| T::ask(self.search_of(branch, range, budget), kind, limit)));
            for (branch, items) in some.iter().zip(try_join_all(asks).await?) {
                let search = BranchSearch { branch, kind, range, limit, budget, found: &found, present };
                items.into_iter().try_for_each(|item| search.add(item))?;
            }
        }
        for branch @ Branch { tenant, matchers, .. } in &stored {
            let query = HeadQuery { tenant, kind, reduction, matchers, range };
            let search = &BranchSearch { branch, kind, range, limit, budget, found: &found, present };
            let read_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| T::search_head(head, matchers, search);
            let (heads, blocks) = self.read(&local, query, budget, read_head).await?;
            heads.into_iter().try_for_each(|head| head.found)?;
            let mut blocks = self.blocks_with_series(query, blocks, budget);
            // A block that reaches beyond the range has to check the times of what the others have not found.
            blocks.cold_sort_by_key(|block| range.intersection(block.tags.range) != Some(block.tags.range));
            self.blocks.read_each(&blocks, Files::Labels, |block| T::search_block(block, search)).await?;
        }
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        Ok(found.into_inner().into_sorted().into_iter().collect())
    }

    /// The branches that read what is stored here: the branch itself, unless its tenant is remote.
    pub(crate) fn stored_branches(&self, branch: &Branch, budget: &QueryBudget) -> Vec<Branch> {
        if !self.is_stored(&branch.tenant) {
            return Vec::new();
        }
        if budget.reader.is_server || !self.config.is_remote(&branch.tenant) {
            return vec![branch.clone()];
        }
        branch.beside_servers(self.stored_labels(&branch.tenant))
    }

    pub(crate) fn search_of<'a>(
        &'a self,
        branch: &'a Branch,
        range: TimeRange,
        budget: &'a QueryBudget,
    ) -> RemoteSearch<'a> {
        RemoteSearch { querier: self, tenant: &branch.tenant, matchers: &branch.matchers, range, budget }
    }

    /// Whether only a rollup is left at time `t` of any series that matches one of the selectors.
    #[metrolith_macros::boxed]
    pub async fn has_only_rollups(
        &self,
        table: &TableSnapshot,
        selectors: &[Vec<Matcher>],
        t: i64,
    ) -> Result<bool, Error> {
        let hour = whole_hours(TimeRange::new(t, t));
        let blocks = TableBlocks::of(table, hour, true);
        for matchers in selectors {
            if blocks.expired_until(&self.blocks, matchers, hour).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Distinct metadata rows of one metric, or of all metrics.
    #[metrolith_macros::boxed]
    pub async fn metadata(
        &self,
        tenant: &TenantId,
        metric: Option<&str>,
        budget: &QueryBudget,
    ) -> Result<Vec<MetadataRow>, Error> {
        let (local, mut heads) = (self.barrier().await, Vec::new());
        let read_head = |head: &mut HeadReader<'_>, _: &[Matcher]| {
            let (mut rows, mut charges) = (Vec::new(), BatchedCharge::new(budget));
            let found = head.metadata(metric, |row| {
                // Each row may also be in the deduplication set; its strings are shared with the head.
                charges.charge(2 * size_of::<MetadataRow>() as u64)?;
                rows.push(row.clone());
                Ok(())
            });
            found.map(|()| rows)
        };
        let mut of_servers = Vec::new();
        for member in tenant.members() {
            if self.config.is_remote(&member) {
                let search =
                    RemoteSearch { querier: self, tenant: &member, matchers: &[], range: TimeRange::all(), budget };
                of_servers.append(&mut search.metadata(metric).boxed().await?);
            }
            if self.is_stored(&member) {
                let query = HeadQuery::all(&member, HeadPartKind::Metadata(metric));
                heads.extend(self.read_heads(&local, query, budget, read_head).await?);
            }
        }
        for remote_head in heads.iter().filter(|head| !local.has(head.group)) {
            // Strings from remote heads are not shared with a local head, so charge them.
            let rows = remote_head.found.iter().flatten();
            budget.charge(rows.map(|row| row.metric.len() + row.help.len() + row.unit.len()).sum::<usize>() as u64)?;
        }
        // During a reshard, the heads of two epochs hold rows of one metric. The newer ones go first.
        heads.sort_by_key(|head| std::cmp::Reverse(head.group.shard().map(|(epoch, _)| epoch)));
        let rows = heads.into_iter().map(|h| h.found).collect::<Result<Vec<_>, Error>>()?;
        let mut seen = HashSet::new();
        let mut rows =
            Vec::from_iter(rows.into_iter().flatten().chain(of_servers).filter(|row| seen.insert(row.clone())));
        if budget.reader.filter.is_some() {
            // Metadata belongs to no series, so it goes with the names that the reader has lately had.
            let recent = TimeRange::new(budget.now_ms().saturating_sub(DAY_MS), i64::MAX);
            let names = Box::pin(self.label_values(tenant, METRIC_NAME, &[], recent, budget)).await?;
            rows.retain(|row| row.series_names().any(|name| names.contains(&name)));
        }
        Ok(rows)
    }

    /// Distinct exemplars in `range` of the series that match any selector, sorted by series and then time.
    #[metrolith_macros::boxed]
    pub async fn exemplars(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<Vec<(Labels, Vec<Exemplar>)>, Error> {
        let Some(range) = budget.visible(range) else { return Ok(Vec::new()) };
        let local = self.barrier().await;
        let mut all: BTreeMap<Labels, Vec<Exemplar>> = BTreeMap::new();
        let selectors: Vec<_> = selectors.iter().map(|matchers| cancellable(matchers, budget)).collect();
        let branches = Vec::from_iter(branches(tenant, selectors, budget));
        for branch in branches.iter().filter(|branch| self.config.is_remote(&branch.tenant)) {
            for (labels, exemplars) in self.search_of(branch, range, budget).exemplars().boxed().await? {
                add_exemplars(&mut all, branch.labelled(labels), exemplars, budget)?;
            }
        }
        for branch in Vec::from_iter(branches.iter().flat_map(|branch| self.stored_branches(branch, budget))) {
            budget.check()?;
            let branch @ Branch { tenant, matchers, .. } = &branch;
            let query = HeadQuery { tenant, kind: HeadPartKind::Exemplars, reduction: None, matchers, range };
            let read_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| head.exemplars(matchers, range);
            let (heads, blocks) = self.read(&local, query, budget, read_head).await?;
            for series in heads.into_iter().flat_map(|head| head.found) {
                add_exemplars(&mut all, branch.labelled(series.labels), series.exemplars, budget)?;
            }
            let all = &Mutex::new(&mut all);
            let read = |block: OpenBlock| async move {
                let charge = Mutex::new(ChargeGuard::new(budget));
                let admit = |bytes: usize| charge.lock().charge(bytes as u64).map_err(Refused);
                for (labels, exemplars) in block.exemplars(matchers, range, &admit).await? {
                    add_exemplars(&mut all.lock(), branch.labelled(labels), exemplars, budget).map_err(Refused)?;
                }
                Ok::<(), block::Error>(())
            };
            self.blocks.read_each(&blocks.raw, Files::All, read).await?;
        }
        for exemplars in all.values_mut() {
            // Duplicates arise because a head keeps flushed exemplars, and selectors may overlap.
            exemplars.sort_by(|a, b| (a.t, &a.labels).cmp(&(b.t, &b.labels)).then(a.value.total_cmp(&b.value)));
            exemplars.dedup_by(|a, b| a.t == b.t && a.value.to_bits() == b.value.to_bits() && a.labels == b.labels);
        }
        Ok(all.into_iter().collect())
    }
}

fn add_exemplars(
    all: &mut BTreeMap<Labels, Vec<Exemplar>>,
    labels: Labels,
    exemplars: Vec<Exemplar>,
    budget: &QueryBudget,
) -> Result<(), Error> {
    let exemplar_bytes: usize = exemplars.iter().map(|e| size_of::<Exemplar>() + e.labels.heap_bytes()).sum();
    budget.charge((labels.bytes() + exemplar_bytes) as u64)?;
    all.entry(labels).or_default().extend(exemplars);
    Ok(())
}

pub(crate) fn branches(
    tenant: &TenantId,
    selectors: Vec<Vec<Matcher>>,
    budget: &QueryBudget,
) -> impl Iterator<Item = Branch> + Send {
    selectors.into_iter().flat_map(move |matchers| Branch::all_of(tenant, &matchers, budget))
}

/// Deduplicates the selectors. If there are none, returns one empty selector, which matches every series.
#[allow(clippy::mutable_key_type, reason = "matchers are hashed by name, comparison and value alone")]
pub(crate) fn distinct_selectors(selectors: &[Vec<Matcher>], budget: &QueryBudget) -> Vec<Vec<Matcher>> {
    if selectors.is_empty() {
        return vec![Vec::new()];
    }
    let mut seen = HashSet::new();
    selectors.iter().filter(|m| seen.insert(*m)).map(|m| cancellable(m, budget)).collect()
}
