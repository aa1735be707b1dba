//! Builds the labels of a series from the names and values that a dump gives it.
//!
//! *Not here:* remembering them (`metrolith_formats::known`).

use std::borrow::Cow;

use smallvec::SmallVec;

use super::lines::excerpt;
use metrolith_model::Labels;

/// Label names and values, in any order and not yet known to be UTF-8.
pub(super) type Pairs<'a> = SmallVec<(Cow<'a, [u8]>, Cow<'a, [u8]>), 16>;

/// Drops labels with an empty name or value, checks the others, and adds `extra`, which wins on equal names.
pub(super) fn build_labels(pairs: &Pairs, extra: &Labels) -> Result<Labels, String> {
    let mut labels = SmallVec::<(&str, &str), 32>::new();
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
    for (name, value) in extra.iter() {
        match labels.binary_search_by_key(&name, |label| label.0) {
            _ if name.is_empty() => return Err("an extra label has no name".into()),
            Ok(at) => labels[at].1 = value,
            Err(at) => labels.insert(at, (name, value)),
        }
    }
    Ok(Labels::from_sorted(labels.iter().copied()))
}

fn utf8(text: &[u8]) -> Result<&str, String> {
    str::from_utf8(text).map_err(|_| format!("{} is not UTF-8; save the file as UTF-8", excerpt(text)))
}
