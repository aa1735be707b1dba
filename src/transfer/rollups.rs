//! Reads rollups as JSON, one series per line. `format.md` describes the fields.
//!
//! *Invariants:* the order of keys does not matter.
//!
//! *Not here:* the fields' values (`block::rollup_line`), files (`cli`).

use std::io::BufRead;

use serde::de::IgnoredAny;

use metrolith_storage::block::RollupSeries;
use metrolith_storage::block::rollup_line::RollupLine;

/// How the name of a file of rollups ends, unless the user chose it.
pub const FILE_SUFFIX: &str = "rollups.jsonl.gz";
/// The fields that tell these lines from other JSON. VictoriaMetrics' lines have `metric` too.
const OWN_FIELDS: [&str; 3] = ["\"metrolith_rollup\"", "\"hours\"", "\"samples\""];

/// Whether a text that begins with `start` holds rollups.
pub fn is_rollups(start: &[u8]) -> bool {
    let Some(fields) = after(content(start), "{") else { return false };
    let fields = after_labels(fields).unwrap_or(fields);
    OWN_FIELDS.iter().any(|field| after(fields, field).is_some())
}

/// The fields that follow `metric`, if that is the first.
fn after_labels(fields: &[u8]) -> Option<&[u8]> {
    let labels = after(after(fields, "\"metric\"")?, ":")?;
    let mut values = serde_json::Deserializer::from_slice(labels).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    after(&labels[values.byte_offset()..], ",")
}

fn after<'a>(text: &'a [u8], token: &str) -> Option<&'a [u8]> {
    text.trim_ascii_start().strip_prefix(token.as_bytes())
}

/// Reads a line into the empty `line`, or all lines of an object that was indented, as by `jq`. False at the end.
pub fn read_line(mut input: impl BufRead, line: &mut Vec<u8>) -> std::io::Result<bool> {
    input.read_until(b'\n', line)?;
    let mut is_open = content(line) == b"{";
    while is_open {
        let start = line.len();
        is_open = input.read_until(b'\n', line)? > 0 && line[start] != b'}';
    }
    Ok(!line.is_empty())
}

/// Returns `None` for a blank line.
pub fn parse_line(line: &[u8]) -> Result<Option<RollupSeries>, String> {
    match content(line) {
        [] => Ok(None),
        json => serde_json::from_slice::<RollupLine>(json).map_err(|e| e.to_string())?.into_series().map(Some),
    }
}

fn content(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).trim_ascii()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use metrolith_model::{Histogram, ResetHint, Span, is_stale, stale_nan};

    /// The example of `format.md`, which later releases must go on reading.
    fn example() -> &'static str {
        include_str!("format.md").lines().find(|line| is_rollups(line.as_bytes())).unwrap()
    }

    #[test]
    fn a_line_keeps_every_bit() {
        let mut series = parse_line(example().as_bytes()).unwrap().unwrap();
        assert_eq!(serde_json::to_string(&RollupLine::of(&series)).unwrap(), example());
        let (t, values) = (series.hours[0].last_t, [-0.0, 5e-324, f64::MAX, f64::NEG_INFINITY, 0.1 + 0.2, stale_nan()]);
        values.into_iter().zip(1..).for_each(|(v, n)| series.tails.push_float(t + n, v));
        let (positive_spans, positive) = (vec![Span { offset: 1, length: 1 }], vec![0.5]);
        let h = Histogram { schema: -53, count: 0.5, sum: 7.0, positive_spans, positive, ..Histogram::default() };
        series
            .tails
            .push_histogram(t + 9, Arc::new(Histogram { custom_values: vec![2.5], reset_hint: ResetHint::Reset, ..h }));
        series.tails.set_last_start(3);
        let back = parse_line(&serde_json::to_vec(&RollupLine::of(&series)).unwrap()).unwrap().unwrap();
        assert_eq!(format!("{back:?}"), format!("{series:?}"));
        assert!(is_stale(back.tails.values[6]));
    }

    #[test]
    fn the_order_of_keys_and_indentation_do_not_matter() {
        let clean = format!("{:?}", parse_line(example().as_bytes()));
        for first in ["hours", "metric", "metrolith_rollup", "samples"] {
            let mut json: serde_json::Value = serde_json::from_str(example()).unwrap();
            json.sort_all_objects();
            let mut fields = Vec::from_iter(json.as_object().unwrap().clone());
            fields.sort_by_key(|(name, _)| name != first);
            let json = serde_json::Value::Object(fields.into_iter().collect());
            for text in [format!("{json}\n{json}"), format!("{json:#}\n{json:#}\n")] {
                assert!(is_rollups(text.as_bytes()), "{text}");
                let (mut input, mut line, mut read) = (text.as_bytes(), Vec::new(), Vec::new());
                while read_line(&mut input, &mut line).unwrap() {
                    read.push(format!("{:?}", parse_line(&std::mem::take(&mut line))));
                }
                assert_eq!(read, [clean.as_str(); 2]);
            }
        }
        assert!(!is_rollups(br#"{"metric":{"hours":"1","samples":"2"},"values":[1],"timestamps":[1]}"#));
    }

    #[test]
    fn an_inconsistent_line_is_rejected() {
        for (from, to, reason) in [
            ("rollup\":1", "rollup\":2", "version"),
            ("\"last_ts\":17", "\"last_ts\":18", "one hour"),
            ("\"ts\":17", "\"ts\":16", "none of the hours"),
            ("\"21.5\"", "\"21,5\"", "not a number"),
            ("__name__", "", "labels"),
            ("]}", "", "EOF"),
        ] {
            let error = parse_line(example().replace(from, to).as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
