#![no_main]
//! A notification template.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::testkit::notification_template::render_arbitrary(data);
});
