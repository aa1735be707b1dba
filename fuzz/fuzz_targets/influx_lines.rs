#![no_main]
//! Influx line protocol.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::ingest::decode::influx::decode_arbitrary(data);
});
