//! Compares the number of samples of every series, day by day.
//!
//! *Invariants:* a query covers one metric and at most one day, so its size does not grow with the range. Series are
//! compared one by one, so a surplus in one cannot hide a loss in another. Days are passed over only if
//! they are known to be empty.
//!
//! *Not here:* values (`values`), requests (`system`).

use std::collections::BTreeSet;

use super::report::{Differences, Report};
use super::{Comparison, Window};
use crate::cli::server::Refusal;
use crate::cli::units;
use metrolith_catalog::store::layout::date_of;
use metrolith_model::cold::Tree;
use metrolith_model::hours::{ceil_hour, floor_hour};
use metrolith_model::time::DAY_MS;
use metrolith_model::{METRIC_NAME, Matcher};

/// The longest span that one request may declare empty. Mimir can be set to shorten longer requests without a word, and
/// VictoriaMetrics ignores the times of those over 40 days.
pub(super) const MAX_SPAN_MS: i64 = 30 * DAY_MS;

/// Numbers in the old system and in Metrolith.
#[derive(Default)]
struct Totals {
    series: [usize; 2],
    samples: [u64; 2],
    /// Whether the range was moved onto whole hours.
    is_rounded: bool,
}

impl Comparison<'_> {
    pub(super) fn compare_counts(&self, matchers: &[Matcher], report: &mut Report) -> anyhow::Result<()> {
        let Window { start, end } = self.window;
        let mut follows_data = false;
        for span in split(self.window, MAX_SPAN_MS) {
            let share = (span.start - start) as f64 / (end - start) as f64;
            report.progress.update(Some(share), || format!("counting {}", date_of(span.start)));
            // Amid data, the question would be costly and in vain.
            if !follows_data && self.is_empty(matchers, span)? {
                continue;
            }
            for day in split(span, DAY_MS) {
                match self.metrics(matchers, day) {
                    Ok(metrics) => {
                        follows_data = !metrics.is_empty();
                        self.compare_day(&metrics, matchers, day, report)?;
                    }
                    Err(e) => report.omit_refused(&date_of(day.start), e)?,
                }
            }
        }
        Ok(())
    }

    fn is_empty(&self, matchers: &[Matcher], span: Window) -> anyhow::Result<bool> {
        match self.metrics(matchers, span) {
            Ok(metrics) => Ok(metrics.is_empty()),
            // The span may be over a limit. If the refusal has another cause, its days report it.
            Err(e) if e.is::<Refusal>() => Ok(false),
            Err(e) => Err(e.context(date_of(span.start))),
        }
    }

    fn metrics(&self, matchers: &[Matcher], day: Window) -> anyhow::Result<Vec<String>> {
        let mut names = BTreeSet::of(self.old.metrics(matchers, day)?);
        if !self.args.ignore_extra {
            names.extend(self.new.metrics(matchers, day)?);
        }
        Ok(Vec::from_iter(names))
    }

    fn compare_day(
        &self,
        metrics: &[String],
        matchers: &[Matcher],
        day: Window,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let (date, mut totals, mut differences) = (date_of(day.start), Totals::default(), Differences::default());
        let (mut done, mut verdict) = (0, "equal");
        let share = |done: usize| {
            let of_day = (day.end - day.start) as f64 * done as f64 / metrics.len().max(1) as f64;
            ((day.start - self.window.start) as f64 + of_day) / (self.window.end - self.window.start) as f64
        };
        report.progress.update(Some(share(0)), || format!("counting {date}"));
        let ask = |metric: &String| self.compare_metric(metric, matchers, day);
        self.for_each(metrics, ask, |metric, answer| {
            done += 1;
            report.progress.update(Some(share(done)), || format!("counting {date}: {metric}"));
            let (of_metric, descriptions) = match answer {
                Ok(answer) => answer,
                Err(e) => {
                    verdict = "incomplete";
                    return report.omit_refused(&format!("{date}: {metric}"), e);
                }
            };
            totals.is_rounded |= of_metric.is_rounded;
            for side in 0..2 {
                totals.series[side] += of_metric.series[side];
                totals.samples[side] += of_metric.samples[side];
            }
            differences.add(descriptions, self.args.examples);
            Ok(())
        })?;
        let [old, new] = [0, 1].map(|side| format!("{} series, {} samples", totals.series[side], totals.samples[side]));
        if totals.is_rounded {
            let [start, end] = [day.whole_hours().start, day.whole_hours().end].map(units::time);
            report.print(&format!("{date}: counted from {start} to {end} where only rollups are left"))?;
        }
        report.has_data |= totals.series[0] > 0;
        match differences.count {
            0 if totals.series[0] == 0 => Ok(()),
            0 => report.print(&format!("{date}: {verdict}: {old}")),
            _ => report.differ(&format!("{date}: differs: {old} in the old system; {new} in Metrolith"), &differences),
        }
    }

    /// Returns the totals of a metric, and a description of each series that differs.
    fn compare_metric(&self, metric: &str, matchers: &[Matcher], day: Window) -> anyhow::Result<(Totals, Vec<String>)> {
        let matchers = [&[Matcher::equal(METRIC_NAME, metric)], matchers].concat();
        let (mut new, day, is_rounded) = match self.new.samples(&matchers, day) {
            Err(e) if self.new.needs_whole_hours(&e) => {
                (self.new.samples(&matchers, day.whole_hours())?, day.whole_hours(), true)
            }
            new => (new?, day, false),
        };
        let old = self.old.samples(&matchers, day)?;
        new.retain(|labels, _| old.contains_key(labels) || !(self.args.ignore_extra || self.new.has_own_label(labels)));
        let all = old.keys().chain(new.keys().filter(|labels| !old.contains_key(*labels)));
        let descriptions = all.filter_map(|labels| {
            let text = match [&old, &new].map(|counts| counts.get(labels).copied().unwrap_or(0)) {
                [old, new] if old == new => return None,
                [old, 0] => format!("missing in Metrolith ({old} samples)"),
                [0, new] => format!("only in Metrolith ({new} samples)"),
                [old, new] => format!("{old} samples in the old system, {new} in Metrolith"),
            };
            Some(format!("{}: {text}", labels.to_builder().set(METRIC_NAME, metric).build()))
        });
        let totals =
            Totals { series: [old.len(), new.len()], samples: [old.values().sum(), new.values().sum()], is_rounded };
        Ok((totals, descriptions.collect()))
    }
}

/// Cuts `window` at the multiples of `length_ms`.
pub(super) fn split(Window { start, end }: Window, length_ms: i64) -> impl Iterator<Item = Window> {
    let cuts = (start - start.rem_euclid(length_ms)..end).step_by(length_ms as usize);
    cuts.map(move |cut| Window { start: start.max(cut), end: end.min(cut + length_ms) })
}

impl Window {
    /// The whole hours inside, because an import may have begun at the same time. If there are none, those around.
    fn whole_hours(self) -> Self {
        let inside = Self { start: ceil_hour(self.start), end: floor_hour(self.end) };
        if inside.start < inside.end {
            inside
        } else {
            Self { start: floor_hour(self.start), end: ceil_hour(self.end) }
        }
    }
}
