#![no_main]
//! Peer messages and meta commands.

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    metrolith_fuzz::peer::peer_messages(data);
});
