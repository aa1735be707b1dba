#![no_main]
//! An entry of `scrape_configs`.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::testkit::scrape_job::resolve_arbitrary(data);
});
