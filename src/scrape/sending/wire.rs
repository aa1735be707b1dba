//! Writes the messages of remote write 1.0 and 2.0 from borrowed labels, without an allocation for each.
//!
//! *Invariants:* a `TimeSeries` has floats or histograms, never both, so that their order is kept.
//!
//! *Not here:* which samples share a request (`encode`).

use std::mem::discriminant;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;
use prost::Message;
use prost::encoding::encode_varint;

use super::rows::{Row, Value};
use super::run::Run;
use metrolith_formats::proto::wire::{FIXED64, LEN, VARINT, tag};
use metrolith_ingest::decode::Compression;
use metrolith_model::codec::{put_f64, put_str, put_varint};
use metrolith_model::labels::LabelIter;
use metrolith_model::{METRIC_NAME, MetadataRow};
use metrolith_query::lookups::read::histogram_of;
use metrolith_raft::peers::compress_zstd;

/// The metadata of a tenant, by metric family.
pub(super) type Families = HashMap<Arc<str>, MetadataRow>;

pub(super) struct Body {
    pub bytes: Bytes,
    pub compression: Compression,
    pub samples: u64,
}

impl Body {
    /// Uses snappy unless zstd is allowed and makes the message smaller.
    pub(super) fn new(message: &[u8], samples: u64, allows_zstd: bool) -> Result<Self, String> {
        let (compression, compressed) = match allows_zstd.then(|| compress_zstd(message)).flatten() {
            Some(compressed) => (Compression::Zstd, Ok(compressed)),
            None => (Compression::Snappy, snap::raw::Encoder::new().compress_vec(message)),
        };
        let compressed = compressed.map_err(|e| format!("compress a request: {e}"))?;
        // Its buffer is as large as the message.
        Ok(Self { bytes: Bytes::copy_from_slice(&compressed), compression, samples })
    }
}

/// The field numbers in which the versions differ.
struct Fields {
    series: u32,
    histograms: u32,
    exemplars: u32,
}

const V1: Fields = Fields { series: 1, histograms: 4, exemplars: 3 };
const V2: Fields = Fields { series: 5, histograms: 3, exemplars: 4 };

struct Writer<'a> {
    message: Vec<u8>,
    /// Only 2.0 has them.
    symbols: Option<Symbols>,
    families: &'a Families,
}

#[derive(Default)]
struct Symbols {
    numbers: HashMap<Box<str>, u64>,
    encoded: Vec<u8>,
}

impl Symbols {
    fn of(&mut self, symbol: &str) -> u64 {
        if let Some(number) = self.numbers.get(symbol) {
            return *number;
        }
        if self.numbers.is_empty() && !symbol.is_empty() {
            self.of("");
        }
        let number = self.numbers.len() as u64;
        self.numbers.insert(symbol.into(), number);
        text(&mut self.encoded, 4, symbol);
        number
    }
}

impl Writer<'_> {
    fn series(&mut self, labels: &str, samples: &[Row], mut exemplars: &[Row]) {
        for run in samples.chunk_by(|a, b| discriminant(&a.value) == discriminant(&b.value)) {
            self.time_series(labels, run, std::mem::take(&mut exemplars));
        }
        if !exemplars.is_empty() {
            self.time_series(labels, &[], exemplars);
        }
    }

    fn time_series(&mut self, labels: &str, samples: &[Row], exemplars: &[Row]) {
        let (is_v2, symbols) = (self.symbols.is_some(), &mut self.symbols);
        let (fields, start) = (if is_v2 { V2 } else { V1 }, |ms: i64| if is_v2 { ms as u64 } else { 0 });
        nested(&mut self.message, fields.series, |out| {
            put_labels(out, labels, symbols);
            for row in samples.iter().chain(exemplars) {
                match &row.value {
                    Value::Float(sample) => nested(out, 2, |out| {
                        point(out, 1, sample.v, sample.t);
                        number(out, 3, start(sample.start));
                    }),
                    Value::Histogram(sample) => nested(out, fields.histograms, |out| {
                        out.extend(histogram_of(sample.t, &sample.h).encode_to_vec());
                        number(out, 17, start(sample.start));
                    }),
                    Value::Exemplar(exemplar) => nested(out, fields.exemplars, |out| {
                        put_labels(out, exemplar.labels.canonical(), symbols);
                        point(out, 2, exemplar.v, exemplar.t);
                    }),
                }
            }
            if let Some(symbols) = symbols
                && let Some((_, name)) = LabelIter::over(labels).find(|(name, _)| *name == METRIC_NAME)
                && let Some(row) = MetadataRow::of_series(name, |family| self.families.get(family))
            {
                nested(out, 5, |out| {
                    number(out, 1, row.kind as u64);
                    number(out, 3, symbols.of(&row.help));
                    number(out, 4, symbols.of(&row.unit));
                });
            }
        });
    }
}

pub(super) fn samples_message(runs: &[Run], is_v2: bool, families: &Families) -> Vec<u8> {
    let mut writer = Writer { message: Vec::new(), symbols: is_v2.then(Symbols::default), families };
    for run in runs {
        writer.series(&run.labels, &run.rows[run.samples.clone()], &run.rows[run.exemplars.clone()]);
    }
    match writer.symbols {
        // Mimir wants the symbols before the series.
        Some(symbols) => [symbols.encoded, writer.message].concat(),
        None => writer.message,
    }
}

/// A request of 1.0 with only metadata.
pub(super) fn metadata_message(rows: &[MetadataRow]) -> Vec<u8> {
    let mut message = Vec::new();
    for row in rows {
        nested(&mut message, 3, |out| {
            number(out, 1, row.kind as u64);
            [(2, &row.metric), (4, &row.help), (5, &row.unit)]
                .into_iter()
                .for_each(|(field, value)| text(out, field, value));
        });
    }
    message
}

fn put_labels(out: &mut Vec<u8>, canonical: &str, symbols: &mut Option<Symbols>) {
    let labels = LabelIter::over(canonical);
    match symbols {
        Some(symbols) => {
            nested(out, 1, |out| labels.flat_map(<[&str; 2]>::from).for_each(|part| put_varint(out, symbols.of(part))))
        }
        None => labels.for_each(|(name, value)| {
            nested(out, 1, |out| {
                text(out, 1, name);
                text(out, 2, value);
            });
        }),
    }
}

/// Most lengths take one byte, so the content is moved only for a longer one.
#[inline]
fn nested(out: &mut Vec<u8>, field: u32, write: impl FnOnce(&mut Vec<u8>)) {
    put_varint(out, tag(field, LEN).into());
    out.push(0);
    let start = out.len();
    write(out);
    let (end, length) = (out.len(), out.len() - start);
    if length < 0x80 {
        out[start - 1] = length as u8;
        return;
    }
    let extra = prost::length_delimiter_len(length) - 1;
    out.resize(end + extra, 0);
    out.copy_within(start..end, start + extra);
    encode_varint(length as u64, &mut &mut out[start - 1..]);
}

#[inline]
fn text(out: &mut Vec<u8>, field: u32, value: &str) {
    put_varint(out, tag(field, LEN).into());
    put_str(out, value);
}

#[inline]
fn number(out: &mut Vec<u8>, field: u32, value: u64) {
    if value != 0 {
        put_varint(out, tag(field, VARINT).into());
        put_varint(out, value);
    }
}

/// A value, and its timestamp in the next field.
#[inline]
fn point(out: &mut Vec<u8>, field: u32, value: f64, t: i64) {
    put_varint(out, tag(field, FIXED64).into());
    put_f64(out, value);
    number(out, field + 1, t as u64);
}
