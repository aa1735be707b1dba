#![no_main]
//! Scraped and pushed bodies: Prometheus text, OpenMetrics and protobuf.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::testkit::parse_arbitrary_exposition(data);
});
