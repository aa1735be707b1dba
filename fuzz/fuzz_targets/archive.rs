#![no_main]
//! The names of a shard's objects in the archive, or tenants' settings.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith::testkit::read_arbitrary_archive(data);
});
