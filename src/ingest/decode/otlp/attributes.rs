//! Reads attributes, and writes their values as label values.
//!
//! *Invariants:* nothing is copied until it is written, and text is checked for UTF-8 only then. Arrays and maps are
//! limited in depth and size.
//!
//! *Not here:* label names (`names`), label sets (`labels`).

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};

use super::report::{PointResult, quote, refuse};
use crate::decode::wire::{FIXED64, LEN, ProtoReader, VARINT, WireResult};
use metrolith_model::number::format_json;

/// Attributes of one message, or entries of one map.
const MAX_ATTRIBUTES: usize = 1024;
/// Levels of arrays and maps in one value.
const MAX_DEPTH: usize = 16;
/// No JSON is added to a label set of this size, because JSON can be six times as long as its source.
const MAX_JSON_BYTES: usize = 1 << 20;

#[derive(Clone, Copy)]
pub(super) struct Attribute<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: Value<'a>,
}

#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Empty,
    Text(&'a [u8]),
    Bool(bool),
    Int(i64),
    Double(f64),
    Bytes(&'a [u8]),
    Array(ProtoReader<'a>),
    Map(ProtoReader<'a>),
}

/// Reads a `KeyValue` field into a list. An empty value is left out, because it means an absent label.
#[inline(always)]
pub(super) fn read_attribute<'a>(r: &mut ProtoReader<'a>, list: &mut Vec<Attribute<'a>>) -> PointResult<()> {
    check_count(list.len())?;
    if let Some((key, text, length)) = short_text_attribute(r.rest()) {
        r.seek(r.pos() + length);
        list.push(Attribute { key, value: Value::Text(text) });
        return Ok(());
    }
    read_any_attribute(r, list)
}

fn read_any_attribute<'a>(r: &mut ProtoReader<'a>, list: &mut Vec<Attribute<'a>>) -> PointResult<()> {
    let attribute = Attribute::read(r.message()?).map_err(|e| e.inside("KeyValue"))?;
    if !matches!(attribute.value, Value::Empty | Value::Text([]) | Value::Bytes([])) {
        list.push(attribute);
    }
    Ok(())
}

/// Nearly every attribute is a key and then a string, with lengths of one byte. Returns both and the field's length.
#[inline]
fn short_text_attribute(bytes: &[u8]) -> Option<(&[u8], &[u8], usize)> {
    let &[length @ 0..0x80, ref rest @ ..] = bytes else { return None };
    let &[0x0a, key_length, ref rest @ ..] = rest.get(..length.into())? else { return None };
    let (key, rest) = rest.split_at_checked(key_length.into())?;
    let &[0x12, value_length, 0x0a, text_length @ 1..0x80, ref text @ ..] = rest else { return None };
    let is_consistent = usize::from(text_length) == text.len() && usize::from(value_length) == text.len() + 2;
    is_consistent.then_some((key, text, 1 + usize::from(length)))
}

#[inline]
fn check_count(count: usize) -> PointResult<()> {
    if count < MAX_ATTRIBUTES { Ok(()) } else { refuse("attribute", format!("more than {MAX_ATTRIBUTES} attributes")) }
}

pub(super) fn utf8(bytes: &[u8]) -> PointResult<&str> {
    std::str::from_utf8(bytes).or_else(|_| refuse("encoding", format!("{} is not valid UTF-8", quote(bytes))))
}

impl<'a> Attribute<'a> {
    fn read(mut r: ProtoReader<'a>) -> WireResult<Self> {
        let mut attribute = Self { key: &[], value: Value::Empty };
        while let Some(field) = r.next_field()? {
            match field {
                (1, LEN) => attribute.key = r.bytes()?,
                (2, LEN) => attribute.value = Value::read(r.message()?)?,
                _ => r.skip_field(field, &[1, 2])?,
            }
        }
        Ok(attribute)
    }
}

impl<'a> Value<'a> {
    fn read(mut r: ProtoReader<'a>) -> WireResult<Self> {
        let mut value = Self::Empty;
        while let Some(field) = r.next_field()? {
            match field {
                (1, LEN) => value = Self::Text(r.bytes()?),
                (2, VARINT) => value = Self::Bool(r.varint()? != 0),
                (3, VARINT) => value = Self::Int(r.varint()? as i64),
                (4, FIXED64) => value = Self::Double(r.double()?),
                (5, LEN) => value = Self::Array(r.message()?),
                (6, LEN) => value = Self::Map(r.message()?),
                (7, LEN) => value = Self::Bytes(r.bytes()?),
                _ => r.skip_field(field, &[1, 2, 3, 4, 5, 6, 7])?,
            }
        }
        Ok(value)
    }

    pub(super) fn to_text(self) -> PointResult<Cow<'a, str>> {
        if let Self::Text(text) = self {
            return utf8(text).map(Cow::Borrowed);
        }
        let mut text = Vec::new();
        self.write(&mut text)?;
        Ok(utf8(&text)?.to_owned().into())
    }

    /// Appends the label value. The caller checks it for UTF-8.
    #[inline]
    pub(super) fn write(&self, out: &mut Vec<u8>) -> PointResult<()> {
        match self {
            Self::Text(text) => out.extend_from_slice(text),
            Self::Bytes(bytes) => out.extend_from_slice(BASE64_STANDARD.encode(bytes).as_bytes()),
            _ => self.write_json(out, 0)?,
        }
        Ok(())
    }

    fn write_json(self, out: &mut Vec<u8>, depth: usize) -> PointResult<()> {
        let mut push = |text: &str| out.extend_from_slice(text.as_bytes());
        match self {
            Self::Empty => push("null"),
            Self::Text(_) | Self::Bytes(_) => push(&serde_json::Value::from(self.to_text()?).to_string()),
            Self::Bool(value) => push(if value { "true" } else { "false" }),
            Self::Int(value) => push(itoa::Buffer::new().format(value)),
            Self::Double(value) => push(&format_json(value).replace("e-0", "e-")),
            Self::Array(r) | Self::Map(r) if depth == MAX_DEPTH || out.len() + r.rest().len() > MAX_JSON_BYTES => {
                let limits = format!("{MAX_DEPTH} levels or {MAX_JSON_BYTES} bytes");
                return refuse("attribute", format!("arrays and maps in attributes exceed {limits}"));
            }
            Self::Array(mut r) => {
                out.push(b'[');
                while let Some(element) = r.next_message(1)? {
                    Self::read(element)?.write_json(out, depth + 1)?;
                    out.push(b',');
                }
                close(out, b']');
            }
            Self::Map(mut r) => {
                let mut entries = BTreeMap::new();
                while let Some(entry) = r.next_message(1)?.map(Attribute::read).transpose()? {
                    check_count(entries.len())?;
                    entries.insert(entry.key, entry.value);
                }
                out.push(b'{');
                for (key, value) in entries {
                    Self::Text(key).write_json(out, depth)?;
                    out.push(b':');
                    value.write_json(out, depth + 1)?;
                    out.push(b',');
                }
                close(out, b'}');
            }
        }
        Ok(())
    }
}

fn close(json: &mut Vec<u8>, bracket: u8) {
    json.pop_if(|last| *last == b',');
    json.push(bracket);
}
