//! The schema of each kind of file, and the table schema that is their union.
//!
//! *Invariants:* a column has the same type in every kind of file and is nullable in the table, so all kinds share one
//! Delta table and missing columns read as null. Only types that Delta supports are used.
//!
//! *Not here:* how columns are encoded (`encoding`), the catalog that stores the table schema (`store`).

use std::fmt;
use std::sync::Arc;

use arrow_schema::{DataType, Field, Fields, Schema, TimeUnit};
use serde_json::{Value, json};

use metrolith_model::labels::is_legacy_label_name;

/// The first version of the layout, as written into a file's key-value metadata under [`VERSION_KEY`].
pub const VERSION: &str = "1";

/// Key of the layout version in a file's metadata.
pub const VERSION_KEY: &str = "metrolith.block.version";

/// Key of the tenant's name in a series file's metadata. The reader uses the name to compute omitted series hashes.
pub const TENANT_KEY: &str = "metrolith.tenant";

/// Table columns that are encoded in paths instead of stored in files.
pub const PARTITION_COLUMNS: [&str; 3] = ["resolution", "kind", "date"];

/// Labels that get a column of their own unless configured otherwise.
pub const DEFAULT_PROMOTED: [&str; 20] = [
    "cluster",
    "namespace",
    "job",
    "pod",
    "instance",
    "container",
    "node",
    "service",
    "endpoint",
    "zone",
    "region",
    "device",
    "mode",
    "code",
    "method",
    "handler",
    "path",
    "le",
    "quantile",
    "name",
];

/// Kind of a block file; the value of the partition column `kind`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FileKind {
    /// A row per series: its labels.
    Series,
    /// A row per distinct list of timestamps.
    Timelines,
    /// A row per series and slice: floats.
    Samples,
    /// A row per series and slice: native histograms.
    Histograms,
    /// A row per exemplar.
    Exemplars,
    /// A row per series of a rollup: its hourly summaries.
    Hours,
    /// The timelines of a rollup: a row per distinct list of each hour's first timestamp, last timestamp and sample
    /// count.
    HourTimelines,
}

/// The list columns of an hours file. Each value of an hourly summary has two: `_i` for decimals and `_f` for doubles.
/// `lost` is the sum of the values that precede a counter reset.
pub(crate) const HOUR_COLUMNS: [[&str; 2]; 6] = [
    ["first_i", "first_f"],
    ["last_i", "last_f"],
    ["min_i", "min_f"],
    ["max_i", "max_f"],
    ["sum_i", "sum_f"],
    ["lost_i", "lost_f"],
];

/// The last column of an hours file, if the writer keeps spreads: a list with ten numbers per hour.
pub(crate) const SPREAD_COLUMN: &str = "spread";

pub(crate) fn hours_schema(has_spreads: bool) -> Schema {
    let mut fields = file_schema(FileKind::Hours, &[]).fields().to_vec();
    fields.extend(has_spreads.then(|| Field::new(SPREAD_COLUMN, list(DataType::Int64, true), true).into()));
    Schema::new(fields)
}

/// The list columns of an hour timelines file.
pub(crate) const HOUR_TIMELINE_COLUMNS: [&str; 3] = ["first_ts", "last_ts", "count"];

impl FileKind {
    /// All kinds, in the order in which a block lists its files.
    pub const ALL: [Self; 7] = [
        Self::Series,
        Self::Timelines,
        Self::Samples,
        Self::Histograms,
        Self::Exemplars,
        Self::Hours,
        Self::HourTimelines,
    ];

    /// The name used in paths and in the partition column.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Series => "series",
            Self::Timelines => "timelines",
            Self::Samples => "samples",
            Self::Histograms => "histograms",
            Self::Exemplars => "exemplars",
            Self::Hours => "hours",
            Self::HourTimelines => "hour_timelines",
        }
    }

    /// The inverse of [`FileKind::as_str`].
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|k| k.as_str() == name)
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Name of the column that holds the promoted label `name`.
pub fn promoted_column(name: &str) -> String {
    format!("l_{name}")
}

/// Checks that promoted labels match `[a-zA-Z_][a-zA-Z0-9_]*`, do not start with `__`, and are unique ignoring case.
/// Delta's column names are case-insensitive.
pub fn check_promoted(names: &[Arc<str>]) -> Result<(), String> {
    for (i, name) in names.iter().enumerate() {
        if !is_legacy_label_name(name) || name.starts_with("__") {
            return Err(format!("label {name:?} cannot be promoted: not a plain label name"));
        }
        if names[..i].iter().any(|n| n.eq_ignore_ascii_case(name)) {
            return Err(format!("label {name:?} is promoted twice"));
        }
    }
    Ok(())
}

