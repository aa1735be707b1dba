#![no_main]
//! An `alertmanager.yml`, an upload of one, or a list of matchers.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::testkit::alertmanager_config::load_arbitrary(data);
});
