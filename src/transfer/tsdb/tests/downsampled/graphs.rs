//! Graphs of converted blocks show a short incident, in its hour.

use futures::future::BoxFuture;

use super::*;
use metrolith_model::StepGrid;
use metrolith_model::error::Error;
use metrolith_promql::exec::result::QueryValue;
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::plan::estimated::Borders;
use metrolith_promql::source::{SampleCursor, SelectRequest, SelectedSeries, SeriesSet, Source};
use metrolith_promql::{ParseOptions, parse};

#[derive(Clone)]
struct Rollup(RollupSeries);

impl SampleCursor for Rollup {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        *out = std::mem::take(&mut self.0.tails);
        Ok(!out.is_empty())
    }

    fn read_hours(&mut self, out: &mut Vec<Summary>) -> Result<bool, Error> {
        out.append(&mut self.0.hours);
        Ok(true)
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(self.clone())
    }
}

impl Source for Rollup {
    fn select<'a>(&'a self, _: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let series = SelectedSeries { labels: self.0.labels.clone(), place: 0, batch: 0, cursor: self.fork() };
        Box::pin(async { Ok(SeriesSet { series: vec![series], warnings: Vec::new() }) })
    }
}

/// The sum of a graph's minutes from 10:00 to 11:05.
fn area(query: &str, rollup: RollupSeries) -> f64 {
    let (ast, engine, mut borders) =
        (parse(query, ParseOptions::all()).unwrap(), Engine::default(), Borders::default());
    let times = Times::Range(StepGrid { start: 10 * HOUR_MS, end: 11 * HOUR_MS + FIVE_MINUTES, step: 60_000 });
    borders.add(&engine.plan(&ast, times).unwrap().requests[0].matchers, DAY_MS);
    let result = futures::executor::block_on(engine.with_borders(borders).query(
        &Rollup(rollup),
        &ast,
        times,
        &Default::default(),
    ));
    let QueryValue::Matrix(series) = result.unwrap().value else { panic!("no matrix") };
    series[0].floats.iter().map(|(_, v)| v).sum()
}

#[test]
fn an_incident_of_twenty_minutes_keeps_its_area() {
    let errors = |n: i64| 60 * (n.clamp(610, 630) - 610);
    let [counter, restarted] =
        [scrapes(|n| 5000 + errors(n)), scrapes(|n| errors(n) + if n < 620 { 5000 } else { -540 })];
    let gauge = scrapes(|n| if (610..630).contains(&n) { 7 } else { 0 });
    let up = scrapes(|n| i64::from(!(610..630).contains(&n)));
    for resolution in [FIVE_MINUTES, HOUR_MS] {
        for (query, rollup) in [
            ("rate(x[5m])", convert("x_total", &[(&counter, resolution)], of_floats)),
            ("(rate(x[5m]))", convert("x_total", &[(&restarted, resolution)], of_floats)),
            ("histogram_count(rate(x[5m]))", convert("x", &[(&counter, resolution)], of_histograms)),
            ("x / 7", convert("x", &[(&gauge, resolution)], of_floats)),
            ("1 - up", convert("up", &[(&up, resolution)], of_floats)),
        ] {
            let area = area(query, rollup);
            assert!((18.0..=22.0).contains(&area), "{query} at {resolution}: {area}");
        }
    }
}
