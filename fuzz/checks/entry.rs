//! Checks the shard entry decoder with arbitrary bytes.

use metrolith::ingest::shard::entry::Command;
use metrolith::ingest::shard::release::decode_release;
use metrolith::ingest::shard::{apply_arbitrary_split, apply_arbitrary_totals, apply_arbitrary_update};
use metrolith::testkit::{apply_arbitrary_metadata, decode_arbitrary_saved};

/// Checks that decoding never panics and yields no more rows than bytes. Returns whether the entry decoded.
pub fn shard_entry(data: &[u8]) -> bool {
    let sections = match Command::decode(data) {
        Ok(Command::Append(sections)) => sections,
        Ok(_) => return true,
        Err(_) => {
            return apply_arbitrary_totals(data)
                || apply_arbitrary_split(data)
                || matches!(decode_release(data), Ok(Some(_)))
                || apply_arbitrary_update(data)
                || apply_arbitrary_metadata(data)
                || decode_arbitrary_saved(data);
        }
    };
    for section in &sections {
        // Every row must consume at least one byte, or an iterator could run long past the end of the input.
        assert!(section.new_series().take_while(Result::is_ok).count() <= data.len());
        assert!(section.floats().take_while(Result::is_ok).count() <= data.len());
        assert!(section.histograms().take_while(Result::is_ok).count() <= data.len());
        assert!(section.exemplars().take_while(Result::is_ok).count() <= data.len());
        assert!(section.metadata().take_while(Result::is_ok).count() <= data.len());
    }
    true
}
