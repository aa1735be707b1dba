#![no_main]
//! The index, tombstones and chunks of a Prometheus TSDB block.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::transfer::tsdb::decode_arbitrary(data);
});
