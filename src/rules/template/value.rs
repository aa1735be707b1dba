//! Values that templates work with.
//!
//! *Invariants:* each value corresponds to a Go type, whose name appears in error messages.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Names and values of labels.
pub(crate) type Strings = Arc<BTreeMap<String, String>>;

#[derive(Debug, Clone, PartialEq)]
pub enum TemplateValue {
    /// An absent value, such as a missing key of an `args` map; printed as `<no value>`.
    Missing,
    Nil,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Float(f64),
    Text(Arc<str>),
    Strings(Strings),
    /// The map built by the `args` function.
    Arguments(Arc<BTreeMap<String, TemplateValue>>),
    List(Arc<Vec<TemplateValue>>),
    /// The result of a query.
    Samples(Arc<Vec<Arc<TemplateSample>>>),
    /// One sample of a query result.
    Sample(Arc<TemplateSample>),
    /// The root data of a template.
    Data(Arc<Data>),
    /// A native histogram, as text.
    Histogram(Arc<str>),
    /// Nanoseconds since the Unix epoch.
    Time(i64),
    /// A duration in nanoseconds.
    Duration(i64),
}

/// A sample of a query's result.
#[derive(Debug, Clone, PartialEq)]
pub struct TemplateSample {
    /// Includes `__name__`.
    pub labels: Strings,
    /// A float or a histogram.
    pub value: TemplateValue,
}

/// The data passed to an alert's templates.
#[derive(Debug, Clone, PartialEq)]
pub struct Data {
    /// The labels of the sample that caused the alert.
    pub labels: Strings,
    pub external_labels: Strings,
    pub external_url: Arc<str>,
    /// The value of the sample that caused the alert.
    pub value: TemplateValue,
}

const DATA_TYPE_NAME: &str =
    "struct { Labels map[string]string; ExternalLabels map[string]string; ExternalURL string; Value interface {} }";

impl TemplateValue {
    pub fn text(text: impl Into<Arc<str>>) -> Self {
        Self::Text(text.into())
    }

    /// The Go type name.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Missing | Self::Nil => "<nil>",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Float(_) => "float64",
            Self::Text(_) => "string",
            Self::Strings(_) => "map[string]string",
            Self::Arguments(_) => "map[string]interface {}",
            Self::List(_) => "[]interface {}",
            Self::Samples(_) => "template.queryResult",
            Self::Sample(_) => "*template.sample",
            Self::Data(_) => DATA_TYPE_NAME,
            Self::Histogram(_) => "*histogram.FloatHistogram",
            Self::Time(_) => "*time.Time",
            Self::Duration(_) => "*time.Duration",
        }
    }

    /// Whether the value counts as true in a condition.
    pub fn is_true(&self) -> bool {
        match self {
            Self::Missing | Self::Nil => false,
            Self::Bool(b) => *b,
            Self::Int(n) => *n != 0,
            Self::Uint(n) => *n != 0,
            Self::Float(v) => *v != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::Strings(map) => !map.is_empty(),
            Self::Arguments(map) => !map.is_empty(),
            Self::List(list) => !list.is_empty(),
            Self::Samples(list) => !list.is_empty(),
            Self::Sample(_) | Self::Data(_) | Self::Histogram(_) | Self::Time(_) | Self::Duration(_) => true,
        }
    }
}

/// Longest string that a function may return.
pub(super) const MAX_TEXT_BYTES: usize = 16 << 20;
/// Deepest nesting of values. Printing and dropping them recurses.
const MAX_NESTING: usize = 100;

impl TemplateValue {
    /// Approximate size in bytes, with shared values counted at every use; `None` if the value is nested too deeply.
    /// `depth` is the number of values that enclose this one.
    pub(super) fn size(&self, depth: usize) -> Option<usize> {
        let strings_size = |map: &Strings| map.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        let nested_size = |value: &Self| value.size(depth + 1);
        let sample_size =
            |sample: &Arc<TemplateSample>| Some(strings_size(&sample.labels) + nested_size(&sample.value)?);
        let content = match self {
            _ if depth > MAX_NESTING => None,
            Self::Text(text) | Self::Histogram(text) => Some(text.len()),
            Self::Strings(map) => Some(strings_size(map)),
            Self::Arguments(map) => map.values().map(nested_size).sum(),
            Self::List(list) => list.iter().map(nested_size).sum(),
            Self::Samples(samples) => samples.iter().map(sample_size).sum(),
            Self::Sample(sample) => sample_size(sample),
            Self::Data(data) => {
                Some(strings_size(&data.labels) + strings_size(&data.external_labels) + nested_size(&data.value)?)
            }
            _ => Some(0),
        };
        Some(size_of::<Self>() + content?)
    }
}
