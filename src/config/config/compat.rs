//! Former public names of `config`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_config {
    pub use crate::config::LoadedConfig as Loaded;
}

pub(super) mod in_section {
    pub use crate::config::section::SettingsSection as Section;
}

pub(super) mod in_value {
    pub use crate::config::value::SettingValue as Value;
}
