#![no_main]
//! Input: a bag of deleted samples, before its compression.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::testkit::read_arbitrary_trash(data);
});
