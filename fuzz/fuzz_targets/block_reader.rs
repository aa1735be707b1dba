#![no_main]
//! The block reader, with one file replaced by arbitrary bytes.

libfuzzer_sys::fuzz_target!(
    init: {
        // Replace libFuzzer's hook, which aborts on any panic: the reader catches the panics of the `parquet` crate,
        // so they are not findings. An uncaught panic still ends the run.
        std::panic::set_hook(Box::new(|panic| {
            let place = panic.location().map_or("", |l| l.file());
            if !["/parquet-", "/arrow-"].iter().any(|of| place.contains(of)) {
                eprintln!("{panic}");
            }
        }));
    },
    |data: &[u8]| {
        metrolith_fuzz::block::block_reader(data);
    }
);
