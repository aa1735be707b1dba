//! Former public names of `chunk`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use crate::chunk::bits::BitReader;
use crate::chunk::{ChunkCursor, Error};

pub(super) mod in_bits {
    pub use crate::chunk::bits::FreeBits as Free;
}

pub(super) mod in_prometheus {
    pub use crate::chunk::prometheus::{MAX_SAMPLES as SAMPLES, PrometheusEncoder as PrometheusChunks};
}

#[doc(hidden)]
impl<'a> BitReader<'a> {
    pub fn left(&self) -> usize {
        self.remaining()
    }

    pub fn overrun(&self, part: &'static str) -> Result<(), Error> {
        self.check_overrun(part)
    }
}

#[doc(hidden)]
impl ChunkCursor {
    pub fn samples_left(&self) -> usize {
        self.samples()
    }
}
