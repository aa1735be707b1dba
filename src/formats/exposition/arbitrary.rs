//! What holds for any input, for the fuzz target and the property tests.
//!
//! *Invariants:* the parser does not panic and yields no stale marker, and expected series never change its result.
//!
//! *Not here:* agreement with Prometheus (`tests`).

use super::body::parse;
use super::entry::{Options, Sample, Visitor};
use super::families::convert;
use super::format::Format;
use metrolith_model::{Labels, is_stale};

/// The first byte chooses the options. The rest is parsed in every format.
pub fn parse_arbitrary(data: &[u8]) {
    let Some((flags, body)) = data.split_first() else { return };
    let [ignore_native_histograms, always_classic, convert_to_nhcb, start_timestamps, lenient] =
        [0, 1, 2, 3, 4].map(|bit| flags >> bit & 1 == 1);
    let options = Options { ignore_native_histograms, always_classic, convert_to_nhcb, start_timestamps, lenient };
    for format in [Format::Text, Format::OpenMetrics, Format::Protobuf] {
        let run = |expected: Vec<Vec<u8>>| {
            let mut recorder = Recorder { expected, samples: Vec::new() };
            (parse(format, body, options, &mut recorder), recorder.samples)
        };
        let unaided = run(Vec::new());
        let series = unaided.1.iter().map(|(text, _)| text.clone());
        assert_eq!(run(series.clone().collect()), unaided);
        assert_eq!(run(series.rev().collect()), unaided);
        drop(convert(format, body, &Labels::empty(), 1 << 20));
    }
}

struct Recorder {
    expected: Vec<Vec<u8>>,
    /// The series text and a description of each sample.
    samples: Vec<(Vec<u8>, String)>,
}

impl Visitor for Recorder {
    fn expected_series(&self) -> &[u8] {
        self.expected.get(self.samples.len()).map_or(&[], Vec::as_slice)
    }

    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        let Sample { series, is_expected, value, histogram, timestamp, start, exemplars } = *sample;
        assert_eq!(is_expected, series.text == self.expected_series());
        assert!(!is_stale(histogram.map_or(value, |h| h.sum)));
        let description = format!("{:?}", (series.labels()?, value, histogram, timestamp, start, exemplars));
        self.samples.push((series.text.to_vec(), description));
        Ok(())
    }
}
