//! CSV as in RFC 4180: the metric name, the other labels as a JSON object, an RFC 3339 time and the value.

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::text::Syntax;
use metrolith_model::number::format_json;
use metrolith_model::{Labels, METRIC_NAME};

/// 0000-01-01T00:00:00Z. RFC 3339 has no earlier time, and `jiff` has none after the year 9999.
const EARLIEST_MS: i64 = -62_167_219_200_000;

pub(super) struct Csv;

impl Syntax for Csv {
    const HEADER: &str = "metric,labels,timestamp,value\r\n";
    const FOOTER: &str = "";
    const HISTOGRAMS: &str = "native histogram samples (CSV has no form for them)";

    fn prefix(labels: &Labels) -> Result<String, &'static str> {
        let others = labels.iter().filter(|(name, _)| *name != METRIC_NAME);
        let object: Map<String, Value> = others.map(|(name, value)| (name.to_owned(), value.into())).collect();
        Ok(format!("{},{},", field(labels.metric()), field(&Value::Object(object).to_string())))
    }

    fn sample(t: i64, value: f64) -> Result<String, &'static str> {
        // Write `Inf`, because `+Inf` makes DuckDB read the whole column as text.
        let value = if value == f64::INFINITY { "Inf".to_owned() } else { format_json(value) };
        match Timestamp::from_millisecond(t) {
            Ok(time) if t >= EARLIEST_MS => Ok(format!("{time:.3},{value}\r\n")),
            _ => Err("samples outside the years 0 to 9999 (RFC 3339 has no form for their times)"),
        }
    }
}

/// Formats a text field. Text that starts like a formula is prefixed with `'`, so that a metric name cannot make a
/// spreadsheet fetch a URL or run a program. Text that already starts with `'` gets the prefix too, so that different
/// names stay different.
fn field(text: &str) -> String {
    const GUARDED: [char; 9] = ['=', '+', '-', '@', '＝', '＋', '－', '＠', '\''];
    // Spreadsheets skip leading white space before they look for a formula.
    let is_guarded = text.starts_with(|c: char| GUARDED.contains(&c) || c.is_whitespace() || c.is_control());
    let guard = if is_guarded { "'" } else { "" };
    // In some locales a semicolon or tab separates cells, and the text after it could be a formula.
    if text.contains([',', '"', '\r', '\n', ';', '\t']) {
        format!("\"{guard}{}\"", text.replace('"', "\"\""))
    } else {
        format!("{guard}{text}")
    }
}
