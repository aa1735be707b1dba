//! Applies `label_replace` or `label_join` to one series at a time.
//!
//! *Not here:* computing the value (`functions::label`), series that become equal (`call`, `divided::duplicates`).

use hashbrown::HashMap;

use crate::exec::column::{Series, Value};
use crate::exec::error::Error;
use crate::functions::label;
use crate::signature::FunctionName;
use metrolith_model::METRIC_NAME;

/// The number of replacements that are remembered, and their greatest length. Capturing groups costs more than the
/// rest of a series, and many series have the same value.
const KNOWN_VALUES: usize = 256;

pub(crate) enum Relabeling {
    Replace { replace: label::Replace, source: String, known: HashMap<String, Option<String>> },
    Join { target: String, separator: String, sources: Vec<String> },
}

/// A string argument, which must be UTF-8 like all label names and values.
pub(super) fn text(value: &Value, error_prefix: &str) -> Result<String, Error> {
    let Value::Text(bytes) = value else { return Err(Error::query("BUG: argument is not a string")) };
    String::from_utf8(bytes.to_vec())
        .map_err(|_| Error::query(format!("{error_prefix}: {}", String::from_utf8_lossy(bytes))))
}

impl Relabeling {
    /// `args` are the arguments after the vector.
    pub(crate) fn new(function: FunctionName, args: &[Value]) -> Result<Self, Error> {
        if function == FunctionName::LabelReplace {
            let target = text(&args[0], "invalid destination label name in label_replace()")?;
            let replacement = text(&args[1], "invalid replacement in label_replace()")?;
            let source = text(&args[2], "invalid source label name in label_replace()")?;
            let pattern = text(&args[3], "invalid regular expression in label_replace()")?;
            let replace = label::Replace::new(&target, &replacement, &source, &pattern).map_err(Error::Query)?;
            return Ok(Self::Replace { replace, source, known: HashMap::new() });
        }
        let target = text(&args[0], "invalid destination label name in label_join()")?;
        let separator = text(&args[1], "invalid separator in label_join()")?;
        let mut sources = Vec::new();
        for arg in &args[2..] {
            let name = text(arg, "invalid source label name in label_join()")?;
            if name.is_empty() {
                return Err(Error::query(format!("invalid source label name in label_join(): {name}")));
            }
            sources.push(name);
        }
        if target.is_empty() {
            return Err(Error::query(format!("invalid destination label name in label_join(): {target}")));
        }
        Ok(Self::Join { target, separator, sources })
    }

    pub(crate) fn target(&self) -> &str {
        match self {
            Self::Replace { replace, .. } => replace.target(),
            Self::Join { target, .. } => target,
        }
    }

    pub(crate) fn apply(&mut self, series: &mut Series) -> Result<(), Error> {
        let changed = match self {
            Self::Join { target, separator, sources } => {
                Some(label::join(&series.labels, target, separator, sources).map_err(Error::Query)?)
            }
            Self::Replace { replace, source, known } => match known.get(series.labels.get(source)) {
                Some(value) => value.as_ref().map(|value| series.labels.with(replace.target(), value)),
                None => {
                    let changed = replace.apply(&series.labels).map_err(Error::Query)?;
                    let (from, to) = (series.labels.get(source), changed.as_ref().map(|new| new.get(replace.target())));
                    if known.len().max(from.len()).max(to.map_or(0, str::len)) < KNOWN_VALUES {
                        known.insert(from.to_owned(), to.map(str::to_owned));
                    }
                    changed
                }
            },
        };
        if let Some(labels) = changed {
            series.labels = labels;
            series.dropped &= self.target() != METRIC_NAME;
        }
        Ok(())
    }
}
