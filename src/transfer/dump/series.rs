//! Builds the labels of a series, and caches them by their text in the dump.

use std::collections::HashMap;

use super::lines::excerpt;
use metrolith_model::Labels;
use metrolith_model::labels::push_canonical;

/// Enough for about 50,000 interleaved series of usual size.
const MAX_CACHE_BYTES: usize = 32 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 80;

/// Label names and values, in any order and not yet known to be UTF-8.
pub(super) type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// Drops labels with an empty name or value, checks the others, and adds `extra`, which wins on equal names.
pub(super) fn build_labels(pairs: &Pairs, extra: &Labels) -> Result<Labels, String> {
    let mut labels = Vec::with_capacity(pairs.len());
    for (name, value) in pairs.iter().filter(|(name, value)| !name.is_empty() && !value.is_empty()) {
        labels.push((utf8(name)?, utf8(value)?));
    }
    if labels.is_empty() {
        return Err("the series has neither a metric name nor a label".into());
    }
    labels.sort_unstable();
    if let Some(pair) = labels.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(format!("the label {} appears twice", excerpt(pair[0].0.as_bytes())));
    }
    labels.retain(|(name, _)| !extra.has(name));
    labels.extend(extra.iter());
    labels.sort_unstable();
    let mut canonical = String::new();
    labels.iter().for_each(|(name, value)| push_canonical(&mut canonical, name, value));
    Labels::from_canonical(&canonical).ok_or_else(|| "an extra label has no name".into())
}

fn utf8(text: &[u8]) -> Result<&str, String> {
    str::from_utf8(text).map_err(|_| format!("{} is not UTF-8; save the file as UTF-8", excerpt(text)))
}

/// Maps the text of a series to its labels. The whole cache is cleared when it is full.
#[derive(Default)]
pub(super) struct SeriesCache {
    labels: HashMap<Box<[u8]>, Labels, foldhash::fast::RandomState>,
    bytes: usize,
}

impl SeriesCache {
    pub(super) fn get_or_build(
        &mut self,
        key: &[u8],
        build: impl FnOnce() -> Result<Labels, String>,
    ) -> Result<Labels, String> {
        if let Some(labels) = self.labels.get(key) {
            return Ok(labels.clone());
        }
        let labels = build()?;
        if self.bytes > MAX_CACHE_BYTES {
            self.labels.clear();
            self.bytes = 0;
        }
        self.bytes += key.len() + labels.heap_bytes() + ENTRY_OVERHEAD_BYTES;
        self.labels.insert(key.into(), labels.clone());
        Ok(labels)
    }
}
