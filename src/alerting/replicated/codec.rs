//! Encodings shared by the commands and snapshots of the alerting group. See `format.md`.
//!
//! *Not here:* integers and strings (`codec`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use metrolith_model::Labels;
use metrolith_model::codec::{ByteReader, Malformed, put_f64, put_str, put_varint, put_zigzag};
use metrolith_model::cold::CollectTree;
use metrolith_model::histogram::codec::{put_histogram, read_histogram};
use metrolith_promql::exec::column::Sample;

pub(super) fn put_bool(out: &mut Vec<u8>, value: bool) {
    out.push(u8::from(value));
}

pub(super) fn read_bool(r: &mut ByteReader<'_>) -> Result<bool, Malformed> {
    match r.byte("flag")? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(r.malformed("flag")),
    }
}

pub(super) fn put_string_map(out: &mut Vec<u8>, texts: &BTreeMap<String, String>) {
    put_varint(out, texts.len() as u64);
    for (name, text) in texts {
        put_str(out, name);
        put_str(out, text);
    }
}

pub(super) fn read_string_map(r: &mut ByteReader<'_>) -> Result<BTreeMap<String, String>, Malformed> {
    (0..r.count("texts")?).map(|_| Ok((r.str("name")?.to_owned(), r.str("text")?.to_owned()))).collect_tree()
}

pub(super) fn put_labels(out: &mut Vec<u8>, labels: &Labels) {
    put_str(out, labels.canonical());
}

pub(super) fn read_labels(r: &mut ByteReader<'_>) -> Result<Labels, Malformed> {
    let canonical = r.str("labels")?;
    Labels::from_canonical(canonical).ok_or_else(|| r.malformed("labels"))
}

pub(super) fn put_sample(out: &mut Vec<u8>, sample: &Sample) {
    match sample {
        Sample::Float(v) => {
            out.push(0);
            put_f64(out, *v);
        }
        Sample::Histogram(h) => {
            out.push(1);
            put_histogram(out, h);
        }
    }
}

pub(super) fn read_sample(r: &mut ByteReader<'_>) -> Result<Sample, Malformed> {
    match r.byte("sample")? {
        0 => Ok(Sample::Float(r.f64("value")?)),
        1 => Ok(Sample::Histogram(Arc::new(read_histogram(r)?))),
        _ => Err(r.malformed("sample")),
    }
}

pub(super) fn read_bytes(r: &mut ByteReader<'_>) -> Result<Bytes, Malformed> {
    let length = r.count("bytes")?;
    r.take(length, "part").map(Bytes::copy_from_slice)
}

/// Decodes the rest of `r` as a protobuf message.
pub(super) fn read_message<M: prost::Message + Default>(r: &mut ByteReader<'_>) -> Result<M, Malformed> {
    let bytes = r.take(r.rest().len(), "message")?;
    M::decode(bytes).map_err(|_| r.malformed("message"))
}

/// Appends an optional timestamp.
pub(super) fn put_time(out: &mut Vec<u8>, t: Option<i64>) {
    put_bool(out, t.is_some());
    t.into_iter().for_each(|t| put_zigzag(out, t));
}

pub(super) fn read_time(r: &mut ByteReader<'_>) -> Result<Option<i64>, Malformed> {
    read_bool(r)?.then(|| r.zigzag("time")).transpose()
}
