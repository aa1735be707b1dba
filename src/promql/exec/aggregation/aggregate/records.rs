#![doc = include_str!("../format.md")]
//!
//! *Invariants:* records lose nothing that a result depends on. Arbitrary bytes yield an error or a state that can be
//! finished, in memory proportional to the record and the number of steps.
//!
//! *Not here:* framing, versions and transport (`query`).

use super::{Aggregation, AggregationGroup};
use crate::exec::aggregation::histograms::HistogramSum;
use crate::operator::AggregateOp;
use metrolith_model::Labels;
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint};

/// A record is closed once its entries have this size.
const RECORD_BYTES: usize = 1 << 20;

const DROPPED: u8 = 1;
const IGNORED_HISTOGRAMS: u8 = 2;
const HAS_ORIGIN: u8 = 4;

impl Aggregation {
    /// Emits the whole state as records, which can be read in any order.
    pub(crate) fn write(&self, record: &mut dyn FnMut(&[u8])) {
        let mut out = Vec::new();
        for group in &self.groups {
            out.clear();
            write_header(group, &mut out);
            let header = out.len();
            let mut begin_entry = |out: &mut Vec<u8>, tag: usize| {
                if out.len() >= header + RECORD_BYTES {
                    record(out.as_slice());
                    out.truncate(header);
                }
                put_varint(out, tag as u64);
            };
            for step in 0..self.steps {
                for entry in 0..group.floats.entries(step) {
                    begin_entry(&mut out, 2 * step);
                    group.floats.write(step, entry, &mut out);
                }
            }
            for (step, sum) in group.histograms.iter().enumerate() {
                for entry in 0..sum.entries() {
                    begin_entry(&mut out, 2 * step + 1);
                    sum.write(entry, &mut out);
                }
            }
            record(out.as_slice());
        }
    }

    /// Merges in a record of an aggregation that was created with the same arguments. After an error, a part of the
    /// record may have been merged.
    pub(crate) fn read(&mut self, record: &[u8]) -> Result<(), Malformed> {
        let input = &mut ByteReader::new(record);
        let (steps, sums_histograms) = (self.steps, matches!(self.op, AggregateOp::Sum | AggregateOp::Avg));
        let flags = input.byte("flags")?;
        if flags & !(DROPPED | IGNORED_HISTOGRAMS | HAS_ORIGIN) != 0 {
            return Err(input.malformed("flags"));
        }
        let group = self.group(read_labels(input)?);
        group.dropped |= flags & DROPPED != 0;
        group.has_ignored_histograms |= flags & IGNORED_HISTOGRAMS != 0;
        if flags & HAS_ORIGIN != 0 {
            let labels = read_labels(input)?;
            let branch = u32::try_from(input.varint("branch")?).map_err(|_| input.malformed("branch"))?;
            group.lower_origin(&labels, branch);
        }
        while !input.is_empty() {
            let tag = input.varint("step")?;
            let step = usize::try_from(tag / 2).ok().filter(|step| *step < steps).ok_or(input.malformed("step"))?;
            if tag & 1 == 0 {
                group.floats.read(step, input)?;
            } else if sums_histograms {
                group.histograms.resize_with(steps, HistogramSum::default);
                group.histograms[step].read(input)?;
            } else {
                return Err(input.malformed("kind of entry"));
            }
        }
        Ok(())
    }
}

fn write_header(group: &AggregationGroup, out: &mut Vec<u8>) {
    let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
    let marks = flag(group.dropped, DROPPED) | flag(group.has_ignored_histograms, IGNORED_HISTOGRAMS);
    out.push(marks | flag(group.origin.is_some(), HAS_ORIGIN));
    put_str(out, group.labels.canonical());
    if let Some(origin) = &group.origin {
        put_str(out, origin.labels.canonical());
        put_varint(out, u64::from(origin.branch));
    }
}

fn read_labels(input: &mut ByteReader<'_>) -> Result<Labels, Malformed> {
    Labels::from_canonical(input.str("labels")?).ok_or(input.malformed("labels"))
}
