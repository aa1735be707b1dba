//! Guesses the format of a dump from its name and first bytes.

use std::ops::Range;

use super::lines::{UTF8_BOM, is_utf16};
use super::{Format, native, text};
use metrolith_formats::exposition::syntax::split_string;

const START_BYTES: usize = 64 << 10;

/// The years 1973 to 2286. A time in seconds is below this range, and one in microseconds is above it.
const PLAUSIBLE_MS: Range<f64> = 1e11..1e13;

impl Format {
    /// Guesses the format from the file name and the first 64 KiB. Never guesses CSV.
    ///
    /// Text is OpenMetrics if the extension is `.om` or `.openmetrics` or if it has an `# EOF` line, and Prometheus
    /// text otherwise. If a timestamp in `start` is implausible in that format's unit, the result is `None`, so that
    /// the user has to name the format.
    pub fn detect(file_name: &str, start: &[u8], has_eof_line: bool) -> Option<Self> {
        let is_cut = start.len() >= START_BYTES;
        let is_open_metrics = has_eof_line || has_open_metrics_extension(file_name);
        let start = &start[..start.len().min(START_BYTES)];
        if is_utf16(start) {
            // Always return a format, so that `decode` runs and reports the unsupported encoding.
            let ascii: Vec<u8> = start.iter().copied().filter(|b| (1..128).contains(b)).collect();
            return Some(detect_text(&ascii, is_cut, is_open_metrics).unwrap_or(Self::PrometheusText));
        }
        if native::is_native(start) {
            return Some(Self::Native);
        }
        detect_text(start.strip_prefix(UTF8_BOM).unwrap_or(start), is_cut, is_open_metrics)
    }
}

fn has_open_metrics_extension(file_name: &str) -> bool {
    let name = file_name.to_ascii_lowercase();
    let name = [".gz", ".zst", ".zstd"].iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(&name);
    name.ends_with(".om") || name.ends_with(".openmetrics")
}

fn detect_text(start: &[u8], is_cut: bool, is_open_metrics: bool) -> Option<Format> {
    let mut lines: Vec<&[u8]> = start.split(|b| *b == b'\n').map(<[u8]>::trim_ascii).collect();
    if lines.iter().any(|line| is_json_line(line)) {
        return Some(Format::JsonLines);
    }
    if is_cut {
        // The last line may be cut inside its timestamp, which would then seem to have another unit.
        lines.pop();
    }
    // One element per sample line, with its timestamp as written, if it has one.
    let samples: Vec<Option<f64>> = lines.iter().filter_map(|line| text::raw_time(line)).collect();
    let mut times = samples.iter().flatten();
    if is_open_metrics {
        let is_text = !samples.is_empty() || lines.iter().any(|line| line.starts_with(b"# "));
        (is_text && times.all(|seconds| seconds * 1000.0 < PLAUSIBLE_MS.end)).then_some(Format::OpenMetrics)
    } else {
        (!samples.is_empty() && times.all(|ms| PLAUSIBLE_MS.contains(ms))).then_some(Format::PrometheusText)
    }
}

/// A sample with a quoted metric name also starts with `{"`, but no colon follows that string.
fn is_json_line(line: &[u8]) -> bool {
    let after_key = line.strip_prefix(b"{").and_then(|rest| split_string(rest.trim_ascii_start()).ok());
    after_key.is_some_and(|(_, rest)| rest.trim_ascii_start().starts_with(b":"))
}
