//! One page of a tenant's scrape targets, filtered and sorted, so that a browser need not fetch them all.
//!
//! *Invariants:* every node gives a target the same id, and the list the same order.
//!
//! *Not here:* Prometheus' endpoints, and the fields of a target (`targets`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::response::Response;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::targets::{TargetSource, compute, describe_active, describe_dropped, health};
use crate::http::listing::{Page, TextSearch, choices};
use crate::http::params::Params;
use crate::http::reply::{ApiError, enveloped};
use metrolith_model::cold::CollectTree;
use metrolith_model::matcher::all_match;
use metrolith_model::{Labels, Matcher};
use metrolith_scrape::{ActiveTarget, DroppedTarget, LastScrape, Targets};

const STATES: [&str; 4] = ["down", "unknown", "up", "dropped"];

/// `GET /api/v1/status/targets`.
pub(super) async fn list(source: TargetSource, params: Params) -> Result<Response, ApiError> {
    let request = TargetListRequest::of(&params)?;
    let wants_dropped = request.state == Some("dropped");
    // The counts need the active targets of all pools.
    let mut found = source.targets(None, true, wants_dropped && request.pool.is_none()).await?;
    if request.pool.is_some() {
        let wanted = source.targets(request.pool.as_deref(), true, wants_dropped).await?;
        (found.dropped, found.warnings) = (wanted.dropped, wanted.warnings);
    }
    let warnings = std::mem::take(&mut found.warnings);
    let pools = source.pools(&found.active);
    let data = compute(move || request.answer(&pools, &found).to_string()).await?;
    Ok(enveloped(data, &warnings, &[], None))
}

struct TargetListRequest {
    page: Page,
    pool: Option<String>,
    /// `None` means all active targets.
    state: Option<&'static str>,
    sort: Option<&'static str>,
    search: TextSearch,
    selectors: Vec<Vec<Matcher>>,
    /// The id of a target to describe even if the page does not have it.
    opened: Option<String>,
}

impl TargetListRequest {
    fn of(params: &Params) -> Result<Self, ApiError> {
        Ok(Self {
            page: Page::of(params, &["pool", "state", "sort", "search", "match[]", "opened"])?,
            pool: params.get("pool").map(str::to_owned),
            state: choices(params, "state", &STATES)?.first().copied(),
            sort: choices(params, "sort", &["health", "samples", "duration"])?.first().copied(),
            search: TextSearch::of(params),
            selectors: params.label_filters().map_err(|reason| ApiError::parameter("match[]", reason))?,
            opened: params.get("opened").map(str::to_owned),
        })
    }

    fn answer(&self, pools: &[String], found: &Targets) -> Value {
        let all = || found.active.iter().map(TargetRow::Active).chain(found.dropped.iter().map(TargetRow::Dropped));
        let mut rows: Vec<TargetRow<'_>> = all().filter(|row| self.accepts(*row)).collect();
        rows.sort_unstable_by_key(|row| (Reverse(self.weight(*row)), row.identity()));
        let opened = self.opened.as_ref().and_then(|id| all().find(|row| row.id() == *id));
        json!({
            "pools": describe_pools(pools, found),
            "total": rows.len(),
            "targets": self.page.slice(&rows).iter().map(|row| row.describe()).collect::<Value>(),
            "opened": opened.map(TargetRow::describe),
        })
    }

    fn accepts(&self, row: TargetRow<'_>) -> bool {
        let (pool, labels, url) = row.identity();
        let errors = row.last_scrape().into_iter().flat_map(|last| last.error.iter().chain(&last.write_error));
        let values = labels.iter().map(|(_, value)| value);
        self.pool.as_deref().is_none_or(|wanted| wanted == pool)
            && self.state.is_none_or(|wanted| wanted == row.state())
            && (self.selectors.is_empty() || self.selectors.iter().any(|all| all_match(all, labels.canonical())))
            && self.search.matches(values.chain([pool, url]).chain(row.node()).chain(errors.map(String::as_str)))
    }

    /// The heaviest row comes first.
    fn weight(&self, row: TargetRow<'_>) -> u128 {
        match (self.sort, row.last_scrape()) {
            (Some("samples"), last) => last.and_then(|last| last.samples).map_or(0, u128::from),
            (Some("duration"), last) => last.map_or(0, |last| last.duration.as_micros()),
            (_, Some(LastScrape { error: Some(_), .. })) => 3,
            (_, Some(LastScrape { write_error: Some(_), .. })) => 2,
            (_, None) => 1,
            (_, Some(_)) => 0,
        }
    }
}

#[derive(Clone, Copy)]
enum TargetRow<'a> {
    Active(&'a ActiveTarget),
    Dropped(&'a DroppedTarget),
}

impl<'a> TargetRow<'a> {
    /// Pool, labels and URL.
    fn identity(self) -> (&'a str, &'a Labels, &'a str) {
        match self {
            Self::Active(target) => (target.pool.as_str(), &target.labels, target.url.as_str()),
            Self::Dropped(target) => (target.pool.as_str(), &target.discovered_labels, ""),
        }
    }

    fn id(self) -> String {
        let (pool, labels, url) = self.identity();
        let hash =
            [pool, labels.canonical(), url].iter().fold(0, |hash, part| xxh3_64_with_seed(part.as_bytes(), hash));
        format!("{hash:016x}")
    }

    fn active(self) -> Option<&'a ActiveTarget> {
        if let Self::Active(target) = self { Some(target) } else { None }
    }

    fn state(self) -> &'static str {
        self.active().map_or("dropped", health)
    }

    fn node(self) -> Option<&'a str> {
        self.active()?.node.as_deref()
    }

    fn last_scrape(self) -> Option<&'a LastScrape> {
        self.active()?.last_scrape.as_ref()
    }

    fn describe(self) -> Value {
        let mut fields = match self {
            Self::Active(target) => describe_active(target),
            Self::Dropped(target) => describe_dropped(target),
        };
        fields["id"] = self.id().into();
        fields["health"] = self.state().into();
        fields
    }
}

/// Each pool with the number of its targets in each state, whatever the filter is.
fn describe_pools(pools: &[String], found: &Targets) -> Value {
    let mut counts: BTreeMap<(&str, &str), u64> =
        found.dropped_counts.iter().map(|(pool, count)| ((pool.as_str(), "dropped"), *count)).collect_tree();
    for target in &found.active {
        *counts.entry((target.pool.as_str(), health(target))).or_default() += 1;
    }
    let describe = |pool: &String| {
        let [down, unknown, up, dropped] = STATES.map(|state| counts.get(&(pool.as_str(), state)).map_or(0, |n| *n));
        json!({"name": pool, "down": down, "unknown": unknown, "up": up, "dropped": dropped})
    };
    pools.iter().map(describe).collect()
}
