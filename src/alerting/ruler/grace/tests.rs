//! A property test of the grace period, with real queries over samples that have a gap.

use std::sync::Arc;

use futures::executor::block_on;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::alerting::replicated::definition::{Definition, GroupDefaults};
use crate::alerting::replicated::state::{Alert, RuleState, SlotGap};
use crate::config::Config;
use crate::config::scrape::Scraping;
use crate::promql::ParseOptions;
use crate::promql::exec::column::Sample;
use crate::promql::exec::control::CancelToken;
use crate::promql::exec::{Engine, EngineOptions, Times};
use crate::promql::memory::{MemorySource, Point};
use crate::rules::compiled::CompiledRule;
use crate::rules::file::{FileOptions, read_group};
use crate::rules::result::rule_samples;

/// When the node stops. All times of a case are in seconds.
const STOP: i64 = 1800;

#[derive(Debug, Clone, Copy)]
struct Case {
    downtime: i64,
    range: i64,
    hold: i64,
    interval: i64,
    scrape: i64,
    phase: i64,
}

impl Case {
    fn start(self) -> i64 {
        STOP + self.downtime
    }

    fn end(self) -> i64 {
        self.start() + self.range + self.hold + 600
    }

    /// `total` grows by one a second, and `fresh` becomes 1 during the gap.
    fn samples(self) -> MemorySource {
        let mut source = MemorySource::new();
        for t in (self.phase..self.end()).step_by(self.scrape as usize).filter(|t| !(STOP..self.start()).contains(t)) {
            for (name, value) in [("total", t + 1_000_000), ("fresh", i64::from(t > STOP))] {
                source
                    .append(&Labels::from_pairs([("__name__", name)]), t * 1000, 0, &Point::Float(value as f64))
                    .unwrap();
            }
        }
        source
    }

    /// The times at which an alert on `expr` fires or is resolved.
    fn changes(self, expr: &str) -> Vec<i64> {
        let Self { hold, interval, scrape, .. } = self;
        let text = format!("{{name: g, rules: [{{alert: A, expr: '{expr}', for: {hold}s}}]}}");
        let spec = read_group(&text, FileOptions::default()).unwrap();
        let rule = CompiledRule::compile_group(&spec, ParseOptions::default()).unwrap().remove(0);
        let defaults = GroupDefaults { interval_ms: interval * 1000, query_offset_ms: 0 };
        let definition = Arc::new(Definition::new(spec, defaults, ParseOptions::default()).unwrap());
        let (position, gap, missed, removed_series, log) = Default::default();
        let rules = vec![RuleState::default()];
        let mut group = RuleGroup { definition, version: 1, position, gap, missed, rules, removed_series, log };
        let scraping =
            Scraping::from_yaml(&format!("scrape_configs: [{{job_name: a, scrape_interval: {scrape}s}}]")).unwrap();
        let config = Config { scraping, ..Config::default() };
        let (engine, source, mut changes) = (Engine::new(EngineOptions::default()), self.samples(), Vec::new());
        for t in (STOP - hold - 3 * interval..self.end()).step_by(interval as usize) {
            let slot = t * 1000;
            if (STOP..self.start() - 10).contains(&t) && self.downtime > 60 {
                group.gap = Some(SlotGap { from: group.rules[0].evaluated_at.unwrap(), to: slot });
                continue;
            }
            let result = block_on(engine.query(&source, &rule.query, Times::Instant(slot), &CancelToken::default()));
            let present =
                rule_samples(result.unwrap().value).unwrap().into_iter().map(|sample| sample.labels).collect();
            let gap = Gap::of(
                &group,
                if t < STOP { 0 } else { self.start() * 1000 },
                &Jobs::of(&config),
                &[TenantId::anonymous()],
            );
            let mut alerts: Alerts =
                group.alerts_before(0).iter().map(|(labels, alert)| (labels.clone(), alert.times)).collect();
            let timing = rule.alert.as_ref().unwrap().timing;
            Grace::of(&group, 0, &rule.query, slot, gap.as_ref()).advance(&mut alerts, present, slot, timing).unwrap();
            changes.extend(
                alerts.values().filter(|times| [times.fired_at, times.resolved_at].contains(&Some(slot))).map(|_| t),
            );
            let alert = |times| Alert { times, result: Labels::empty(), value: Sample::Float(1.0) };
            group.rules[0].alerts = alerts.into_iter().map(|(labels, times)| (labels, alert(times))).collect();
            group.rules[0].evaluated_at = Some(slot);
        }
        changes
    }
}

#[test]
fn a_recorded_rate_is_doubted_like_its_query() {
    let text = "{name: g, rules: [{record: idle, expr: 'rate(total[5m])'}, {record: busy, expr: 1 - idle or busy}]}";
    let (spec, options) = (read_group(text, FileOptions::default()).unwrap(), ParseOptions::default());
    let definition = Definition::new(spec, GroupDefaults { interval_ms: 15_000, query_offset_ms: 0 }, options).unwrap();
    let gap = Gap {
        period: TimeRange::new(0, 240_000),
        jobs: Vec::new(),
        groups: vec![Arc::new(definition)],
        parse: options,
    };
    let doubt = Inputs { gap: &gap, recorded: BTreeMap::new() }.doubt(&parse("busy > 0.9", options).unwrap());
    assert_eq!(doubt.spurious_ms, 360_000);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_gap_resolves_nothing_pages_nobody_and_delays_no_fresh_condition(
        downtime in prop_oneof![1..70_i64, 70..400_i64, 400..1200_i64],
        (scrapes_in_range, hold) in (2..20_i64, prop_oneof![Just(0), 1..300_i64]),
        (interval, scrape, phase) in (15..120_i64, 10..60_i64, 0..60_i64),
    ) {
        let range = scrapes_in_range * scrape;
        let case = Case { downtime, range, hold, interval, scrape, phase };
        for expr in ["total > 0", &format!("rate(total[{range}s]) > 0.7")] {
            prop_assert!(matches!(case.changes(expr)[..], [fired] if fired < STOP), "{expr}");
        }
        for expr in ["absent(total)", &format!("1 - rate(total[{range}s]) > 0.3")] {
            prop_assert!(case.changes(expr).is_empty(), "{expr}");
        }
        let due = case.start() + scrape + hold + 2 * interval;
        prop_assert!(matches!(case.changes("fresh == 1")[..], [fired] if fired <= due));
        prop_assert_eq!(case.changes("fresh == 0").len(), 2, "a condition that has ended is resolved");
    }
}
