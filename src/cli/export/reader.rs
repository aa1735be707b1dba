//! Reads what an export selects from a node or from a bucket.
//!
//! *Invariants:* both give the same series, except that a bucket lacks unflushed samples and a node start timestamps.
//!
//! *Not here:* dividing the range (`cli::export`).

use std::collections::BTreeMap;

use anyhow::anyhow;
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde::Deserialize;
use tokio::runtime::Runtime;

use crate::cli::query::time;
use crate::cli::server::RetryingClient;
use crate::env::work::WaitFor;
use crate::model::{Columns, Labels, Matcher, TimeRange};
use crate::promql::source::{SelectRequest, Source};
use crate::query::evaluation::offline::TableSource;
use crate::query::lookups::export::{NextSamples, Position, RollupPage};
use crate::query::servers::answer::{decode_samples, request_body};
use crate::transfer::Series;

pub(super) enum Reader<'a> {
    Node(RetryingClient<'a>),
    Bucket(Box<TableSource>, &'a Runtime),
}

#[derive(Deserialize)]
struct PageReply {
    data: RollupPage,
}

impl Reader<'_> {
    pub(super) fn next_samples(&self, selectors: &[Vec<Matcher>], range: TimeRange) -> anyhow::Result<NextSamples> {
        let mut all = NextSamples { from_ms: None, exceeds_lookback: false };
        for matchers in selectors {
            let next = match self {
                Self::Bucket(source, runtime) => runtime.wait_for(source.export(matchers, range).next_samples())?,
                Self::Node(client) => client.data(Method::GET, &path("next", matchers, range))?,
            };
            all.from_ms = all.from_ms.into_iter().chain(next.from_ms).min();
            all.exceeds_lookback |= next.exceeds_lookback;
        }
        Ok(all)
    }

    pub(super) fn rollups(&self, matchers: &[Matcher], range: TimeRange, from: Position) -> anyhow::Result<RollupPage> {
        match self {
            Self::Bucket(source, runtime) => {
                Ok(runtime.wait_for(source.export(matchers, range).rollups(from, &|_, _| true))?)
            }
            Self::Node(client) => {
                let from = serde_json::to_string(&from)?;
                let path = format!(
                    "{}&from={}",
                    path("rollups", matchers, range),
                    utf8_percent_encode(&from, NON_ALPHANUMERIC)
                );
                Ok(serde_json::from_slice::<PageReply>(&client.send(Method::GET, &path, Bytes::new())?)?.data)
            }
        }
    }

    /// The series that match any selector and have samples in `slice`, sorted by labels.
    pub(super) fn read(&self, selectors: &[Vec<Matcher>], slice: TimeRange) -> anyhow::Result<Vec<Series>> {
        let mut found = BTreeMap::<Labels, Columns>::new();
        for matchers in selectors {
            match self {
                Self::Node(client) => found.extend(remote_read(client, matchers, slice)?),
                Self::Bucket(source, runtime) => {
                    let request = SelectRequest { matchers: matchers.clone(), sight: slice.into() };
                    let mut selected = runtime.wait_for(source.select(&request))?.series;
                    // Reading the series in storage order is cheapest.
                    selected.sort_by_key(|series| series.place);
                    for mut series in selected {
                        let mut samples = Columns::default();
                        series.cursor.read_into(&mut samples, &mut Columns::default())?;
                        found.insert(series.labels, samples);
                    }
                }
            }
        }
        Ok(found
            .into_iter()
            .filter(|(_, samples)| !samples.is_empty())
            .map(|(labels, samples)| Series { labels, samples })
            .collect())
    }
}

fn path(endpoint: &str, matchers: &[Matcher], range: TimeRange) -> String {
    let selector = format!("{{{}}}", matchers.iter().map(Matcher::to_string).collect::<Vec<_>>().join(","));
    let (start, end) = (time::seconds(range.start), time::seconds(range.end));
    format!("export/{endpoint}?match[]={}&start={start}&end={end}", utf8_percent_encode(&selector, NON_ALPHANUMERIC))
}

fn remote_read(
    client: &RetryingClient<'_>,
    matchers: &[Matcher],
    slice: TimeRange,
) -> anyhow::Result<Vec<(Labels, Columns)>> {
    let body = request_body(matchers, slice, &[])?;
    // An export has the series as they are stored, like one from the bucket.
    let response = client.send(Method::POST, "read?external_labels=false&resolution=raw", body.into())?;
    decode_samples(&response).map_err(|e| anyhow!("the node's answer cannot be read: {e}: export with --bucket"))
}
