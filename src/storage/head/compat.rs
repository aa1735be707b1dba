//! Former public names of `head`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use std::io;

use crate::head::{Head, HeadPart, HeadPartKind, HeadReader, HeadSeries, WindowSnapshot};
use crate::model::{Matcher, TenantId, TimeRange};

pub(super) mod in_head {
    pub use crate::head::{HeadPartKind as Want, HeadUsage as Stats};
}

#[doc(hidden)]
impl Head {
    pub fn window_series(&self, window_start: i64, generation: u32) -> WindowSnapshot {
        self.window_snapshot(window_start, generation)
    }
}

#[doc(hidden)]
impl HeadPart {
    pub fn into_pieces(self) -> impl Iterator<Item = io::Result<Vec<u8>>> + Send {
        self.into_frames()
    }
}

/// These moved to [`HeadReader`].
#[doc(hidden)]
impl Head {
    pub fn chunks(&self, tenant: &TenantId) -> u64 {
        HeadReader::new(&mut &*self, tenant).chunks()
    }

    pub fn count(&self, tenant: &TenantId, matchers: &[Matcher]) -> u64 {
        HeadReader::new(&mut &*self, tenant).matching(matchers).len()
    }

    pub fn part<E>(
        &self,
        tenant: &TenantId,
        kind: HeadPartKind<'_>,
        matchers: &[Matcher],
        range: TimeRange,
        admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<HeadPart, E> {
        HeadReader::new(&mut &*self, tenant).part(kind, matchers, range, admit)
    }

    pub fn select_within<E>(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
        admit: impl FnMut(&HeadSeries) -> Result<(), E>,
    ) -> Result<Vec<HeadSeries>, E> {
        HeadReader::new(&mut &*self, tenant).select_within(matchers, range.into(), admit)
    }
}
