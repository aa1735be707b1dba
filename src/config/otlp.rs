//! How OTLP metrics become series, in the format of Prometheus' `otlp` section.
//!
//! *Not here:* the translation (`ingest::decode::otlp`).

use serde::{Deserialize, Deserializer};

use crate::inline::with_defaults;

with_defaults! {
    /// The `otlp` section.
    pub struct Otlp {
        pub translation_strategy: TranslationStrategy = TranslationStrategy::UnderscoreEscapingWithSuffixes,
        /// Resource attributes that become labels of every series.
        #[serde(deserialize_with = "attribute_names")]
        pub promote_resource_attributes: Vec<String>,
        pub promote_all_resource_attributes: bool,
        /// Exceptions to `promote_all_resource_attributes`.
        #[serde(deserialize_with = "attribute_names")]
        pub ignore_resource_attributes: Vec<String>,
        /// The resource attributes that make `instance` where `service.instance.id` is missing. Without any of them,
        /// it is made of the whole resource.
        #[serde(deserialize_with = "attribute_names")]
        pub instance_from_attributes: Vec<String>,
        /// Whether `target_info` also has the attributes that `job` and `instance` are made of.
        pub keep_identifying_resource_attributes: bool,
        /// Whether series get `otel_scope_*` labels. `None` means yes, once all nodes of the cluster would add them.
        pub promote_scope_metadata: Option<bool>,
        /// Whether histograms with explicit bounds become native histograms with custom buckets.
        pub convert_histograms_to_nhcb: bool,
        /// Whether a label name that begins with a single underscore gets the prefix `key`.
        pub label_name_underscore_sanitization: bool = true,
        pub label_name_preserve_multiple_underscores: bool = true,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum TranslationStrategy {
    UnderscoreEscapingWithSuffixes,
    UnderscoreEscapingWithoutSuffixes,
    NoUTF8EscapingWithSuffixes,
    NoTranslation,
}

impl TranslationStrategy {
    /// Whether names are reduced to the legacy character set.
    pub fn escapes(self) -> bool {
        matches!(self, Self::UnderscoreEscapingWithSuffixes | Self::UnderscoreEscapingWithoutSuffixes)
    }
}

impl Otlp {
    /// Whether a resource attribute becomes a label of every series.
    pub fn promotes(&self, attribute: &str) -> bool {
        match self.promote_all_resource_attributes {
            true => !self.ignore_resource_attributes.iter().any(|name| name == attribute),
            false => self.promote_resource_attributes.iter().any(|name| name == attribute),
        }
    }

    pub(crate) fn validation_error(&self) -> Option<String> {
        if self.promote_all_resource_attributes && !self.promote_resource_attributes.is_empty() {
            return Some("set either promote_all_resource_attributes or promote_resource_attributes, not both".into());
        }
        (!self.promote_all_resource_attributes && !self.ignore_resource_attributes.is_empty())
            .then(|| "ignore_resource_attributes needs promote_all_resource_attributes: true".into())
    }
}

fn attribute_names<'de, D: Deserializer<'de>>(de: D) -> Result<Vec<String>, D::Error> {
    let mut names = Vec::new();
    for name in Option::<Vec<String>>::deserialize(de)?.unwrap_or_default() {
        let name = name.trim().to_owned();
        if name.is_empty() || names.contains(&name) {
            return Err(serde::de::Error::custom(format!("resource attribute {name:?} is empty or listed twice")));
        }
        names.push(name);
    }
    Ok(names)
}
