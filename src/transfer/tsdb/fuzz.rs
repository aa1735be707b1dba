//! The entry point for fuzzing the decoders of what a directory of TSDB blocks may hold: blocks, a head, rollups.

use super::file::Input;
use super::index::{Index, Symbols, find_list_of_all_series, parse_chunks};
use super::merge::{merge, trim};
use super::ranges::RangeSet;
use super::tombstones::Tombstones;
use super::{BlockMeta, Subset};
use metrolith_model::{Columns, Labels, TimeRange};

/// Feeds `bytes` to every decoder. A fuzzer cannot guess a CRC, so the decoders behind one are also called directly.
pub fn decode_arbitrary(bytes: &[u8]) {
    let _ = BlockMeta::parse("meta.json", bytes);
    let _ = Index::new(Input::in_memory(bytes))
        .and_then(|index| index.entries(&Labels::empty(), &Labels::empty(), &Subset::default()));
    let _ = find_list_of_all_series(&Input::in_memory(bytes), 0, bytes.len() as u64);
    for offset in [None, Some(0)] {
        if let Some(symbols) = Symbols::parse(bytes, offset) {
            let _ = symbols.pairs(&bytes[bytes.len() / 2..]);
        }
    }
    let _ = parse_chunks(bytes, &mut Vec::new());
    let _ = Tombstones::parse(bytes);
    super::head::replay_arbitrary(bytes);
    super::downsampled::convert_arbitrary(bytes);
    let _ = crate::rollups::parse_line(bytes);
    let (mut decoded, mut merged) = (Columns::default(), Columns::default());
    for encoding in 1..=6 {
        if metrolith_model::chunk::tsdb::decode(encoding, bytes, &mut decoded).is_ok() {
            trim(&mut decoded, TimeRange::all(), RangeSet::EMPTY);
            merge(&mut merged, &decoded);
        }
    }
    assert!(merged.timestamps.is_sorted_by(|a, b| a < b), "BUG: merged timestamps do not ascend");
}
