//! `info(v, selector)`: adds the labels of info metrics to the series of a vector.
//!
//! *Terms:* in the selector, *name matchers* are those on `__name__`; all others are *data matchers*, which also choose
//! the labels to add.
//!
//! *Invariants:* info series are joined on `instance` and `job`. Among several series of one info metric, the newest
//! sample wins. Existing labels are never overwritten.
//!
//! *Not here:* relabelling (`relabel`).

use super::data;
use super::evaluator::Evaluator;
use super::value::{self, Element, Sample, StepSeries};
use crate::ast::{Ast, Call, Expr, ExprId, Shift};
use crate::exec::error::Error;
use metrolith_model::{Labels, METRIC_NAME, MatchOp, Matcher, StepGrid};

/// The default info metric.
const TARGET_INFO: &str = "target_info";

/// An info series at one step: its labels and the time of its sample.
struct InfoSample {
    labels: Labels,
    t: i64,
}

/// Returns the identifying labels of a target.
fn target(labels: &Labels) -> Labels {
    labels.to_builder().retain(|name| name == "instance" || name == "job").build()
}

impl Evaluator<'_> {
    pub(super) fn info(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let ast = self.ast;
        let base = self.vector(call.args[0], grid)?;
        let selector = call.args.get(1).and_then(|id| ast.selector(ast.unwrap_parens(*id)));
        let matchers = selector.map(|vs| vs.matchers.clone()).unwrap_or_default();
        let (mut name_matchers, data_matchers): (Vec<Matcher>, Vec<Matcher>) =
            matchers.into_iter().partition(|m| *m.name == *METRIC_NAME);
        if call.args.len() < 2 {
            name_matchers = vec![Matcher::equal(METRIC_NAME, TARGET_INFO)];
        }
        let shift = first_selector_shift(ast, call.args[0]);
        let info_matchers = info_matchers(&name_matchers, &data_matchers)?;
        let targets: Vec<Labels> =
            base.iter().map(|s| &s.labels).filter(|l| !is_info(&name_matchers, l)).map(target).collect();
        let targets: Vec<Labels> = targets.into_iter().filter(|l| !l.is_empty()).collect();
        let mut steps = Vec::new();
        for t in grid.iter() {
            let elements = value::at(&base, t);
            let mut out = Vec::new();
            let infos = match elements.is_empty() || targets.is_empty() {
                true => Vec::new(),
                false => self.info_samples(&info_matchers, &targets, self.selector_time(&shift, t))?,
            };
            for element in elements {
                if is_info(&name_matchers, &element.labels) {
                    out.push(element);
                    continue;
                }
                if let Some(labels) = add_info_labels(&element.labels, &infos, &data_matchers)? {
                    out.push(Element { labels, ..element });
                }
            }
            steps.push((t, out));
        }
        value::collect(steps, true)
    }

    /// Returns the newest info series of each target and metric at `t`. Considers only series whose identifying label
    /// values occur among the `known` targets.
    fn info_samples(&self, matchers: &[Matcher], known: &[Labels], t: i64) -> Result<Vec<InfoSample>, Error> {
        let occurs = |name: &str, labels: &Labels| {
            let values: Vec<&str> = known.iter().map(|l| l.get(name)).filter(|v| !v.is_empty()).collect();
            values.is_empty() || values.contains(&labels.get(name))
        };
        let mut out: Vec<InfoSample> = Vec::new();
        let found = data::select(self.data, matchers).into_iter();
        for (labels, points) in found.filter(|(l, _)| occurs("instance", l) && occurs("job", l)) {
            let Some(point) = data::newest(&points, t, self.options.lookback) else { continue };
            if matches!(point.sample, Sample::Histogram(_)) {
                return Err(Error::query("info sample should be float"));
            }
            let same =
                |o: &&mut InfoSample| o.labels.metric() == labels.metric() && target(&o.labels) == target(&labels);
            match out.iter_mut().find(same) {
                None => out.push(InfoSample { labels, t: point.t }),
                Some(known) if known.t == point.t => {
                    let known = &known.labels;
                    return Err(Error::query(format!(
                        "found duplicate series for info metric: existing {known} @ {0}, new {labels} @ {0}",
                        point.t
                    )));
                }
                Some(known) if known.t < point.t => *known = InfoSample { labels, t: point.t },
                Some(_) => {}
            }
        }
        Ok(out)
    }
}

/// Builds the matchers for info series. If all name matchers are negative, adds `__name__=~".+_info"`.
fn info_matchers(name_matchers: &[Matcher], data_matchers: &[Matcher]) -> Result<Vec<Matcher>, Error> {
    let mut out: Vec<Matcher> = name_matchers.iter().chain(data_matchers).cloned().collect();
    if name_matchers.is_empty() {
        out.push(Matcher::equal(METRIC_NAME, TARGET_INFO));
    } else if name_matchers.iter().all(|m| m.op.is_negative()) {
        out.push(Matcher::new(METRIC_NAME, MatchOp::Regex, ".+_info").map_err(Error::query)?);
    }
    Ok(out)
}

/// Whether a series is itself a selected info series, which passes through unchanged. Always false without a positive
/// name matcher.
fn is_info(name_matchers: &[Matcher], labels: &Labels) -> bool {
    let has_positive = name_matchers.iter().any(|m| !m.op.is_negative());
    has_positive && name_matchers.iter().all(|m| m.matches(labels.metric()))
}

/// Adds the labels of the target's info series to `base`. Returns `None` if the target has no info series and a data
/// matcher does not match the empty string.
fn add_info_labels(base: &Labels, infos: &[InfoSample], data_matchers: &[Matcher]) -> Result<Option<Labels>, Error> {
    let base_target = target(base);
    let found: Vec<&InfoSample> =
        infos.iter().filter(|i| !base_target.is_empty() && target(&i.labels) == base_target).collect();
    if found.is_empty() {
        let all_optional = data_matchers.iter().all(Matcher::matches_empty);
        return Ok(all_optional.then(|| base.clone()));
    }
    let is_wanted = |name: &str| data_matchers.is_empty() || data_matchers.iter().any(|m| *m.name == *name);
    let mut added = Labels::empty();
    for info in found {
        for (name, value) in info.labels.iter().filter(|(n, _)| *n != METRIC_NAME && is_wanted(n)) {
            if added.has(name) && added.get(name) != value {
                return Err(Error::query(format!("conflicting label: {name}")));
            }
            if !base.has(name) {
                added = added.to_builder().set(name, value).build();
            }
        }
    }
    let mut builder = base.to_builder();
    for (name, value) in added.iter() {
        builder.set(name, value);
    }
    Ok(Some(builder.build()))
}

/// Returns the effective `@` and `offset` of the first selector below a node, including enclosing subqueries.
fn first_selector_shift(ast: &Ast, id: ExprId) -> Shift {
    fn find(ast: &Ast, id: ExprId, outer: Shift) -> Option<Shift> {
        let inside = |inner: &Shift| match inner.at {
            Some(_) => *inner,
            None => Shift { offset_ms: outer.offset_ms + inner.offset_ms, ..outer },
        };
        let outer = match ast.expr(id) {
            Expr::Vector(vs) => return Some(inside(&vs.shift)),
            Expr::Subquery(sub) => inside(&sub.shift),
            _ => outer,
        };
        ast.children(id).into_iter().find_map(|child| find(ast, child, outer))
    }
    find(ast, id, Shift::default()).unwrap_or_default()
}
