#![no_main]
//! Alerts and silences in the JSON of Alertmanager's API v2.

libfuzzer_sys::fuzz_target!(|data: &[u8]| metrolith::api::http::decode_arbitrary_alerts(data));
