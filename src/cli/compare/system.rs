//! One side of a comparison, asked through Prometheus' query API.
//!
//! *Invariants:* a system is asked for complete and exact answers, or none. The labels of `--label` narrow Metrolith's
//! selectors, count as present in the old system's, and are removed from the answers of both sides.
//!
//! *Not here:* comparing answers (`counts`, `values`), retries (`cli::server`).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;
use url::form_urlencoded::Serializer;

use super::counts::{MAX_SPAN_MS, split};
use super::{Args, Window};
use crate::cli::query::time::seconds;
use crate::cli::server::{Refusal, RetryingClient, ServerArgs};
use metrolith_model::hours::{ceil_hour, floor_hour};
use metrolith_model::time::DAY_MS;
use metrolith_model::{Labels, METRIC_NAME, MatchOp, Matcher};
use metrolith_promql::ast::{Ast, Expr};

const OLD_AUTHORIZATION_VARIABLE: &str = "METROLITH_OLD_AUTHORIZATION";
/// Turn off VictoriaMetrics' cache, and its and Thanos' partial responses. Other systems ignore them.
const OLD_PARAMS: [(&str, &str); 3] = [("nocache", "1"), ("deny_partial_response", "1"), ("partial_response", "false")];

/// The values of a series by time in milliseconds. A float is one number. A histogram is its count and sum, and then
/// the two bounds and the count of each bucket.
pub(super) type Points = BTreeMap<i64, Vec<f64>>;

pub(super) struct System<'a> {
    name: &'static str,
    client: RetryingClient<'a>,
    params: Vec<(&'a str, &'a str)>,
    /// Added to every selector.
    scope: Vec<Matcher>,
    hidden_labels: &'a [(String, String)],
    /// Whether a range includes its start, as before Prometheus 3.
    pub has_closed_ranges: bool,
}

#[derive(Deserialize)]
struct Envelope<T> {
    data: T,
}

#[derive(Deserialize)]
struct QueryData {
    result: Option<Vec<JsonSeries>>,
}

#[derive(Deserialize)]
struct JsonSeries {
    metric: BTreeMap<String, String>,
    value: Option<(f64, String)>,
    values: Option<Vec<(f64, String)>>,
    histograms: Option<Vec<(f64, JsonHistogram)>>,
}

#[derive(Deserialize)]
struct JsonHistogram {
    count: String,
    sum: String,
    #[serde(default)]
    buckets: Vec<(u8, String, String, String)>,
}

impl<'a> System<'a> {
    pub(super) fn old(args: &'a Args, server: &'a ServerArgs, runtime: &'a Runtime, at: i64) -> anyhow::Result<Self> {
        let client = RetryingClient::with_authorization(server, runtime, OLD_AUTHORIZATION_VARIABLE)?;
        let params = args.old_params.iter().map(|(name, value)| (&**name, &**value)).chain(OLD_PARAMS).collect();
        let (name, scope) = ("the old system (--old-url)", Vec::new());
        Self { name, client, params, scope, hidden_labels: &args.labels, has_closed_ranges: false }.probed(at)
    }

    pub(super) fn metrolith(
        args: &'a Args,
        runtime: &'a Runtime,
        scope: Vec<Matcher>,
        at: i64,
    ) -> anyhow::Result<Self> {
        let (client, params) = (RetryingClient::new(&args.server, runtime)?, vec![("resolution", "exact")]);
        Self { name: "Metrolith", client, params, scope, hidden_labels: &args.labels, has_closed_ranges: false }
            .probed(at)
    }

    /// Checks that the system answers, and finds out how it reads ranges. Versions would not tell: several imitate one.
    fn probed(self, at: i64) -> anyhow::Result<Self> {
        let steps = self.counts("count_over_time(vector(1)[1m:1m])", floor_hour(at))?;
        Ok(Self { has_closed_ranges: steps.values().any(|steps| *steps == 2), ..self })
    }

    /// Selects this system's series in Metrolith. A series that had one of the added labels has kept its own value.
    pub(super) fn scope_in_metrolith(&self, window: Window) -> anyhow::Result<Vec<Matcher>> {
        let (mut scope, all) =
            (Vec::new(), [Matcher::new(METRIC_NAME, MatchOp::NotEqual, "").map_err(anyhow::Error::msg)?]);
        for (name, added) in self.hidden_labels {
            let mut values = BTreeSet::from([added.clone()]);
            for span in split(window, MAX_SPAN_MS) {
                values.extend(self.values_in_parts(name, &all, span)?);
            }
            let pattern = Vec::from_iter(values.iter().map(|value| regex::escape(value))).join("|");
            scope.push(match values.len() {
                1 => Matcher::equal(name, added),
                _ => Matcher::new(name, MatchOp::Regex, &pattern).map_err(anyhow::Error::msg)?,
            });
        }
        Ok(scope)
    }

