//! Reads all that a tenant has of some series, from a node or from a table, for an export, an import or a rename.
//!
//! *Invariants:* both give the same series, except that a table lacks unflushed samples. Memory does not grow with the
//! number of series.
//!
//! *Not here:* merging heads and blocks (`query::lookups::export`).

use std::collections::BTreeMap;

use anyhow::Context;
use bytes::Bytes;
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use tokio::runtime::Runtime;
use url::form_urlencoded::Serializer;

use super::query::time;
use super::server::{Refusal, RetryingClient};
use metrolith_env::work::WaitFor;
use metrolith_ingest::import::MetadataByFamily;
use metrolith_model::matcher::all_match;
use metrolith_model::{Labels, Matcher, TimeRange};
use metrolith_query::evaluation::offline::TableSource;
use metrolith_query::lookups::export::page::SeriesPage;
use metrolith_query::lookups::export::places::Place;
use metrolith_query::lookups::export::scan::WholeSeries;
use metrolith_query::lookups::export::{NextSamples, Position, RollupPage};
use metrolith_storage::block::rollup_line::RollupLine;

pub(super) enum Reader<'a> {
    Node(&'a RetryingClient<'a>),
    Table(Box<TableSource>, &'a Runtime),
}

pub(super) type EachSeries<'a> = dyn FnMut(WholeSeries) -> anyhow::Result<()> + 'a;

/// Some hours of which only rollups are left.
pub(super) struct Rollups {
    pub lines: Vec<RollupLine>,
    /// Where their period begins.
    pub from_ms: i64,
    /// The period starts over, so its earlier lines come again.
    pub is_restart: bool,
    pub ends_period: bool,
}

#[derive(Deserialize)]
struct Reply<T> {
    data: T,
}

impl Reader<'_> {
    pub(super) fn next_samples(&self, selectors: &[Vec<Matcher>], range: TimeRange) -> anyhow::Result<NextSamples> {
        let mut all = NextSamples { from_ms: None, exceeds_lookback: false };
        for matchers in selectors {
            let next = match self {
                Self::Table(source, runtime) => runtime.wait_for(source.export(matchers, range).next_samples())?,
                Self::Node(client) => {
                    client.data(Method::GET, &format!("export/next?{}", form(matchers, range, None)))?
                }
            };
            all.from_ms = all.from_ms.into_iter().chain(next.from_ms).min();
            all.exceeds_lookback |= next.exceeds_lookback;
        }
        Ok(all)
    }

    /// Calls `each` with the part of `range` in every aligned period of `length_ms` that may have selected samples.
    pub(super) fn for_each_period(
        &self,
        selectors: &[Vec<Matcher>],
        (mut range, length_ms): (TimeRange, i64),
        mut each: impl FnMut(TimeRange) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        while !range.is_empty()
            && let Some(start) = self.next_samples(selectors, range)?.from_ms
        {
            let end = range.end.min(start - start.rem_euclid(length_ms) + length_ms - 1);
            each(TimeRange::new(start, end))?;
            range.start = end + 1;
        }
        Ok(())
    }

    /// Calls `each` with every series that has samples or exemplars in `range`, in block order.
    pub(super) fn for_each_series(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        each: &mut EachSeries<'_>,
    ) -> anyhow::Result<()> {
        let client = match self {
            Self::Table(source, runtime) => {
                let mut scan = runtime.wait_for(source.export(matchers, range).scan(None))?;
                while let Some(series) = runtime.wait_for(scan.next())? {
                    each(series)?;
                }
                return Ok(());
            }
            Self::Node(client) => client,
        };
        let mut after = None;
        loop {
            let page = series_page(client, matchers, range, after)?;
            page.for_each(&mut *each)?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Calls `each` with the hours of which only rollups are left, those of each series once.
    pub(super) fn for_each_rollups(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        mut each: impl FnMut(Rollups) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for (at, matchers) in selectors.iter().enumerate() {
            let mut position = Some(Position::at(range.start));
            while let Some(from) = position {
                let RollupPage { series: mut lines, is_restart, next } =
                    self.rollup_page(matchers, range, from).context("reading rollups")?;
                lines.retain(|line| !is_selected(&selectors[..at], &line.labels()));
                let ends_period = next.is_none_or(|next| next.from_ms != from.from_ms);
                each(Rollups { lines, from_ms: from.from_ms, is_restart, ends_period })?;
                position = next;
            }
        }
        Ok(())
    }

    fn rollup_page(&self, matchers: &[Matcher], range: TimeRange, from: Position) -> anyhow::Result<RollupPage> {
        match self {
            Self::Table(source, runtime) => {
                Ok(runtime.wait_for(source.export(matchers, range).rollups(from, &|_, _| true))?)
            }
            Self::Node(client) => {
                let path =
                    format!("export/rollups?{}", form(matchers, range, Some(("from", serde_json::to_string(&from)?))));
                Ok(serde_json::from_slice::<Reply<_>>(&client.send(Method::GET, &path, Bytes::new())?)?.data)
            }
        }
    }

    /// Only nodes keep it.
    pub(super) fn metadata(&self) -> anyhow::Result<MetadataByFamily> {
        match self {
            Self::Node(client) => client.data(Method::GET, "metadata").context("reading the metadata"),
            Self::Table(..) => Ok(MetadataByFamily::default()),
        }
    }
}

/// Where a node has raw samples of the matching series.
pub(super) fn places_of(
    client: &RetryingClient<'_>,
    matchers: &[Matcher],
    range: TimeRange,
) -> anyhow::Result<Vec<Place>> {
    client.data(Method::GET, &format!("export/places?{}", form(matchers, range, None)))
}

pub(super) fn is_selected(selectors: &[Vec<Matcher>], labels: &Labels) -> bool {
    selectors.iter().any(|matchers| all_match(matchers, labels.canonical()))
}

fn series_page(
    client: &RetryingClient<'_>,
    matchers: &[Matcher],
    range: TimeRange,
    after: Option<BTreeMap<String, String>>,
) -> anyhow::Result<SeriesPage> {
    let after = after.map(|labels| ("after", serde_json::json!(labels).to_string()));
    let reply = client.post_form("export/series", form(matchers, range, after)).map_err(|e| {
        match e.downcast_ref::<Refusal>().map(|refusal| refusal.status) {
            Some(StatusCode::NOT_FOUND) => {
                e.context("the node runs an earlier release: use that release's command, or upgrade it")
            }
            Some(StatusCode::UNPROCESSABLE_ENTITY) => {
                e.context("the unflushed series are too many for one read: run `metrolith cluster flush` first")
            }
            _ => e,
        }
    })?;
    Ok(SeriesPage::from_body(reply)?)
}

fn form(matchers: &[Matcher], range: TimeRange, more: Option<(&str, String)>) -> String {
    let selector = format!("{{{}}}", matchers.iter().map(Matcher::to_string).collect::<Vec<_>>().join(","));
    let pairs = [("match[]", selector), ("start", time::seconds(range.start)), ("end", time::seconds(range.end))];
    Serializer::new(String::new()).extend_pairs(pairs.into_iter().chain(more)).finish()
}
