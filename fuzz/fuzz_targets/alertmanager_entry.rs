#![no_main]
//! The Alertmanager's entries in the alerting group's log, or its section of a snapshot.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::testkit::apply_arbitrary_alertmanager_entries(data);
});