    /// A span may be over a limit that its days are not.
    fn values_in_parts(&self, name: &str, matchers: &[Matcher], span: Window) -> anyhow::Result<Vec<String>> {
        match self.values(name, matchers, span) {
            Err(e) if e.is::<Refusal>() => Ok(split(span, DAY_MS)
                .map(|day| self.values(name, matchers, day))
                .collect::<anyhow::Result<Vec<_>>>()?
                .concat()),
            values => values,
        }
    }

    /// Whether a series has a value of its own for an added label. Any of the sources of Metrolith may have sent it.
    pub(super) fn has_own_label(&self, labels: &Labels) -> bool {
        self.hidden_labels.iter().any(|(name, _)| labels.has(name))
    }

    /// Whether `error` says that only rollups are left, which answer on whole hours.
    pub(super) fn needs_whole_hours(&self, error: &anyhow::Error) -> bool {
        self.rejection(error).is_some_and(|reason| reason.contains("raw samples, which have expired"))
    }

    pub(super) fn metrics(&self, matchers: &[Matcher], window: Window) -> anyhow::Result<Vec<String>> {
        self.values(METRIC_NAME, matchers, window)
    }

    fn values(&self, name: &str, matchers: &[Matcher], window: Window) -> anyhow::Result<Vec<String>> {
        let (selector, start, end) = (self.selector(matchers)?, seconds(window.start), seconds(window.end));
        let form = self.form(&[("match[]", &selector), ("start", &start), ("end", &end)]);
        let body = self.client.send(Method::GET, &format!("label/{name}/values?{form}"), Default::default());
        Ok(self.decode::<Option<Vec<String>>>(&body.context(self.name)?)?.unwrap_or_default())
    }

    /// The number of samples of each series of one metric, by its other labels.
    pub(super) fn samples(&self, matchers: &[Matcher], window: Window) -> anyhow::Result<BTreeMap<Labels, u64>> {
        let length_ms = window.end - window.start - i64::from(self.has_closed_ranges);
        let middle = ceil_hour(window.start.midpoint(window.end));
        let is_limit = |e: &anyhow::Error| {
            e.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.status == StatusCode::UNPROCESSABLE_ENTITY)
        };
        match self.counts(&format!("count_over_time({}[{length_ms}ms])", self.selector(matchers)?), window.end) {
            Err(e) if is_limit(&e) && !self.needs_whole_hours(&e) && window.start < middle && middle < window.end => {
                let mut counts = self.samples(matchers, Window { end: middle, ..window })?;
                for (labels, count) in self.samples(matchers, Window { start: middle, ..window })? {
                    *counts.entry(labels).or_default() += count;
                }
                Ok(counts)
            }
            counts => counts,
        }
    }

    pub(super) fn evaluate(&self, ast: &Ast, start_end_step: [i64; 3]) -> anyhow::Result<BTreeMap<Labels, Points>> {
        let (mut ast, [start, end, step]) = (ast.clone(), start_end_step.map(seconds));
        for node in &mut ast.nodes {
            if let Expr::Vector(selector) = &mut node.expr {
                selector.matchers = self.adapt(&selector.matchers)?;
            }
        }
        let params = [("query", &*ast.to_string()), ("start", &start), ("end", &end), ("step", &step)];
        Ok(self.query("query_range", &params)?.into_iter().collect())
    }

    /// The reason, if `error` says that this system cannot evaluate a query.
    pub(super) fn rejection<'e>(&self, error: &'e anyhow::Error) -> Option<&'e str> {
        let refusal = error.downcast_ref::<Refusal>().filter(|refusal| matches!(refusal.status.as_u16(), 400 | 422))?;
        (error.downcast_ref::<&str>() == Some(&self.name)).then_some(refusal.message.as_str())
    }

    fn counts(&self, query: &str, at: i64) -> anyhow::Result<BTreeMap<Labels, u64>> {
        let mut counts = BTreeMap::new();
        for (labels, points) in self.query("query", &[("query", query), ("time", &seconds(at))])? {
            *counts.entry(without_name(&labels)).or_default() += points.values().flatten().sum::<f64>() as u64;
        }
        Ok(counts)
    }

    fn query(&self, path: &str, params: &[(&str, &str)]) -> anyhow::Result<Vec<(Labels, Points)>> {
        let data: QueryData = self.decode(&self.client.post_form(path, self.form(params)).context(self.name)?)?;
        let parse = |series: JsonSeries| {
            let points = series.points().with_context(|| format!("{} answered with an invalid number", self.name))?;
            let labels = series.metric.into_iter().filter(|label| !self.hidden_labels.contains(label));
            Ok((Labels::from_pairs(labels), points))
        };
        data.result.into_iter().flatten().map(parse).collect()
    }

    fn decode<T: DeserializeOwned>(&self, body: &[u8]) -> anyhow::Result<T> {
        let envelope = serde_json::from_slice::<Envelope<T>>(body);
        Ok(envelope.with_context(|| format!("{} does not answer as Prometheus' API does", self.name))?.data)
    }

    fn form(&self, params: &[(&str, &str)]) -> String {
        Serializer::new(String::new()).extend_pairs(params).extend_pairs(&self.params).finish()
    }

    fn selector(&self, matchers: &[Matcher]) -> anyhow::Result<String> {
        Ok(format!("{{{}}}", Vec::from_iter(self.adapt(matchers)?.iter().map(Matcher::to_string)).join(",")))
    }

    /// The matchers that select the same series here as in the other system.
    fn adapt(&self, matchers: &[Matcher]) -> anyhow::Result<Vec<Matcher>> {
        match self.scope.is_empty() {
            true => as_if_labelled(matchers, self.hidden_labels).map_err(anyhow::Error::msg),
            false => Ok([&self.scope[..], matchers].concat()),
        }
    }
}

