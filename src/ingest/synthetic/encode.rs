//! Encodes write requests by hand into reused buffers, so that the generator uses less CPU than the server it measures.
//!
//! *Terms:* the workload simulates scrape *targets*. A *template* gives the labels of a series; each value is fixed, or
//! is a *field* of the target, such as its pod.
//!
//! *Invariants:* the output decodes to the workload's labels and values (tested through `ingest::decode`).
//!
//! *Not here:* HTTP (`cli::load::sender`).

use std::collections::HashMap;
use std::ops::Range;

use prost::encoding::encoded_len_varint;

use super::templates::{FIELD_COUNT, TargetField, ValueTemplate};
use super::workload::Workload;
use crate::decode::WriteProtocol;
use metrolith_model::codec::put_varint;

const ALL_FIELDS: [TargetField; FIELD_COUNT] = [
    TargetField::Cluster,
    TargetField::Instance,
    TargetField::Namespace,
    TargetField::Node,
    TargetField::Pod,
    TargetField::Region,
    TargetField::Service,
];

/// Encodes requests, one at a time.
pub struct RequestEncoder {
    protocol: WriteProtocol,
    message: Vec<u8>,
    series: Vec<u8>,
    timeseries: Vec<u8>,
    snappy: snap::raw::Encoder,
    /// Remote write 2.0: the encoded symbols common to all requests.
    symbols: Vec<u8>,
    symbol_count: u32,
    /// Remote write 2.0: the label references of each series of one simulated machine. All machines share them.
    references: Vec<Vec<(u32, ValueRef)>>,
}

/// A label value: a symbol common to all requests, or a value that depends on the scrape target.
#[derive(Clone, Copy)]
enum ValueRef {
    Symbol(u32),
    Field(TargetField),
}

impl RequestEncoder {
    pub fn new(protocol: WriteProtocol, workload: &Workload) -> Self {
        let mut symbol_ids = HashMap::from([(String::new(), 0)]);
        let mut symbols = Vec::new();
        push_bytes_field(&mut symbols, 4, b"");
        let mut intern = |text: &str| {
            let next = symbol_ids.len() as u32;
            *symbol_ids.entry(text.to_owned()).or_insert_with(|| {
                push_bytes_field(&mut symbols, 4, text.as_bytes());
                next
            })
        };
        let mut to_reference = |(name, text): &(&str, ValueTemplate)| match text {
            ValueTemplate::Fixed(text) => (intern(name), ValueRef::Symbol(intern(text))),
            ValueTemplate::Field(field) => (intern(name), ValueRef::Field(*field)),
        };
        let references = workload
            .machine_templates()
            .map(|template| template.labels.iter().map(&mut to_reference).collect())
            .collect();
        Self {
            protocol,
            message: Vec::new(),
            series: Vec::new(),
            timeseries: Vec::new(),
            snappy: snap::raw::Encoder::new(),
            symbol_count: symbol_ids.len() as u32,
            symbols,
            references,
        }
    }

    /// Encodes and compresses a request with one sample at `t` (milliseconds) for each series in `range`.
    pub fn encode(&mut self, workload: &Workload, range: Range<u64>, t: i64) -> Result<Vec<u8>, snap::Error> {
        match self.protocol {
            WriteProtocol::V1 => self.encode_v1(workload, range, t),
            WriteProtocol::V2 => self.encode_v2(workload, range, t),
        }
        self.snappy.compress_vec(&self.message)
    }

    fn encode_v1(&mut self, workload: &Workload, range: Range<u64>, t: i64) {
        let Self { message, series, .. } = self;
        message.clear();
        workload.visit(range, |i, template, target| {
            series.clear();
            for (name, text) in &template.labels {
                let value = target.text(text);
                // Protobuf tag of field 1, length-delimited: one label.
                series.push(0x0a);
                put_varint(series, (field_len(name.len()) + field_len(value.len())) as u64);
                push_bytes_field(series, 1, name.as_bytes());
                push_bytes_field(series, 2, value.as_bytes());
            }
            push_sample(series, workload.value(i, t), t);
            push_bytes_field(message, 1, series);
        });
    }

    fn encode_v2(&mut self, workload: &Workload, range: Range<u64>, t: i64) {
        let Self { message, series, timeseries, symbols, symbol_count, references, .. } = self;
        message.clear();
        message.extend_from_slice(symbols);
        timeseries.clear();
        let mut next = *symbol_count;
        let (mut instance, mut fields) = (String::new(), [0u32; FIELD_COUNT]);
        let mut refs = Vec::new();
        workload.visit(range, |i, template, target| {
            // The instance label is unique per target, and each new target needs its own symbols.
            if target.field(TargetField::Instance) != instance {
                instance.clear();
                instance.push_str(target.field(TargetField::Instance));
                for field in ALL_FIELDS {
                    push_bytes_field(message, 4, target.field(field).as_bytes());
                    fields[field as usize] = next;
                    next += 1;
                }
            }
            refs.clear();
            for &(name, value) in &references[i as usize % references.len()] {
                put_varint(&mut refs, name.into());
                put_varint(
                    &mut refs,
                    match value {
                        ValueRef::Symbol(number) => number.into(),
                        ValueRef::Field(field) => fields[field as usize].into(),
                    },
                );
            }
            series.clear();
            push_bytes_field(series, 1, &refs);
            push_sample(series, workload.value(i, t), t);
            // Metadata with only the metric type.
            series.extend_from_slice(&[0x2a, 2, 0x08, template.kind as u8]);
            push_bytes_field(timeseries, 5, series);
        });
        message.extend_from_slice(timeseries);
    }
}

/// Appends a sample, which is field 2 of a series in both protocol versions.
fn push_sample(series: &mut Vec<u8>, v: f64, t: i64) {
    // Protobuf tags: 0x12 is the sample, 0x09 its value, 0x10 its timestamp.
    series.extend_from_slice(&[0x12, 10 + encoded_len_varint(t as u64) as u8, 0x09]);
    series.extend_from_slice(&v.to_le_bytes());
    series.push(0x10);
    put_varint(series, t as u64);
}

/// Length of a length-delimited field with a one-byte tag.
fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

fn push_bytes_field(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    out.push(field << 3 | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::{DecodeLimits, Decoder};
    use metrolith_model::TenantId;

    #[test]
    fn requests_decode_to_the_workload_in_both_versions() {
        let workload = Workload::new(9);
        let t = 1_760_000_000_123;
        for protocol in [WriteProtocol::V1, WriteProtocol::V2] {
            let mut encoder = RequestEncoder::new(protocol, &workload);
            for range in [0..700, 650..1500] {
                let body = encoder.encode(&workload, range.clone(), t).unwrap();
                let mut decoder = Decoder::default();
                decoder.decode(protocol, &body, &TenantId::anonymous(), &DecodeLimits::default()).unwrap();
                assert!(decoder.rejected.is_empty(), "{}", decoder.rejected);
                assert_eq!(decoder.batch.series.len() as u64, range.end - range.start);
                for (row, i) in decoder.batch.series.iter().zip(range) {
                    assert_eq!(decoder.batch.labels_of(row), workload.labels(i).canonical());
                    let samples = decoder.batch.samples_of(row);
                    assert_eq!((samples.len(), samples[0].t), (1, t));
                    assert_eq!(samples[0].v.to_bits(), workload.value(i, t).to_bits());
                }
                assert_eq!(decoder.batch.metadata.is_empty(), protocol == WriteProtocol::V1);
            }
        }
    }
}
