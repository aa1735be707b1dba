//! OpenMetrics text for `promtool tsdb create-blocks-from openmetrics`.
//!
//! There are no `# TYPE` lines, and a metric recurs in each slice. promtool accepts both; a parser that insists on one
//! contiguous group per metric family does not. Quoted names need the promtool of Prometheus 3.

use super::text::Syntax;
use metrolith_model::labels::{is_legacy_label_name, is_legacy_metric_name};
use metrolith_model::number::format_json;
use metrolith_model::{Labels, METRIC_NAME};

pub(super) struct OpenMetrics;

impl Syntax for OpenMetrics {
    const HEADER: &str = "";
    const FOOTER: &str = "# EOF\n";
    const HISTOGRAMS: &str = "native histogram samples (OpenMetrics has no form for them)";

    fn prefix(labels: &Labels) -> Result<String, &'static str> {
        let (bare_name, mut items) = match labels.metric() {
            "" => return Err("samples of series without a metric name (OpenMetrics requires one)"),
            metric if is_legacy_metric_name(metric) => (metric, Vec::new()),
            metric => ("", vec![quoted(metric)]),
        };
        for (name, value) in labels.iter().filter(|(name, _)| *name != METRIC_NAME) {
            let name = if is_legacy_label_name(name) { name.to_owned() } else { quoted(name) };
            items.push(format!("{name}={}", quoted(value)));
        }
        Ok(if items.is_empty() { format!("{bare_name} ") } else { format!("{bare_name}{{{}}} ", items.join(",")) })
    }

    fn sample(t: i64, value: f64) -> Result<String, &'static str> {
        let time = seconds(t).ok_or("samples too far from 1970 (OpenMetrics would change their times)")?;
        Ok(format!("{} {time}\n", format_json(value)))
    }
}

/// OpenMetrics has only these three escapes.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// Formats a time as seconds that promtool converts back to exactly `t`.
///
/// promtool parses a float, multiplies it by 1000 and truncates, so it reads `1.001` as 1000 ms. Such a time gets an
/// extra tenth of a millisecond, which disappears whether a reader truncates or rounds.
fn seconds(t: i64) -> Option<String> {
    let reads_back = |text: &str| text.parse::<f64>().is_ok_and(|seconds| (seconds * 1000.0) as i64 == t);
    let (sign, ms) = (if t < 0 { "-" } else { "" }, t.unsigned_abs());
    let mut text = format!("{sign}{}.{:03}", ms / 1000, ms % 1000);
    if reads_back(&text) {
        return Some(text);
    }
    text.push('1');
    reads_back(&text).then_some(text)
}
