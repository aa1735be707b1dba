#![no_main]
//! OpenMetrics, Prometheus text and the exports of VictoriaMetrics.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::transfer::dump::decode_arbitrary(data);
});