impl JsonSeries {
    fn points(&self) -> Option<Points> {
        let floats = self.value.iter().chain(self.values.iter().flatten()).map(|(t, value)| (t, vec![value]));
        let histograms = self.histograms.iter().flatten().map(|(t, histogram)| {
            let buckets = histogram.buckets.iter().flat_map(|(_, lower, upper, count)| [lower, upper, count]);
            (t, [&histogram.count, &histogram.sum].into_iter().chain(buckets).collect())
        });
        let parse = |(seconds, texts): (&f64, Vec<&String>)| {
            Some((
                (seconds * 1000.0).round() as i64,
                texts.iter().map(|text| text.parse().ok()).collect::<Option<_>>()?,
            ))
        };
        floats.chain(histograms).map(parse).collect()
    }
}

pub(super) fn without_name(labels: &Labels) -> Labels {
    labels.to_builder().remove(METRIC_NAME).build()
}

/// Makes the matchers treat a series that lacks one of `labels` as if it had it, as it is added to those.
fn as_if_labelled(matchers: &[Matcher], labels: &[(String, String)]) -> Result<Vec<Matcher>, String> {
    let mut adapted = Vec::new();
    for matcher in matchers {
        let accepts = |(name, value): &(String, String)| name.as_str() == &*matcher.name && matcher.matches(value);
        let rejects = |label: &(String, String)| label.0 == *matcher.name && !accepts(label);
        let or_absent = |pattern: &str| Matcher::new(&matcher.name, MatchOp::Regex, &format!("(?:{pattern})?"));
        match matcher.op {
            _ if matcher.matches_empty() && labels.iter().any(rejects) => {
                adapted.extend([matcher.clone(), Matcher::new(&matcher.name, MatchOp::NotEqual, "")?]);
            }
            _ if matcher.matches_empty() || !labels.iter().any(accepts) => adapted.push(matcher.clone()),
            MatchOp::Regex => adapted.push(or_absent(&matcher.value)?),
            // Such as `!=""`, which then excludes nothing.
            op if op.is_negative() => {}
            _ => adapted.push(or_absent(&regex::escape(&matcher.value))?),
        }
    }
    // Prometheus refuses a selector that an empty set of labels would match.
    if adapted.iter().all(Matcher::matches_empty) && !matchers.iter().all(Matcher::matches_empty) {
        adapted.push(Matcher::new(METRIC_NAME, MatchOp::Regex, ".+")?);
    }
    Ok(adapted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_promql::parse_selector;

    #[test]
    fn the_old_system_is_asked_as_if_it_had_the_added_labels() {
        for (selector, expected) in [
            ("{c=~'eu|us',a='b'}", "c=~'(?:eu|us)?' a='b'"),
            ("{c='eu'}", "c=~'(?:eu)?' __name__=~'.+'"),
            ("{c!='',a='b'}", "a='b'"),
            ("{c!='eu',a='b'}", "c!='eu' c!='' a='b'"),
            ("{c=~'us'}", "c=~'us'"),
            ("{c!='us',a='eu'}", "c!='us' a='eu'"),
        ] {
            let adapted = as_if_labelled(&parse_selector(selector).unwrap(), &[("c".into(), "eu".into())]).unwrap();
            assert_eq!(Vec::from_iter(adapted.iter().map(Matcher::to_string)).join(" "), expected.replace('\'', "\""));
        }
    }
}
