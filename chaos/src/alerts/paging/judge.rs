//! Counts what one system got wrong.

use std::collections::BTreeMap;

use super::targets::{BUSY, DOWN, Failures};
use crate::alerts::observations::{Alert, Notification, Status};

/// A scrape may be answered this long after its timestamp.
const TIMEOUT_MS: i64 = 2000;
/// A notification may still tell of a condition that ended this long ago.
const AFTERMATH_MS: i64 = 30_000;

#[derive(Debug, Default, PartialEq)]
pub struct Counts {
    pub wrong_up: usize,
    pub missed: usize,
    pub untrue: usize,
    pub repeated: usize,
}

impl Counts {
    pub fn rows(&self) -> [(&'static str, usize); 4] {
        let Self { wrong_up, missed, untrue, repeated } = *self;
        [
            ("wrong values of up", wrong_up),
            ("missed pages", missed),
            ("false pages and resolutions", untrue),
            ("repeated pages", repeated),
        ]
    }

    pub fn judge_up(&mut self, failures: &Failures, target: usize, samples: &[(i64, f64)]) {
        let truth = |t: i64| f64::from(failures.get(&target).is_none_or(|period| !period.contains(&t)));
        self.wrong_up += samples.iter().filter(|(t, up)| *up != truth(*t) && *up != truth(t + TIMEOUT_MS)).count();
    }

    /// Built-in alerts are left out: they tell of the faults themselves.
    pub fn judge_pages(&mut self, failures: &Failures, notifications: &[Notification]) {
        let down = failures.iter().map(|(target, period)| (Alert::new(DOWN, target), period.clone()));
        let conditions: BTreeMap<_, _> = down.chain([(Alert::new(BUSY, ""), 0..i64::MAX)]).collect();
        let mut pages = BTreeMap::<&Alert, usize>::new();
        for Notification { alert, status, at, .. } in
            notifications.iter().filter(|call| !call.alert.name.starts_with("Metrolith"))
        {
            let period = conditions.get(alert).cloned().unwrap_or_default();
            match status {
                Status::Resolved => self.untrue += usize::from(period.contains(at)),
                Status::Firing if period.start <= *at && at - AFTERMATH_MS < period.end => {
                    *pages.entry(alert).or_default() += 1
                }
                Status::Firing => self.untrue += 1,
            }
        }
        self.missed = conditions.len() - pages.len();
        self.repeated = pages.values().map(|count| count - 1).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_mistake_is_counted() {
        let (failures, mut counts) = (Failures::from([(1, 10_000..20_000)]), Counts::default());
        counts.judge_up(&failures, 1, &[(0, 0.0), (9000, 0.0), (12_000, 1.0), (15_000, 0.0)]);
        let call = |(target, status, at)| Notification {
            alert: Alert::new(DOWN, target),
            node: String::new(),
            status,
            caller: [127, 0, 0, 1].into(),
            at,
        };
        let calls = [
            (1, Status::Firing, 11_000),
            (1, Status::Resolved, 12_000),
            (1, Status::Firing, 13_000),
            (2, Status::Firing, 50_000),
        ];
        counts.judge_pages(&failures, &calls.map(call));
        assert_eq!(counts, Counts { wrong_up: 2, missed: 1, untrue: 2, repeated: 1 });
    }
}
