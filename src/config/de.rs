//! Deserializers for the sections that have Prometheus' format.
//!
//! *Not here:* scalar settings (`value`), the file as a whole (`yaml`).

use std::time::Duration;

use serde::{Deserialize, Deserializer};

use super::value::SettingValue;

pub(super) fn duration<'de, D: Deserializer<'de>>(de: D) -> Result<Duration, D::Error> {
    let mut duration = Duration::ZERO;
    duration.set(&String::deserialize(de)?).map_err(serde::de::Error::custom)?;
    Ok(duration)
}
