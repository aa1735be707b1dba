//! Text exposition of metrics: OpenMetrics 1.0 from the registry, or its conversion to Prometheus 0.0.4.
//!
//! *Invariants:* both formats hold the same samples. The Prometheus format cannot express units or exemplars.
//!
//! *Not here:* the metrics (`telemetry`), the route (`api`).

/// A text exposition format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exposition {
    /// `text/plain; version=0.0.4`
    Prometheus,
    /// `application/openmetrics-text; version=1.0.0`
    OpenMetrics,
}

impl Exposition {
    /// Picks the format preferred by the `Accept` header; the default is Prometheus.
    pub fn from_accept(accept: Option<&str>) -> Self {
        let (mut best, mut best_weight) = (Self::Prometheus, 0.0);
        for range in accept.unwrap_or_default().split(',') {
            let mut parts = range.split(';').map(str::trim);
            let exposition = match parts.next() {
                Some("application/openmetrics-text") => Self::OpenMetrics,
                Some("text/plain" | "text/*" | "*/*") => Self::Prometheus,
                _ => continue,
            };
            let weight = parts.find_map(|p| p.strip_prefix("q=")).map_or(1.0, |q| q.parse().unwrap_or(0.0));
            if weight > best_weight {
                (best, best_weight) = (exposition, weight);
            }
        }
        best
    }

    /// The `Content-Type` of the response.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Converts OpenMetrics text to Prometheus 0.0.4.
pub(super) fn to_prometheus(openmetrics: &str) -> String {
    let mut out = String::with_capacity(openmetrics.len());
    let mut help = None;
    for line in openmetrics.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ');
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            // A counter family's name includes `_total` in the Prometheus format, but not in OpenMetrics.
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            if let Some((_, help)) = help.take().filter(|(help_name, _)| *help_name == name) {
                out.extend(["# HELP ", name, suffix, " ", help, "\n"]);
            }
            out.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            out.extend([without_exemplar(line), "\n"]);
        }
    }
    out
}

/// Removes the samples whose `label` has a value other than `value` from OpenMetrics text.
pub fn filter_by_label(openmetrics: &str, label: &str, values: &[impl AsRef<str>]) -> String {
    // Quotes inside label values are escaped, so neither pattern can match there.
    let (first, later) = (format!("{{{label}=\""), format!(",{label}=\""));
    let is_expected = |rest: &str| values.iter().any(|value| rest.split('"').next() == Some(value.as_ref()));
    let is_other = |line: &str| {
        let found = line.split_once(&first).or_else(|| line.split_once(&later));
        !line.starts_with('#') && found.is_some_and(|(_, rest)| !is_expected(rest))
    };
    openmetrics.split_inclusive('\n').filter(|line| !is_other(line)).collect()
}

/// Strips the exemplar from a sample line.
fn without_exemplar(line: &str) -> &str {
    let (mut quoted, mut escaped) = (false, false);
    for (at, c) in line.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            '#' if !quoted => return line[..at].trim_end(),
            _ => {}
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_follows_the_weights_of_the_accept_header() {
        use Exposition::{OpenMetrics, Prometheus};
        let scraper = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.1";
        for (accept, expected) in [
            (None, Prometheus),
            (Some("*/*"), Prometheus),
            (Some("text/html"), Prometheus),
            (Some(scraper), OpenMetrics),
            (Some("application/openmetrics-text; version=1.0.0; q=0.2, text/plain; q=0.9"), Prometheus),
            (Some("application/openmetrics-text;q=x"), Prometheus),
        ] {
            assert_eq!(Exposition::from_accept(accept), expected, "{accept:?}");
        }
    }

    #[test]
    fn samples_of_other_tenants_are_removed() {
        let text = "\
# HELP a {tenant=\"x\"}
a 1
a{tenant=\"me\"} 2
a{tenant=\"me2\"} 3
a{b=\"1\",tenant=\"other\"} 4
a{b=\"1\",tenant=\"me\"} 5
a{b=\"1\",tenant=\"\"} 6
a{b=\",tenant=\\\"other\"} 7
# EOF
";
        let kept: Vec<&str> = text.lines().filter(|line| !line.ends_with(['3', '4', '6'])).collect();
        assert_eq!(filter_by_label(text, "tenant", &["me"]).lines().collect::<Vec<_>>(), kept);
    }

    #[test]
    fn converts_openmetrics_to_prometheus_text() {
        let openmetrics = "\
# HELP a_seconds Help me.
# TYPE a_seconds counter
# UNIT a_seconds seconds
a_seconds_total{x=\"# \\\" {\"} 1 # {trace=\"1\"} 0.5 1.0
# HELP b About b.
# TYPE b info
b_info{v=\"1\"} 1
# TYPE c unknown
c 2
# HELP h Sizes.
# TYPE h histogram
h_bucket{le=\"+Inf\"} 3
# EOF
";
        let prometheus = "\
# HELP a_seconds_total Help me.
# TYPE a_seconds_total counter
a_seconds_total{x=\"# \\\" {\"} 1
# HELP b_info About b.
# TYPE b_info gauge
b_info{v=\"1\"} 1
# TYPE c untyped
c 2
# HELP h Sizes.
# TYPE h histogram
h_bucket{le=\"+Inf\"} 3
";
        assert_eq!(to_prometheus(openmetrics), prometheus);
    }
}
