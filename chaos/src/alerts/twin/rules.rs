//! The rules on the runner's own sources, and when each alert is true.
//!
//! *Invariants:* missing samples can resolve these alerts, but cannot fire one without its cause.
//!
//! *Not here:* finding the mixins (`files`).

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

use super::plan::Profile;
use super::world::{Kind, SERVICE_JOBS, Source};
use crate::alerts::observations::Alert;

/// The prefix of the recorded metrics.
pub const RECORDED: &str = "slo:";
/// In intervals: the short and long window of a fast burn, and those of a slow one.
const WINDOWS: [i64; 4] = [4, 20, 5, 60];

/// When the cause of an alert was there.
#[derive(Debug, Clone)]
pub struct Truth {
    pub period: Range<i64>,
    /// The rule's longest range, in intervals.
    pub range: i64,
}

/// The rule file. Its editions differ in an annotation.
pub fn file(profile: Profile, edition: usize) -> Value {
    let group = |job: &str| {
        let rate = |name: &str, window| format!("rate({name}_total{{job=\"{job}\"}}[{}])", profile.text(window));
        let mut rules = Vec::new();
        for window in WINDOWS {
            let [all, errors, fast] = ["requests", "errors", "fast"].map(|name| rate(name, window));
            for (name, bad) in [("errors", errors), ("latency", format!("({all} - {fast})"))] {
                rules.push(json!({"record": format!("{RECORDED}{name}:{window}"), "expr": format!("{bad} / {all}")}));
            }
        }
        let burn = |name: &str| {
            let [a, b, c, d] = WINDOWS.map(|window| format!("{RECORDED}{name}:{window}{{job=\"{job}\"}}"));
            format!("({a} > 0.0144 and {b} > 0.0144) or ({c} > 0.006 and {d} > 0.006)")
        };
        let [all, errors, orders] = ["requests", "errors", "orders"].map(|name| rate(name, WINDOWS[0]));
        for (name, expr, wait) in [
            ("ErrorBudgetBurn", burn("errors"), 0),
            ("LatencyBudgetBurn", burn("latency"), 0),
            ("Errors", format!("{errors} > 0.01 * {all}"), 0),
            ("NoOrders", format!("{orders} == 0"), 0),
            ("Busy", format!("{all} > 500"), 0),
            ("Down", format!("up{{job=\"{job}\"}} == 0"), 1),
        ] {
            let annotations = json!({"edition": edition.to_string()});
            rules.push(json!({"alert": name, "expr": expr, "for": profile.text(wait), "annotations": annotations}));
        }
        json!({"name": job, "rules": rules})
    };
    json!({"groups": SERVICE_JOBS.map(group)})
}

/// For how many intervals its cause must last before an alert can be true on complete samples.
pub fn onset(alert: &Alert) -> i64 {
    if alert.name == "NoOrders" { WINDOWS[0] - 1 } else { 0 }
}

pub fn truths(sources: &BTreeMap<String, Source>) -> BTreeMap<Alert, Truth> {
    let ([short, .., long], mut truths) = (WINDOWS, BTreeMap::new());
    for (subject, source) in sources {
        let Some(incident) = &source.incident else { continue };
        let mut add = |name, period: &Range<i64>, range| {
            truths.insert(Alert::new(name, subject), Truth { period: period.clone(), range });
        };
        match source.kind {
            Kind::Service => {
                add("ErrorBudgetBurn", incident, long);
                add("LatencyBudgetBurn", incident, long);
                add("Errors", incident, short);
                add("NoOrders", incident, short);
                add("Busy", &source.present, short);
            }
            Kind::Fragile => add("Down", incident, 0),
            // From the mixin of the node exporter.
            Kind::Machine => add("NodeRAIDDiskFailure", incident, 0),
            Kind::Pod | Kind::Unwelcome => {}
        }
    }
    truths
}
