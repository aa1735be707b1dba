#![no_main]
//! OTLP metrics, in protobuf and JSON.

libfuzzer_sys::fuzz_target!(|data: &[u8]| metrolith::ingest::decode::otlp::decode_arbitrary(data));
