//! Formats query results as aligned tables or CSV.
//!
//! *Invariants:* values appear as the server wrote them; a missing value is an empty cell in CSV and `–` in a table.

use std::collections::BTreeMap;

use super::response::{ParsedResult, TextSeries};
use super::time;
use crate::cli::columns::{aligned, printable};

/// Formats an aligned table. An instant result has a row per series and a column per label. A range result has a row
/// per step and a column per series, split into several tables that each fit `width`.
pub(super) fn table(result: &ParsedResult, width: usize) -> String {
    if result.series.is_empty() {
        return "no series\n".to_owned();
    }
    if result.ranged { ranged(result, width) } else { instant_table(result) }
}

fn instant_table(result: &ParsedResult) -> String {
    let names = result.label_names();
    let mut rows = vec![
        names.iter().map(|n| if *n == "__name__" { "METRIC".to_owned() } else { (*n).to_owned() }).collect::<Vec<_>>(),
    ];
    rows[0].push("VALUE".to_owned());
    for series in &result.series {
        let mut row: Vec<String> = names.iter().map(|name| label(series, name).to_owned()).collect();
        row.push(series.points.last().map_or(String::new(), |p| p.value.clone()));
        rows.push(row);
    }
    aligned(&rows)
}

fn ranged(result: &ParsedResult, width: usize) -> String {
    let mut out = String::new();
    for (at, series) in result.series.iter().enumerate() {
        out.push_str(&format!("{:>4}  {}\n", format!("#{}", at + 1), series.name()));
    }
    // Keyed by integer milliseconds, because a float cannot be a map key.
    let mut steps: BTreeMap<i64, Vec<&str>> = BTreeMap::new();
    for (at, series) in result.series.iter().enumerate() {
        for point in &series.points {
            let row = steps
                .entry((point.seconds * 1000.0).round() as i64)
                .or_insert_with(|| vec!["–"; result.series.len()]);
            row[at] = &point.value;
        }
    }
    let column_width = |at: usize| {
        let values = steps.values().map(|row| row[at].chars().count());
        values.max().unwrap_or(0).max(format!("#{}", at + 1).len()) + 2
    };
    let (mut from, time_width) = (0, 25);
    while from < result.series.len() {
        let (mut to, mut used) = (from, time_width);
        while to < result.series.len() && (to == from || used + column_width(to) <= width) {
            used += column_width(to);
            to += 1;
        }
        let mut rows = vec![vec!["TIME".to_owned()]];
        rows[0].extend((from..to).map(|at| format!("#{}", at + 1)));
        for (ms, values) in &steps {
            let mut row = vec![time::format_utc(*ms as f64 / 1000.0)];
            row.extend(values[from..to].iter().map(|v| (*v).to_owned()));
            rows.push(row);
        }
        out.push('\n');
        out.push_str(&aligned(&rows));
        from = to;
    }
    out
}

/// `time,value,<labels…>`, a line per sample; times are Unix seconds. A label named `time` or `value` gets the prefix
/// `label_`, as often as it takes to make its column unique.
pub(super) fn csv(result: &ParsedResult) -> String {
    let names = result.label_names();
    let mut out = String::from("time,value");
    for name in &names {
        let mut column = (*name).to_owned();
        while matches!(*name, "time" | "value") && names.contains(&column.as_str()) {
            column.insert_str(0, "label_");
        }
        out.push(',');
        out.push_str(&csv_field(&column));
    }
    out.push('\n');
    for series in &result.series {
        let labels: String = names.iter().map(|name| format!(",{}", csv_field(label(series, name)))).collect();
        for point in &series.points {
            out.push_str(&format!("{},{}{labels}\n", point.seconds, csv_field(&point.value)));
        }
    }
    out
}

fn label<'s>(series: &'s TextSeries, name: &str) -> &'s str {
    series.labels.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
}

/// Formats an RFC 4180 field on one line. Text that starts like a formula is prefixed with `'`, so that a label cannot
/// make a spreadsheet fetch a URL or run a program. Numbers are unchanged.
fn csv_field(text: &str) -> String {
    const FORMULA_PREFIXES: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
    let is_formula =
        text.trim_start().starts_with(FORMULA_PREFIXES) && text.chars().count() > 1 && text.parse::<f64>().is_err();
    let text = format!("{}{}", if is_formula { "'" } else { "" }, printable(text));
    // In some locales a semicolon separates cells, and the text after it could be a formula.
    if text.contains([',', '"', ';']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_formula_stays_text_wherever_a_spreadsheet_would_start_it() {
        assert_eq!([" =1+1", "a;=1+1", "-1"].map(super::csv_field), ["' =1+1", "\"a;=1+1\"", "-1"]);
    }
}
