//! Tests that batches change no answer.

use futures::executor::block_on;
use futures::future::BoxFuture;

use crate::batches::{BatchSource, Delivery, NextBatch, SelectKind, Selected, SeriesBatches};
use crate::exec::control::CancelToken;
use crate::exec::helpers::Helpers;
use crate::exec::result::QueryStats;
use crate::exec::{Engine, EngineOptions, Times};
use crate::memory::{MemorySource, Point};
use crate::source::{SelectRequest, SelectedSeries, SeriesSet, Source};
use crate::{ParseOptions, parse};
use metrolith_model::error::Error;
use metrolith_model::{Labels, StepGrid};

const SERIES: u32 = 17;
const RANGE: Times = Times::Range(StepGrid { start: 30_000, end: 90_000, step: 30_000 });

/// Has a reading order that is not label order.
struct TestSource {
    all: MemorySource,
    /// The places per batch; `None` to answer whole.
    batch: Option<u32>,
}

/// Restarts once, in place of its second batch.
struct TestBatches {
    all: Vec<SelectedSeries>,
    batch: u32,
    next: u32,
    has_restarted: bool,
}

impl SeriesBatches for TestBatches {
    fn next(&mut self) -> Result<NextBatch, Error> {
        if self.next > 0 && !std::mem::replace(&mut self.has_restarted, true) {
            return Ok(NextBatch::Restart);
        }
        let places = self.next..self.next + self.batch;
        self.next = places.end;
        let series = self.all.iter().filter(|s| places.contains(&s.place)).map(SelectedSeries::fork).collect();
        let set = SeriesSet { series, warnings: Vec::new() };
        Ok(if places.start < SERIES { NextBatch::Series(set) } else { NextBatch::End })
    }

    fn rewind(&mut self) {
        self.next = 0;
    }
}

impl BatchSource for TestSource {
    fn select_as<'a>(
        &'a self,
        request: &'a SelectRequest,
        _: SelectKind,
        delivery: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>> {
        Box::pin(async move {
            let mut set = self.all.select(request).await?;
            for (n, series) in (0u32..).zip(&mut set.series) {
                series.place = (n * 7 + 5) % SERIES;
            }
            let Some(batch) = self.batch.filter(|_| delivery != Delivery::Whole) else { return Ok(set.into()) };
            let batches = TestBatches { all: set.series, batch, next: 0, has_restarted: false };
            Ok(Selected { set: SeriesSet::default(), batches: Some(Box::new(batches)) })
        })
    }
}

/// Without their names, `b` differs from all of `a`, and `c` equals one.
fn source(batch: Option<u32>) -> TestSource {
    let mut all = MemorySource::new();
    let others = [("b", 20, ""), ("b", 21, ""), ("c", 3, ""), ("d", 1, ""), ("d", 2, "counter")];
    for (name, n, kind) in (0..12).map(|n| ("a", n, "")).chain(others) {
        let (group, number) = ((n * 5 % 4).to_string(), n.to_string());
        let pairs = [("__name__", name), ("__type__", kind), ("n", &number), ("o", &group)];
        let labels = Labels::from_pairs(pairs.into_iter().filter(|(_, value)| !value.is_empty()));
        for i in 0..7 {
            all.append(&labels, i * 15_000, 0, &Point::Float((i * i) as f64 * 3.7f64.powi(n))).unwrap();
        }
    }
    TestSource { all, batch }
}

/// All that a client can see. `Debug` prints floats exactly.
fn answer(engine: &Engine, source: &TestSource, query: &str, times: Times) -> String {
    let plan = engine.plan(&parse(query, ParseOptions::all()).unwrap(), times).unwrap();
    let cancel = CancelToken::default();
    let fetched = block_on(engine.select(source, &plan, |_| true, &cancel)).unwrap();
    let result = engine.evaluate_selected(&plan, fetched, times, &cancel, None);
    let result = result.map(|r| (r.value, r.annotations, QueryStats { peak_samples: 0, ..r.stats }));
    format!("{result:?}")
}

#[test]
fn batches_and_restarts_change_no_answer() {
    let default = EngineOptions::default();
    let engines = [
        (Engine::new(default).with_helpers(Helpers::eager(1)), RANGE),
        (Engine::new(EngineOptions { count_samples: true, ..default }), Times::Instant(90_000)),
        (Engine::new(EngineOptions { delayed_name_removal: true, ..default }), Times::Instant(90_000)),
    ];
    let [whole, batched @ ..] = [None, Some(1), Some(6)].map(source);
    for shape in [
        "sum(increase(X[1m]))",
        "avg by (o) (rate(X[1m]) * 2)",
        "stddev(-X)",
        "count by (o) (X)",
        "sum(rate(X[1m])) / count(rate(X[1m]))",
        "-X",
        "X + X",
        "topk(2, X > bool 0)",
        "absent_over_time(X[1m])",
        "max_over_time(X[1m:10s])",
        "X[1m]",
    ] {
        for names in ["a", "a|b", "a|c", "d", "none"] {
            let query = shape.replace('X', &format!("{{__name__=~\"{names}\"}}"));
            for (engine, times) in engines.iter().filter(|(_, times)| shape != "X[1m]" || *times != RANGE) {
                let expected = answer(engine, &whole, &query, *times);
                batched
                    .iter()
                    .for_each(|source| assert_eq!(answer(engine, source, &query, *times), expected, "{query}"));
            }
        }
    }
}
