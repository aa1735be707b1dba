//! Former public names of `block`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_block {
    pub use crate::block::{
        AllocationCheck as Admit, EncodedBlock as Block, EncodedFile as BlockFile, FileBounds as FileStats,
        FileKind as Kind,
    };

    pub mod decimal {
        pub use crate::model::decimal::{Decimal, split};
    }
}

pub(super) mod in_schema {
    pub use crate::block::FileKind as Kind;
    pub use crate::model::time::date_of as partition_date;
}
