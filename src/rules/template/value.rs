//! Values that templates work with.
//!
//! *Invariants:* each value corresponds to a Go type, whose name appears in error messages.
//!
//! *Not here:* printing (`format`), the objects of notifications (`alertmanager::template`).

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Names and values of labels.
pub type Strings = Arc<BTreeMap<String, String>>;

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
    /// The map built by the `args` or `dict` function.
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
    Object(Arc<dyn TemplateObject>),
}

/// Charges work, in bytes read or allocated. Fails if the template has done too much.
pub(crate) type Spend<'a> = &'a dyn Fn(usize) -> Result<(), &'static str>;

/// A value of a type that a dialect defines.
pub trait TemplateObject: Any + fmt::Debug + Send + Sync {
    /// The Go type name.
    fn type_name(&self) -> &'static str;
    /// Reads a field or calls a method. Returns `None` if there is none of this name.
    fn member(
        &self,
        name: &str,
        arguments: &[TemplateValue],
        spend: Spend<'_>,
    ) -> Result<Option<TemplateValue>, String>;
    fn underlying(&self) -> Underlying<'_>;
    /// Gives the type of this list to a slice of it.
    fn with_items(&self, items: Vec<TemplateValue>) -> TemplateValue {
        TemplateValue::List(Arc::new(items))
    }
    /// Appends the value as `%v` writes it.
    fn print(&self, out: &mut String);
    /// Approximate size in bytes.
    fn size(&self) -> usize;
}

/// An object's underlying type in Go, which decides how conditions, `range` and the built-in functions treat it.
pub enum Underlying<'a> {
    Struct,
    /// A string or an integer.
    Scalar(TemplateValue),
    List(&'a [TemplateValue]),
    /// The entries of a map of strings, sorted by key.
    Map(Box<dyn Iterator<Item = (&'a str, &'a str)> + 'a>),
}

impl PartialEq for dyn TemplateObject {
    fn eq(&self, other: &Self) -> bool {
        if self.type_name() != other.type_name() || self.size() != other.size() {
            return false;
        }
        let (mut printed, mut other_printed) = (String::new(), String::new());
        self.print(&mut printed);
        other.print(&mut other_printed);
        printed == other_printed
    }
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
            Self::Object(object) => object.type_name(),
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
            Self::Object(object) => match object.underlying() {
                Underlying::Struct => true,
                Underlying::Scalar(value) => value.is_true(),
                Underlying::List(items) => !items.is_empty(),
                Underlying::Map(mut entries) => entries.next().is_some(),
            },
        }
    }

    /// The string or integer that underlies an object, or else the value itself.
    pub(crate) fn plain(&self) -> Cow<'_, Self> {
        if let Self::Object(object) = self
            && let Underlying::Scalar(value) = object.underlying()
        {
            return Cow::Owned(value);
        }
        Cow::Borrowed(self)
    }

    pub(crate) fn as_list(&self) -> Option<&[Self]> {
        match self {
            Self::List(items) => Some(items),
            Self::Object(object) => match object.underlying() {
                Underlying::List(items) => Some(items),
                _ => None,
            },
            _ => None,
        }
    }
}

/// Longest string that a function may return.
pub(crate) const MAX_TEXT_BYTES: usize = 16 << 20;
/// Deepest nesting of values. Printing and dropping them recurses.
const MAX_NESTING: usize = 100;
/// Largest list, map or set of arguments. One may refer to a large value many times, so measuring must stop somewhere.
const MAX_COLLECTION_BYTES: usize = 64 << 20;

impl TemplateValue {
    /// Approximate size in bytes, with shared values counted at every use; `None` if the value is too large or nested
    /// too deeply. `depth` is the number of values that enclose this one.
    pub(crate) fn size(&self, depth: usize) -> Option<usize> {
        let strings_size = |map: &Strings| map.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        let nested_size = |value: &Self| value.size(depth + 1);
        let sample_size =
            |sample: &Arc<TemplateSample>| Some(strings_size(&sample.labels) + nested_size(&sample.value)?);
        let content = match self {
            _ if depth > MAX_NESTING => None,
            Self::Text(text) | Self::Histogram(text) => Some(text.len()),
            Self::Strings(map) => Some(strings_size(map)),
            Self::Arguments(map) => total(map.iter().map(|(key, value)| Some(key.len() + nested_size(value)?))),
            Self::List(list) => total(list.iter().map(nested_size)),
            Self::Samples(samples) => samples.iter().map(sample_size).sum(),
            Self::Sample(sample) => sample_size(sample),
            Self::Data(data) => {
                Some(strings_size(&data.labels) + strings_size(&data.external_labels) + nested_size(&data.value)?)
            }
            Self::Object(object) => Some(object.size()),
            _ => Some(0),
        };
        Some(size_of::<Self>() + content?)
    }

    /// Like [`Self::size`], but counts only lists and maps, and not what they refer to.
    pub(super) fn structure_size(&self, depth: usize) -> Option<usize> {
        let nested_size = |value: &Self| value.structure_size(depth + 1);
        let content = match self {
            _ if depth > MAX_NESTING => None,
            Self::Arguments(map) => map.values().map(nested_size).sum(),
            Self::List(list) => list.iter().map(nested_size).sum(),
            _ => Some(0),
        };
        Some(size_of::<Self>() + content?)
    }
}

/// The size of several values, or `None` if it exceeds [`MAX_COLLECTION_BYTES`].
pub(super) fn total(mut sizes: impl Iterator<Item = Option<usize>>) -> Option<usize> {
    sizes.try_fold(0, |sum, size| Some(sum + size?).filter(|sum| *sum <= MAX_COLLECTION_BYTES))
}
