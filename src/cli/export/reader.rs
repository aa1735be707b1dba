//! Reads what an export selects from a node or from a bucket.
//!
//! *Invariants:* both give the same series, except that a bucket lacks unflushed samples and a node start timestamps.
//!
//! *Not here:* dividing the range (`cli::export`).

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use reqwest::Method;
use serde::Deserialize;
use tokio::runtime::Runtime;

use crate::cli::query::time;
use crate::cli::server::RetryingClient;
use crate::env::work::WaitFor;
use crate::ingest::decode::{DecodeLimits, Decoder, WriteProtocol};
use crate::model::{Batch, Columns, Labels, MatchOp, Matcher, SeriesRow, TenantId, TimeRange};
use crate::promql::source::{SelectRequest, Source};
use crate::proto::prometheus as wire;
use crate::query::evaluation::offline::TableSource;
use crate::query::lookups::export::{NextSamples, Position, RollupPage};
use crate::transfer::Series;

pub(super) enum Reader<'a> {
    Node(RetryingClient<'a>),
    Bucket(Box<TableSource>, &'a Runtime),
}

/// A `ReadResponse` whose results are not decoded. Each has the layout of a write request.
#[derive(Message)]
struct EncodedResults {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    results: Vec<Bytes>,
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
    let matcher = |m: &Matcher| {
        let kind = match m.op {
            MatchOp::Equal => wire::label_matcher::Type::Eq,
            MatchOp::NotEqual => wire::label_matcher::Type::Neq,
            MatchOp::Regex => wire::label_matcher::Type::Re,
            MatchOp::NotRegex => wire::label_matcher::Type::Nre,
        };
        wire::LabelMatcher { r#type: kind.into(), name: m.name.to_string(), value: m.value.to_string() }
    };
    let (start_timestamp_ms, end_timestamp_ms, matchers) =
        (slice.start, slice.end, matchers.iter().map(matcher).collect());
    let queries = vec![wire::Query { start_timestamp_ms, end_timestamp_ms, matchers, hints: None }];
    let request = wire::ReadRequest { queries, ..wire::ReadRequest::default() };
    let body = snap::raw::Encoder::new().compress_vec(&request.encode_to_vec())?;
    // An export has the series as they are stored, like one from the bucket.
    let response = client.send(Method::POST, "read?external_labels=false", body.into())?;
    let response =
        snap::raw::Decoder::new().decompress_vec(&response).context("the response is not that of remote read")?;
    let result = EncodedResults::decode(Bytes::from(response))?.results.pop().unwrap_or_default();
    let (mut decoder, limits) = (Decoder::default(), DecodeLimits::for_body_size(u32::MAX as usize / 2));
    decoder.decode_message(WriteProtocol::V1, &result, &TenantId::anonymous(), &limits)?;
    ensure!(
        decoder.rejected.is_empty(),
        "the node returned invalid series ({}): export with --bucket",
        decoder.rejected
    );
    let series = |row: &SeriesRow| {
        Some((Labels::from_canonical(decoder.batch.labels_of(row))?, columns_of(&decoder.batch, row)))
    };
    Ok(decoder.batch.series.iter().filter_map(series).collect())
}

/// Merges the floats and histograms of a series, each of which are in time order.
fn columns_of(batch: &Batch, row: &SeriesRow) -> Columns {
    let (mut columns, mut histograms) = (Columns::default(), batch.histograms_of(row).iter().peekable());
    for float in batch.samples_of(row) {
        while let Some(histogram) = histograms.next_if(|histogram| histogram.t < float.t) {
            columns.push_histogram(histogram.t, histogram.h.clone());
        }
        columns.push_float(float.t, float.v);
    }
    histograms.for_each(|histogram| columns.push_histogram(histogram.t, histogram.h.clone()));
    columns
}