/// Type of all timestamps in files.
pub(crate) fn timestamp() -> DataType {
    DataType::Timestamp(TimeUnit::Millisecond, Some("UTC".into()))
}

pub(crate) fn list(element: DataType, nullable: bool) -> DataType {
    DataType::List(Arc::new(Field::new("element", element, nullable)))
}

/// Fields of one span of buckets.
pub(crate) fn span_fields() -> Fields {
    Fields::from(vec![Field::new("offset", DataType::Int32, false), Field::new("length", DataType::Int32, false)])
}

/// Fields of one native histogram.
pub(crate) fn histogram_fields() -> Fields {
    let double = |name| Field::new(name, DataType::Float64, false);
    let spans = |name| Field::new(name, list(DataType::Struct(span_fields()), false), false);
    let doubles = |name| Field::new(name, list(DataType::Float64, false), false);
    Fields::from(vec![
        Field::new("integer", DataType::Boolean, false),
        Field::new("schema", DataType::Int32, false),
        Field::new("reset_hint", DataType::Int8, false),
        double("zero_threshold"),
        double("zero_count"),
        double("count"),
        double("sum"),
        spans("positive_spans"),
        doubles("positive"),
        spans("negative_spans"),
        doubles("negative"),
        doubles("custom_values"),
    ])
}

pub(crate) fn label_map() -> DataType {
    let pair = Fields::from(vec![Field::new("key", DataType::Utf8, false), Field::new("value", DataType::Utf8, false)]);
    DataType::Map(Arc::new(Field::new("key_value", DataType::Struct(pair), false)), false)
}

/// Columns of a file of `kind`, in the order in which they are stored.
pub fn file_schema(kind: FileKind, promoted: &[Arc<str>]) -> Schema {
    let required = |name: &str, t: DataType| Field::new(name, t, false);
    let optional = |name: &str, t: DataType| Field::new(name, t, true);
    let mut fields = vec![required("block", DataType::Utf8)];
    let slice = || {
        vec![
            required("series_id", DataType::Int32),
            required("min_ts", timestamp()),
            required("max_ts", timestamp()),
            required("timeline_id", DataType::Int32),
            required("metric", DataType::Utf8),
        ]
    };
    match kind {
        FileKind::Series => {
            fields.push(required("series_id", DataType::Int32));
            fields.push(optional("series_hash", DataType::Int64));
            fields.push(required("min_ts", timestamp()));
            fields.push(required("max_ts", timestamp()));
            fields.push(required("metric", DataType::Utf8));
            fields.extend(promoted.iter().map(|name| optional(&promoted_column(name), DataType::Utf8)));
            fields.push(required("labels", label_map()));
        }
        FileKind::Timelines => {
            fields.push(required("timeline_id", DataType::Int32));
            fields.push(required("ts", list(timestamp(), false)));
        }
        FileKind::Samples => {
            fields.extend(slice());
            // A row uses either `value_f` (doubles) or `value_i` (decimals: `integer × mul ÷ 10^scale`). `created`
            // holds start timestamps.
            fields.push(optional("scale", DataType::Int8));
            fields.push(optional("mul", DataType::Int64));
            fields.push(optional("value_i", list(DataType::Int64, true)));
            fields.push(optional("value_f", list(DataType::Float64, true)));
            fields.push(optional("created", list(timestamp(), true)));
        }
        FileKind::Histograms => {
            fields.extend(slice());
            fields.push(required("histogram", list(DataType::Struct(histogram_fields()), false)));
            fields.push(optional("created", list(timestamp(), true)));
        }
        FileKind::Exemplars => {
            fields.push(required("series_id", DataType::Int32));
            fields.push(required("exemplar_ts", timestamp()));
            fields.push(required("exemplar_value", DataType::Float64));
            fields.push(required("labels", label_map()));
        }
        FileKind::Hours => {
            fields.extend(slice());
            fields.extend([optional("scale", DataType::Int8), optional("mul", DataType::Int64)]);
            // Two bits per value of a summary tell whether it is implied, stored as decimals or stored as doubles.
            fields.push(required("forms", DataType::Int32));
            for [decimals, doubles] in HOUR_COLUMNS {
                fields.push(optional(decimals, list(DataType::Int64, true)));
                fields.push(optional(doubles, list(DataType::Float64, true)));
            }
        }
        FileKind::HourTimelines => {
            fields.push(required("timeline_id", DataType::Int32));
            let types = [timestamp(), timestamp(), DataType::Int64];
            fields.extend(HOUR_TIMELINE_COLUMNS.into_iter().zip(types).map(|(name, t)| required(name, list(t, false))));
        }
    }
    Schema::new(fields)
}

