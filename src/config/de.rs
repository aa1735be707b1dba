//! Deserializers for the sections that have Prometheus' format.
//!
//! *Not here:* scalar settings (`value`), the file as a whole (`yaml`).

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer};

use crate::value::SettingValue;

pub(crate) fn duration<'de, D: Deserializer<'de>>(de: D) -> Result<Duration, D::Error> {
    let mut duration = Duration::ZERO;
    duration.set(&String::deserialize(de)?).map_err(serde::de::Error::custom)?;
    Ok(duration)
}

/// Reads an empty path as none, as Prometheus does.
pub(crate) fn optional_path<'de, D: Deserializer<'de>>(de: D) -> Result<Option<PathBuf>, D::Error> {
    Ok(Option::<PathBuf>::deserialize(de)?.filter(|path| !path.as_os_str().is_empty()))
}

/// Reads null as the default in JSON too.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(de: D) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(de)?.unwrap_or_default())
}
