//! Decodes the chunks of Prometheus' TSDB, as they come in its blocks and in answers to remote read.
//!
//! *Invariants:* malformed bytes give an error, never a panic.
//!
//! *Not here:* encoding them (`prometheus`), the files that hold them (`transfer::tsdb`).

mod codes;
mod floats;
mod histograms;

use crate::Columns;
pub use codes::Decoded;
use histograms::Variant;

/// Replaces `out` with the samples in the data of a chunk. Their timestamps never descend, but may repeat.
pub fn decode(encoding: u8, data: &[u8], out: &mut Columns) -> Decoded<()> {
    out.clear();
    match encoding {
        1 => floats::decode_xor(data, out),
        2 => histograms::decode(data, Variant { is_integer: true, has_starts: false }, out),
        3 => histograms::decode(data, Variant { is_integer: false, has_starts: false }, out),
        4 => floats::decode_xor2(data, out),
        5 => histograms::decode(data, Variant { is_integer: true, has_starts: true }, out),
        6 => histograms::decode(data, Variant { is_integer: false, has_starts: true }, out),
        0xff => Err("the chunk is downsampled, but its block is not".into()),
        _ => Err(format!("chunk encoding {encoding} is not supported")),
    }?;
    if out.timestamps.is_sorted() { Ok(()) } else { Err("the timestamps go backwards".into()) }
}
