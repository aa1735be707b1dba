//! Transcodes OTLP's JSON to protobuf, so that one translator serves both.
//!
//! *Invariants:* no tree is built, and the output is limited. `serde_json` limits the nesting. Keys that the translator
//! does not read are skipped.
//!
//! *Not here:* what the fields mean (`messages`).
//!
//! Source: <https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding>.

use std::fmt;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD};
use prost::encoding::encode_varint;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use self::Type::{
    Base64, Bool, Double, Fixed64, Hex, Int64, List, Message, Sfixed64, Sint32, Temporality, Text, Uint64,
};
use super::messages::{CUMULATIVE, DELTA};
use super::report::quote;
use crate::decode::wire::{FIXED64, LEN, VARINT, tag};

/// A key, its field number and its type.
type Field = (&'static str, u32, Type);

#[derive(Clone, Copy)]
enum Type {
    Message(&'static [Field]),
    List(&'static Type),
    Text,
    Base64,
    Hex,
    Bool,
    Temporality,
    Int64,
    Uint64,
    Sint32,
    Fixed64,
    Sfixed64,
    Double,
}

const REQUEST: Type = Message(&[("resourceMetrics", 1, List(&RESOURCE_METRICS))]);
const RESOURCE_METRICS: Type =
    Message(&[("resource", 1, Message(&[("attributes", 1, ATTRIBUTES)])), ("scopeMetrics", 2, List(&SCOPE_METRICS))]);
const SCOPE_METRICS: Type = Message(&[
    ("scope", 1, Message(&[("name", 1, Text), ("version", 2, Text), ("attributes", 3, ATTRIBUTES)])),
    ("metrics", 2, List(&METRIC)),
    ("schemaUrl", 3, Text),
]);
const METRIC: Type = Message(&[
    ("name", 1, Text),
    ("description", 2, Text),
    ("unit", 3, Text),
    ("gauge", 5, Message(&[("dataPoints", 1, List(&NUMBER_POINT))])),
    ("sum", 7, Message(&[("dataPoints", 1, List(&NUMBER_POINT)), TEMPORALITY, ("isMonotonic", 3, Bool)])),
    ("histogram", 9, Message(&[("dataPoints", 1, List(&HISTOGRAM_POINT)), TEMPORALITY])),
    ("exponentialHistogram", 10, Message(&[("dataPoints", 1, List(&EXPONENTIAL_POINT)), TEMPORALITY])),
    ("summary", 11, Message(&[("dataPoints", 1, List(&SUMMARY_POINT))])),
]);
const TEMPORALITY: Field = ("aggregationTemporality", 2, Temporality);
const START: Field = ("startTimeUnixNano", 2, Fixed64);
const TIME: Field = ("timeUnixNano", 3, Fixed64);
const COUNT: Field = ("count", 4, Fixed64);
const SUM: Field = ("sum", 5, Double);
const NUMBER_POINT: Type = Message(&[
    START,
    TIME,
    ("asDouble", 4, Double),
    ("exemplars", 5, EXEMPLARS),
    ("asInt", 6, Sfixed64),
    ("attributes", 7, ATTRIBUTES),
    ("flags", 8, Uint64),
]);
const HISTOGRAM_POINT: Type = Message(&[
    START,
    TIME,
    COUNT,
    SUM,
    ("bucketCounts", 6, List(&Fixed64)),
    ("explicitBounds", 7, List(&Double)),
    ("exemplars", 8, EXEMPLARS),
    ("attributes", 9, ATTRIBUTES),
    ("flags", 10, Uint64),
]);
const EXPONENTIAL_POINT: Type = Message(&[
    ("attributes", 1, ATTRIBUTES),
    START,
    TIME,
    COUNT,
    SUM,
    ("scale", 6, Sint32),
    ("zeroCount", 7, Fixed64),
    ("positive", 8, BUCKETS),
    ("negative", 9, BUCKETS),
    ("flags", 10, Uint64),
    ("exemplars", 11, EXEMPLARS),
]);
const BUCKETS: Type = Message(&[("offset", 1, Sint32), ("bucketCounts", 2, List(&Uint64))]);
const SUMMARY_POINT: Type = Message(&[
    START,
    TIME,
    COUNT,
    SUM,
    ("quantileValues", 6, List(&Message(&[("quantile", 1, Double), ("value", 2, Double)]))),
    ("attributes", 7, ATTRIBUTES),
    ("flags", 8, Uint64),
]);
const EXEMPLARS: Type = List(&Message(&[
    ("timeUnixNano", 2, Fixed64),
    ("asDouble", 3, Double),
    ("spanId", 4, Hex),
    ("traceId", 5, Hex),
    ("asInt", 6, Sfixed64),
    ("filteredAttributes", 7, ATTRIBUTES),
]));
const ATTRIBUTES: Type = List(&KEY_VALUE);
// These two are statics because they refer to each other.
static KEY_VALUE: Type = Message(&[("key", 1, Text), ("value", 2, Message(&ANY_VALUE))]);
static ANY_VALUE: [Field; 7] = [
    ("stringValue", 1, Text),
    ("boolValue", 2, Bool),
    ("intValue", 3, Int64),
    ("doubleValue", 4, Double),
    ("arrayValue", 5, Message(&[("values", 1, List(&Message(&ANY_VALUE)))])),
    ("kvlistValue", 6, Message(&[("values", 1, List(&KEY_VALUE))])),
    ("bytesValue", 7, Base64),
];

/// Appends the protobuf message to `out`. Fails as soon as that is longer than `limit`.
pub(super) fn transcode(json: &[u8], limit: usize, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let mut de = serde_json::Deserializer::from_slice(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json));
    de.deserialize_map(Writer { field: ("the request", 0, REQUEST), limit, out })?;
    de.end()
}

/// Writes the value of one field.
struct Writer<'a> {
    field: Field,
    limit: usize,
    out: &'a mut Vec<u8>,
}

impl Writer<'_> {
    fn of(&mut self, field: Field) -> Writer<'_> {
        Writer { field, limit: self.limit, out: self.out }
    }

    fn varint(&mut self, wire_type: u32, value: u64) {
        encode_varint(tag(self.field.1, wire_type).into(), self.out);
        encode_varint(value, self.out);
    }

    fn fixed(&mut self, bytes: [u8; 8]) {
        encode_varint(tag(self.field.1, FIXED64).into(), self.out);
        self.out.extend(bytes);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.varint(LEN, bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }

    /// Takes the text of a string, number or boolean. Returns `None` if it is no value of the field's type.
    fn scalar(&mut self, text: &str) -> Option<()> {
        match self.field.2 {
            Message(_) | List(_) => return None,
            Text => self.bytes(text.as_bytes()),
            Base64 => self.bytes(&base64(text)?),
            // Senders that use protobuf's own mapping write ids in base64.
            Hex => self.bytes(&hex(text).or_else(|| base64(text))?),
            Bool => self.varint(VARINT, text.parse::<bool>().ok()?.into()),
            Temporality => self.varint(VARINT, temporality(text)?),
            Int64 => self.varint(VARINT, integer::<i64>(text)? as u64),
            Uint64 => self.varint(VARINT, integer(text)?),
            Sint32 => self.varint(VARINT, integer::<i32>(text).map(|n| ((n << 1) ^ (n >> 31)) as u32)?.into()),
            Fixed64 => self.fixed(integer::<u64>(text)?.to_le_bytes()),
            Sfixed64 => self.fixed(integer::<i64>(text)?.to_le_bytes()),
            Double => self.fixed(text.parse::<f64>().ok()?.to_le_bytes()),
        }
        Some(())
    }

    fn write<'de, D: Deserializer<'de>>(mut self, de: D) -> Result<(), D::Error> {
        match self.field.2 {
            Message(_) => {
                let start = self.out.len();
                de.deserialize_map(self.of(self.field))?;
                let length = self.out.len() - start;
                self.varint(LEN, length as u64);
                self.out[start..].rotate_left(length);
            }
            List(_) => de.deserialize_seq(self.of(self.field))?,
            Text | Base64 | Hex => de.deserialize_str(self.of(self.field))?,
            // Numbers may be quoted. They are read from their text, because serde_json may round a float wrongly.
            _ => self.of(self.field).visit_str(<&RawValue>::deserialize(de)?.get().trim_matches('"'))?,
        }
        if self.out.len() > self.limit { Err(Error::custom("too large")) } else { Ok(()) }
    }
}

