//! Checks read results against the write history, without I/O.
//!
//! *Invariants:* every violation names the series and timestamp. A read must contain all samples acknowledged before it
//! began, and none that were still unsent when it ended.
//!
//! *Not here:* requests (`api`), their timing (`load`, `run`).

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::history::{WorkloadShape, WriteOutcome};

/// One series of a query result.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    /// Value of the `batch` label.
    pub batch: usize,
    /// Index of the series in its batch.
    pub series: usize,
    /// Timestamps and values, in response order.
    pub points: Vec<(i64, f64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// Acknowledged before the read, but missing.
    Lost,
    /// Returned, but never sent.
    Phantom,
    /// Returned with the wrong value.
    Value,
    /// Returned twice or out of order.
    Duplicate,
}

/// A violated guarantee about one sample.
#[derive(Debug, Clone, PartialEq)]
pub struct Violation {
    pub kind: ViolationKind,
    /// The batch, and the index of the series in it.
    pub series: (usize, usize),
    /// Timestamp of the sample.
    pub t: i64,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let description = match self.kind {
            ViolationKind::Lost => "acknowledged but missing",
            ViolationKind::Phantom => "returned but never sent",
            ViolationKind::Value => "returned with the wrong value",
            ViolationKind::Duplicate => "returned twice or out of order",
        };
        write!(f, "batch {} series {} at {}: {description}", self.series.0, self.series.1, self.t)
    }
}

/// The range of a read, and the write outcomes known before and after it.
#[derive(Debug)]
pub struct ReadContext<'a> {
    pub shape: WorkloadShape,
    pub batch: usize,
    /// The first step that was read. `before` and `after` hold one outcome per step, starting at this one.
    pub from: usize,
    /// Outcomes when the read began.
    pub before: &'a [WriteOutcome],
    /// Outcomes after it ended.
    pub after: &'a [WriteOutcome],
}

/// Returns all violations in a query result.
pub fn read(context: &ReadContext<'_>, rows: &[Row]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut by_series: BTreeMap<usize, &Row> = BTreeMap::new();
    for row in rows {
        let is_unexpected = row.batch != context.batch || row.series >= context.shape.series;
        let is_duplicate = by_series.insert(row.series, row).is_some();
        if is_unexpected || is_duplicate {
            let kind = if is_unexpected { ViolationKind::Phantom } else { ViolationKind::Duplicate };
            let t = row.points.first().map_or(0, |p| p.0);
            violations.push(Violation { kind, series: (row.batch, row.series), t });
        }
    }
    for series in 0..context.shape.series {
        let points = by_series.get(&series).map_or(&[][..], |row| &row.points);
        check_series(context, series, points, &mut violations);
    }
    violations
}

fn check_series(context: &ReadContext<'_>, series: usize, points: &[(i64, f64)], violations: &mut Vec<Violation>) {
    let mut report = |kind, t| violations.push(Violation { kind, series: (context.batch, series), t });
    let mut present = vec![false; context.before.len()];
    let mut last = i64::MIN;
    for (t, value) in points {
        if *t <= last {
            report(ViolationKind::Duplicate, *t);
        }
        last = last.max(*t);
        let at = context.shape.step(*t).and_then(|step| step.checked_sub(context.from));
        match at.and_then(|at| Some((at, context.after.get(at)?))) {
            Some((at, WriteOutcome::Ok | WriteOutcome::Unknown)) => present[at] = true,
            _ => report(ViolationKind::Phantom, *t),
        }
        if *value != context.shape.value(context.batch, series, *t) {
            report(ViolationKind::Value, *t);
        }
    }
    for (at, present) in present.iter().enumerate() {
        if !present && context.before[at] == WriteOutcome::Ok {
            report(ViolationKind::Lost, context.shape.time(context.from + at));
        }
    }
}