/// Columns of the file that records a request to delete series. Such a file belongs to no block.
pub(crate) fn deletes_schema() -> Schema {
    Schema::new(vec![
        Field::new("block", DataType::Utf8, false),
        Field::new("delete_version", DataType::Int64, false),
        Field::new("selector", DataType::Utf8, false),
        Field::new("min_ts", timestamp(), false),
        Field::new("max_ts", timestamp(), false),
    ])
}

/// The union of the columns of all kinds, without the partition columns.
pub fn union_schema(promoted: &[Arc<str>]) -> Schema {
    let mut fields: Vec<Field> = Vec::new();
    // Later columns come last, so that the earlier ones keep their positions.
    let later = [deletes_schema(), super::write::postings_writer::schema(true), hours_schema(true)];
    for schema in FileKind::ALL.into_iter().map(|kind| file_schema(kind, promoted)).chain(later) {
        for field in schema.fields() {
            if !fields.iter().any(|f| f.name() == field.name()) {
                fields.push(field.as_ref().clone().with_nullable(true));
            }
        }
    }
    Schema::new(fields)
}

/// The table schema in the format of Delta's `metaData.schemaString`, including [`PARTITION_COLUMNS`].
pub fn delta_schema_json(promoted: &[Arc<str>]) -> String {
    let mut fields: Vec<Value> = vec![
        delta_field("resolution", json!("string"), true),
        delta_field("kind", json!("string"), true),
        delta_field("date", json!("date"), true),
    ];
    fields
        .extend(union_schema(promoted).fields().iter().map(|f| delta_field(f.name(), delta_type(f.data_type()), true)));
    json!({"type": "struct", "fields": fields}).to_string()
}

fn delta_field(name: &str, field_type: Value, nullable: bool) -> Value {
    json!({"name": name, "type": field_type, "nullable": nullable, "metadata": {}})
}

fn delta_type(data_type: &DataType) -> Value {
    match data_type {
        DataType::Utf8 => json!("string"),
        DataType::Boolean => json!("boolean"),
        DataType::Int8 => json!("byte"),
        DataType::Int32 => json!("integer"),
        DataType::Int64 => json!("long"),
        DataType::Float64 => json!("double"),
        DataType::Timestamp(..) => json!("timestamp"),
        // Nested fields are declared nullable, so that readers enforce no constraint that a later version may drop.
        DataType::List(item) => {
            json!({"type": "array", "elementType": delta_type(item.data_type()), "containsNull": true})
        }
        DataType::Struct(fields) => {
            let fields: Vec<_> =
                fields.iter().map(|f| delta_field(f.name(), delta_type(f.data_type()), true)).collect();
            json!({"type": "struct", "fields": fields})
        }
        DataType::Map(..) => {
            json!({"type": "map", "keyType": "string", "valueType": "string", "valueContainsNull": true})
        }
        other => unreachable!("BUG: the schema has a column of type {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_has_one_type_in_all_kinds() {
        let promoted: Vec<Arc<str>> = DEFAULT_PROMOTED.map(Arc::from).to_vec();
        check_promoted(&promoted).unwrap();
        let union = union_schema(&promoted);
        for kind in FileKind::ALL {
            for field in file_schema(kind, &promoted).fields() {
                assert_eq!(union.field_with_name(field.name()).unwrap().data_type(), field.data_type(), "{field}");
            }
            assert_eq!(FileKind::parse(kind.as_str()), Some(kind));
        }
        let json: Value = serde_json::from_str(&delta_schema_json(&promoted)).unwrap();
        assert_eq!(json["fields"].as_array().unwrap().len(), union.fields().len() + PARTITION_COLUMNS.len());
    }

    #[test]
    fn rejects_labels_that_are_not_valid_column_names() {
        for bad in [&["__name__"][..], &["a.b"], &["a", "A"], &[""]] {
            let names: Vec<Arc<str>> = bad.iter().map(|n| Arc::from(*n)).collect();
            assert!(check_promoted(&names).is_err(), "{bad:?}");
        }
    }
}
