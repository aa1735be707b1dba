//! Generates samples for `metrolith import --generate`. Each day is a separate source of the import.
//!
//! *Invariants:* a sample depends only on its series and time, so days can be generated in any order. Each target has
//! its own scrape offset. Of its series, a third are busy counters, a third are counters that seldom move, and the rest
//! are gauges. Counters restart every 9 to 40 days.

use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{Context, ensure};

use super::Args;
use super::blocks::BlockUploader;
use super::source::{ImportSource, SourceSummary, id_of, with_defaults};
use crate::cli::query::time;
use metrolith_catalog::store::layout::date_of;
use metrolith_env::{Clock, SystemClock};
use metrolith_model::cold::{ColdSort, Tree};
use metrolith_model::time::DAY_MS;
use metrolith_model::{Columns, Labels, TimeRange};
use metrolith_storage::block::order;

const METRICS: [&str; 3] = ["generated_requests_total", "generated_errors_total", "generated_queue_length"];
const SERIES_PER_TARGET: u32 = 100;
const JOBS: u32 = 10;

struct GeneratedDay {
    /// The number and labels of each series, in block order.
    series: Rc<[(u32, Labels)]>,
    start: i64,
    interval_ms: i64,
}

pub(super) fn sources<'a>(args: &Args, series: u32) -> anyhow::Result<Vec<Box<dyn ImportSource + 'a>>> {
    let interval_ms = time::duration_ms(&args.interval).context("--interval")?;
    ensure!((1000..=DAY_MS).contains(&interval_ms), "--interval must be between 1s and 1d");
    ensure!(series > 0, "--generate must be at least 1");
    ensure!((1..=3650).contains(&args.days), "--days must be between 1 and 3650");
    let labels = |n: u32| {
        let (metric, target, path) =
            (METRICS[n as usize % METRICS.len()], n / SERIES_PER_TARGET, n % SERIES_PER_TARGET);
        let (job, instance) = (format!("job-{}", target % JOBS), format!("host-{target}:9100"));
        let pairs = [("__name__", metric), ("job", &job), ("instance", &instance), ("path", &format!("/api/{path}"))];
        (n, with_defaults(&Labels::from_pairs(pairs), &args.default_labels()))
    };
    let mut series: Vec<(u32, Labels)> = (0..series).map(labels).collect();
    series.cold_sort_by(|a, b| order::compare(&a.1, &b.1));
    let (series, today): (Rc<[_]>, _) = (series.into(), SystemClock::new().now_ms() / DAY_MS);
    let day = |day| {
        Box::new(GeneratedDay { series: Rc::clone(&series), start: day * DAY_MS, interval_ms }) as Box<dyn ImportSource>
    };
    Ok((today - i64::from(args.days)..today).map(day).collect())
}

/// A hash of two numbers (the finaliser of SplitMix64).
fn noise(a: u64, b: u64) -> u64 {
    let x = a.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(b);
    let x = (x ^ x >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let x = (x ^ x >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ x >> 31
}

impl GeneratedDay {
    fn samples(&self, series: u32, range: TimeRange) -> Columns {
        let (n, target, interval) = (u64::from(series), u64::from(series / SERIES_PER_TARGET), self.interval_ms as u64);
        let (offset, rate) = (noise(target, 0) % interval, 2 + noise(n, 0) % 200);
        let lifetime = (9 + noise(target, 1) % 32) * DAY_MS as u64 / interval;
        let scrapes = (range.start as u64 - offset).div_ceil(interval)..=(range.end as u64 - offset) / interval;
        let value = |scrape: u64| match series as usize % METRICS.len() {
            0 => scrape % lifetime * rate + noise(n, scrape) % rate,
            1 => scrape % lifetime / (5 * rate),
            _ => noise(n, scrape / 8) % rate,
        };
        let (timestamps, values) =
            scrapes.map(|scrape| ((scrape * interval + offset) as i64, value(scrape) as f64)).unzip();
        Columns { timestamps, values, ..Columns::default() }
    }
}

impl ImportSource for GeneratedDay {
    fn name(&self) -> String {
        date_of(self.start)
    }

    fn id(&self) -> String {
        let first = self.series.first().map_or("", |(_, labels)| labels.canonical());
        id_of(&["generated", &format!("{} {} {}", self.start, self.interval_ms, self.series.len()), first])
    }

    fn weight(&self) -> u64 {
        self.series.len() as u64 * (DAY_MS / self.interval_ms) as u64
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let (range, metrics) =
            (TimeRange::new(self.start, self.start + DAY_MS - 1), BTreeSet::of(METRICS.map(str::to_owned)));
        let (series, samples) = (self.series.len() as u64, self.weight());
        Ok(SourceSummary { range, series, samples, bytes: 0, metrics: Some(metrics), problems: Vec::new() })
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        for start in (self.start..self.start + DAY_MS).step_by(uploader.period_ms as usize) {
            report((start - self.start) as f64 / DAY_MS as f64);
            for (n, labels) in self.series.iter() {
                uploader.push(labels, self.samples(*n, uploader.period_of(start)))?;
            }
            uploader.end_block()?;
        }
        Ok(())
    }
}
