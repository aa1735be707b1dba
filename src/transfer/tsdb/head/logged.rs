//! The samples that the logs have of one series, packed to about six bytes per float. Logs are in the order of arrival,
//! so all their samples are in memory before the first series is complete.

use super::records::{Sample, Value};
use crate::tsdb::file::Fields;
use metrolith_model::chunk::bits::{push_varint, push_zigzag};

const HAS_START: u8 = 1;
const IS_HISTOGRAM: u8 = 2;
const IS_INTEGER: u8 = 4;

#[derive(Default)]
pub(super) struct LoggedSamples {
    /// `{ flags u8 | difference of times | [age of the start] | XOR of floats, or histogram }`
    bytes: Vec<u8>,
    last_t: i64,
    last_bits: u64,
}

impl LoggedSamples {
    pub(super) fn push(&mut self, Sample { t, start, value }: Sample<'_>) {
        let kind = match value {
            Value::Float(_) => 0,
            Value::Histogram { is_integer, .. } => IS_HISTOGRAM | if is_integer { IS_INTEGER } else { 0 },
        };
        self.bytes.push(kind | if start == 0 { 0 } else { HAS_START });
        push_zigzag(&mut self.bytes, t.wrapping_sub(std::mem::replace(&mut self.last_t, t)));
        if start != 0 {
            push_zigzag(&mut self.bytes, t.wrapping_sub(start));
        }
        match value {
            Value::Float(v) => {
                // Most floats end in zeros, which a varint drops once they are in front.
                let change = v.to_bits() ^ std::mem::replace(&mut self.last_bits, v.to_bits());
                push_varint(&mut self.bytes, change.reverse_bits());
            }
            Value::Histogram { bytes, .. } => {
                push_varint(&mut self.bytes, bytes.len() as u64);
                self.bytes.extend_from_slice(bytes);
            }
        }
    }

    /// In the order in which they were pushed.
    pub(super) fn iter(&self) -> impl Iterator<Item = Sample<'_>> {
        let (mut fields, mut t, mut bits) = (Fields(&self.bytes), 0i64, 0);
        std::iter::from_fn(move || {
            let [flags] = fields.array()?;
            t = t.wrapping_add(fields.varint()?);
            let start = if flags & HAS_START == 0 { 0 } else { t.wrapping_sub(fields.varint()?) };
            let value = if flags & IS_HISTOGRAM == 0 {
                bits ^= fields.uvarint()?.reverse_bits();
                Value::Float(f64::from_bits(bits))
            } else {
                Value::Histogram { is_integer: flags & IS_INTEGER != 0, bytes: fields.string()? }
            };
            Some(Sample { t, start, value })
        })
    }
}