/// Parses the response to a range selector.
pub fn rows(response: &[u8]) -> Result<Vec<Row>> {
    let response: Value = serde_json::from_slice(response).context("parsing a query response")?;
    if response["data"]["resultType"] != "matrix" {
        bail!("not a matrix: {}", response["data"]["resultType"]);
    }
    let number = |label: &Value| label.as_str().and_then(|text| text.parse().ok());
    let row = |row: &Value| -> Option<Row> {
        let points = row["values"].as_array()?.iter().map(|point| {
            let t = (point[0].as_f64()? * 1000.0).round() as i64;
            Some((t, point[1].as_str()?.parse().ok()?))
        });
        let labels = &row["metric"];
        let points = points.collect::<Option<Vec<_>>>()?;
        Some(Row { batch: number(&labels["batch"])?, series: number(&labels["series"])?, points })
    };
    let rows = response["data"]["result"].as_array().context("no result")?;
    rows.iter().map(|r| row(r).with_context(|| format!("unexpected series: {r}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use WriteOutcome::{Fail, Never, Ok as Acked, Unknown};

    const SHAPE: WorkloadShape = WorkloadShape { seed: 7, base: 1_000, step_ms: 100, batches: 2, series: 2 };

    /// A result with the samples of these steps in both series of batch 1.
    fn response(steps: &[usize]) -> Vec<Row> {
        let points = |series| steps.iter().map(move |s| (SHAPE.time(*s), SHAPE.value(1, series, SHAPE.time(*s))));
        (0..2).map(|series| Row { batch: 1, series, points: points(series).collect() }).collect()
    }

    fn violations_of(before: &[WriteOutcome], after: &[WriteOutcome], rows: &[Row]) -> Vec<(ViolationKind, i64)> {
        let context = ReadContext { shape: SHAPE, batch: 1, from: 0, before, after };
        read(&context, rows).into_iter().map(|v| (v.kind, v.t)).collect()
    }

    #[test]
    fn present_acknowledged_samples_are_valid() {
        let outcomes = [Acked, Never, Acked, Fail];
        assert_eq!(violations_of(&outcomes, &outcomes, &response(&[0, 2])), []);
    }

    #[test]
    fn a_missing_acknowledged_sample_is_lost() {
        let outcomes = [Acked, Acked];
        assert_eq!(violations_of(&outcomes, &outcomes, &response(&[0])), [(ViolationKind::Lost, 1_100); 2]);
    }

    #[test]
    fn all_samples_of_a_missing_series_are_lost() {
        let outcomes = [Acked, Acked];
        assert_eq!(
            violations_of(&outcomes, &outcomes, &response(&[0, 1])[..1]),
            [(ViolationKind::Lost, 1_000), (ViolationKind::Lost, 1_100)]
        );
    }

    #[test]
    fn a_sample_with_an_unknown_outcome_may_be_present_or_missing() {
        let outcomes = [Unknown, Acked];
        assert_eq!(violations_of(&outcomes, &outcomes, &response(&[0, 1])), []);
        assert_eq!(violations_of(&outcomes, &outcomes, &response(&[1])), []);
    }

    #[test]
    fn samples_acknowledged_during_a_read_may_be_missing() {
        assert_eq!(violations_of(&[Never], &[Acked], &response(&[])), []);
        assert_eq!(violations_of(&[Never], &[Acked], &response(&[0])), []);
    }

    #[test]
    fn an_unsent_sample_is_a_phantom() {
        let outcomes = [Fail, Never];
        assert_eq!(
            violations_of(&outcomes, &outcomes, &response(&[0, 1]))[..2],
            [(ViolationKind::Phantom, 1_000), (ViolationKind::Phantom, 1_100)]
        );
    }

    #[test]
    fn a_sample_between_steps_or_after_the_last_is_a_phantom() {
        let outcomes = [Acked];
        let mut rows = response(&[0]);
        rows[0].points.push((1_050, SHAPE.value(1, 0, 1_050)));
        rows[0].points.push((1_100, SHAPE.value(1, 0, 1_100)));
        assert_eq!(
            violations_of(&outcomes, &outcomes, &rows),
            [(ViolationKind::Phantom, 1_050), (ViolationKind::Phantom, 1_100)]
        );
    }

    #[test]
    fn a_wrong_value_is_detected() {
        let outcomes = [Acked, Acked];
        let mut rows = response(&[0, 1]);
        rows[1].points[0].1 = rows[0].points[0].1;
        assert_eq!(violations_of(&outcomes, &outcomes, &rows), [(ViolationKind::Value, 1_000)]);
    }

    #[test]
    fn a_duplicate_sample_is_detected() {
        let outcomes = [Acked, Acked];
        assert_eq!(violations_of(&outcomes, &outcomes, &response(&[0, 0, 1])), [(ViolationKind::Duplicate, 1_000); 2]);
        let rows = [response(&[0, 1]), response(&[0])].concat();
        assert!(violations_of(&outcomes, &outcomes, &rows).contains(&(ViolationKind::Duplicate, 1_000)));
    }

    #[test]
    fn an_unknown_series_is_a_phantom() {
        let outcomes = [Acked];
        let mut rows = response(&[0]);
        rows.push(Row { batch: 1, series: 2, points: vec![(1_000, 1.0)] });
        assert_eq!(violations_of(&outcomes, &outcomes, &rows), [(ViolationKind::Phantom, 1_000)]);
    }

    #[test]
    fn rows_are_parsed_from_a_query_response() {
        let text = br#"{"status":"success","data":{"resultType":"matrix","result":[
            {"metric":{"__name__":"c","batch":"1","series":"0"},"values":[[1.1,"5"],[1690000000.123,"6"]]}]}}"#;
        let points = vec![(1_100, 5.0), (1_690_000_000_123, 6.0)];
        assert_eq!(rows(text).unwrap(), [Row { batch: 1, series: 0, points }]);
        assert!(rows(br#"{"data":{"resultType":"vector","result":[]}}"#).is_err());
    }
}