/// Reads a list's element, where `null` would shift the others.
struct Element<'a>(Writer<'a>);

impl<'de> DeserializeSeed<'de> for Element<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, de: D) -> Result<(), D::Error> {
        self.0.write(de)
    }
}

impl<'de> DeserializeSeed<'de> for Writer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, de: D) -> Result<(), D::Error> {
        de.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Writer<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let expected = match self.field.2 {
            Message(_) => "an object",
            List(_) => "an array",
            Text => "a string",
            Base64 => "a string in base64",
            Hex => "a string of hexadecimal digits",
            Bool => "true or false",
            Temporality => "1 (delta) or 2 (cumulative)",
            Int64 | Sfixed64 | Sint32 => "an integer",
            Uint64 | Fixed64 => "an unsigned integer",
            Double => "a number",
        };
        write!(f, "{expected} for {}", self.field.0)
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, de: D) -> Result<(), D::Error> {
        self.write(de)
    }

    fn visit_str<E: Error>(mut self, text: &str) -> Result<(), E> {
        self.scalar(text).ok_or_else(|| E::invalid_value(serde::de::Unexpected::Other(&quote(text.as_bytes())), &self))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        let (key, number, List(element)) = self.field else { unreachable!("BUG: only a list asks for an array") };
        while list.next_element_seed(Element(self.of((key, number, *element))))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        let Message(fields) = self.field.2 else { unreachable!("BUG: only a message asks for an object") };
        while let Some(field) = map.next_key_seed(Key(fields))? {
            match field {
                Some(field) => map.next_value_seed(self.of(field))?,
                None => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

/// Finds a key among the fields of a message.
struct Key(&'static [Field]);

impl<'de> DeserializeSeed<'de> for Key {
    type Value = Option<Field>;

    fn deserialize<D: Deserializer<'de>>(self, de: D) -> Result<Self::Value, D::Error> {
        de.deserialize_str(self)
    }
}

impl Visitor<'_> for Key {
    type Value = Option<Field>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<Self::Value, E> {
        // OTLP forbids `as_int` for `asInt`, but skipping it would store a 0.
        let letters = key.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase());
        let is_respelt = |field: &&Field| letters.clone().eq(field.0.bytes().map(|byte| byte.to_ascii_lowercase()));
        Ok(self.0.iter().find(|field| field.0 == key).or_else(|| self.0.iter().find(is_respelt)).copied())
    }
}

/// Also reads forms such as `5.0` and `1.7e18`.
fn integer<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let float = || text.parse::<f64>().ok().filter(|number| number.fract() == 0.0).map(|number| number as i128);
    text.parse::<i128>().ok().or_else(float)?.try_into().ok()
}

fn temporality(text: &str) -> Option<u64> {
    match text.strip_prefix("AGGREGATION_TEMPORALITY_") {
        Some("UNSPECIFIED") => Some(0),
        Some("DELTA") => Some(DELTA),
        Some("CUMULATIVE") => Some(CUMULATIVE),
        _ => integer(text),
    }
}

fn hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    text.as_bytes().chunks(2).map(|pair| Some((digit(&pair[0])? << 4 | digit(pair.get(1)?)?) as u8)).collect()
}

fn base64(text: &str) -> Option<Vec<u8>> {
    let text = text.trim_end_matches('=');
    BASE64_STANDARD_NO_PAD.decode(text).or_else(|_| BASE64_URL_SAFE_NO_PAD.decode(text)).ok()
}
