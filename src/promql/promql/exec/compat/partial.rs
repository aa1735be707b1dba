#![doc = include_str!("partial.md")]
//!
//! *Invariants:* encoding round-trips bit for bit. Decoding arbitrary bytes yields rows or an error. The decoder uses
//! memory proportional to its input. Before it allocates a record, it passes a size estimate to the caller, which may
//! refuse it.
//!
//! *Not here:* computing and merging (`rows`, `merging`), transport (`query`).

#[cfg(test)]
mod tests;

use std::collections::HashMap;

use super::cells::Cells;
use crate::codec::{put_str, put_varint, take_varint};
use crate::error::{Error, Kind};
use crate::model::Labels;
use crate::promql::annotations::{Annotations, Severity};
use crate::promql::operator::AggregateOp;
use crate::promql::plan::NodeId;
use crate::promql::position::Span;

/// Version of the encoding and of the semantics of plans.
pub const VERSION: u32 = 1;

/// Size at which an encoded chunk is closed.
const CHUNK_BYTES: usize = 256 << 10;

const ROW: u8 = 1;
const END: u8 = 2;

/// Remote partial results, by the aggregation's plan node.
pub type Partials = HashMap<NodeId, Vec<Partial>>;

/// The result of an aggregation over one cluster node's series.
#[derive(Debug, Default)]
pub struct Partial {
    /// At most one row per group and partition.
    pub rows: Vec<Row>,
    pub end: End,
}

/// The cells of some series of one group.
#[derive(Debug)]
pub struct Row {
    /// Labels of the group.
    pub labels: Labels,
    /// The group's first series in label order, across all of the sender's partitions.
    pub first: Labels,
    /// A series of the group is marked for delayed name removal.
    pub dropped: bool,
    /// The partition of one of the series; 0 for `count` and `group`.
    pub partition: u32,
    pub cells: Cells,
}

/// The trailer of a partial result.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct End {
    /// The metric name common to all series; `None` if it is irrelevant or there are no series.
    pub metric: Option<Box<str>>,
    /// Samples read from storage.
    pub samples_read: u64,
    /// Series read from storage for all fragments of the request; 0 in all but the first partial result.
    pub series_read: u64,
    /// Annotations raised while computing the result.
    pub notes: Annotations,
}

/// The shape of an aggregation's cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    pub op: AggregateOp,
    pub steps: usize,
}

/// An error decoding partial results.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The input is truncated or invalid.
    #[error("expected {what} at {at} bytes before the end")]
    Bytes {
        /// The expected element.
        what: &'static str,
        /// Distance from the end of the chunk, in bytes.
        at: usize,
    },
    /// A record belongs to an aggregation that was not requested or is already complete.
    #[error("aggregation {0} was not requested, or is already complete")]
    Unasked(u64),
    /// An aggregation has no end record.
    #[error("aggregation {0} is not complete")]
    Incomplete(usize),
}

impl From<Malformed> for Error {
    fn from(e: Malformed) -> Self {
        Self::new(Kind::Corrupt, format!("read partial results: {e}"))
    }
}

impl Row {
    /// Approximate size in bytes, in memory or encoded.
    pub fn bytes(&self, shape: Shape) -> usize {
        let cells = shape.steps * Cells::bytes_per_step(shape.op);
        size_of::<Self>() + self.labels.heap_bytes() + self.first.heap_bytes() + cells
    }
}

/// Encodes partial results into chunks, numbering the aggregations by index; `None` if an annotation cannot be encoded.
pub fn encode_chunks(partials: &[Partial]) -> Option<Vec<Vec<u8>>> {
    let (mut chunks, mut out) = (Vec::new(), Vec::new());
    for (number, partial) in (0u64..).zip(partials) {
        for row in &partial.rows {
            out.push(ROW);
            put_varint(&mut out, number);
            put_varint(&mut out, u64::from(row.partition));
            out.push(u8::from(row.dropped));
            put_str(&mut out, row.labels.canonical());
            put_str(&mut out, row.first.canonical());
            row.cells.write(&mut out);
            if out.len() >= CHUNK_BYTES {
                chunks.push(std::mem::take(&mut out));
            }
        }
        let End { metric, samples_read, series_read, notes } = &partial.end;
        out.push(END);
        put_varint(&mut out, number);
        out.push(u8::from(metric.is_some()));
        put_str(&mut out, metric.as_deref().unwrap_or_default());
        put_varint(&mut out, *samples_read);
        put_varint(&mut out, *series_read);
        let notes = notes.plain()?;
        put_varint(&mut out, notes.len() as u64);
        for (severity, text, span) in notes {
            out.push(u8::from(severity == Severity::Warning));
            put_varint(&mut out, u64::from(span.start));
            put_varint(&mut out, u64::from(span.end));
            put_str(&mut out, text);
        }
    }
    chunks.push(out);
    Some(chunks)
}

/// Decodes a sequence of chunks.
pub struct Reader {
    shapes: Vec<Shape>,
    partials: Vec<Partial>,
    complete: Vec<bool>,
}

impl Reader {
    /// Creates a reader that expects one aggregation per shape.
    pub fn new(shapes: Vec<Shape>) -> Self {
        let partials = shapes.iter().map(|_| Partial::default()).collect();
        let complete = vec![false; shapes.len()];
        Self { shapes, partials, complete }
    }

    /// Decodes one chunk, calling `admit` with an estimate of each record's memory before allocating it.
    pub fn read(&mut self, mut data: &[u8], admit: &mut dyn FnMut(usize) -> Result<(), Error>) -> Result<(), Error> {
        while let Some((kind, rest)) = data.split_first() {
            data = rest;
            let number = take_varint(&mut data).ok().ok_or_else(|| malformed("number", data))?;
            let at = usize::try_from(number).ok().filter(|at| self.complete.get(*at) == Some(&false));
            let at = at.ok_or(Malformed::Unasked(number))?;
            match *kind {
                ROW => {
                    let mut lookahead = data;
                    let labels_len = max_labels_len(&mut lookahead).ok_or_else(|| malformed("row", data))?;
                    let cell_bytes = self.shapes[at].steps * Cells::bytes_per_step(self.shapes[at].op);
                    admit(
                        size_of::<Row>() + 2 * (labels_len + 2 * size_of::<usize>()) + cell_bytes.min(3 * data.len()),
                    )?;
                    let row = row(self.shapes[at], &mut data).ok_or_else(|| malformed("row", data))?;
                    self.partials[at].rows.push(row);
                }
                END => {
                    admit(2 * data.len())?;
                    self.partials[at].end = end(&mut data).ok_or_else(|| malformed("end", data))?;
                    self.complete[at] = true;
                }
                _ => return Err(malformed("row or end", data).into()),
            }
        }
        Ok(())
    }

    /// Returns the partial results; fails if any is incomplete.
    pub fn finish(self) -> Result<Vec<Partial>, Malformed> {
        match self.complete.iter().position(|complete| !complete) {
            Some(missing) => Err(Malformed::Incomplete(missing)),
            None => Ok(self.partials),
        }
    }
}

fn malformed(what: &'static str, data: &[u8]) -> Malformed {
    Malformed::Bytes { what, at: data.len() }
}

/// Length in bytes of the longer of a row's two label sets.
fn max_labels_len(data: &mut &[u8]) -> Option<usize> {
    take_varint(data).ok()?;
    data.split_off_first()?;
    let labels = take_text(data)?.len();
    Some(take_text(data)?.len().max(labels))
}

/// Decodes the body of a row record and advances `data`.
fn row(shape: Shape, data: &mut &[u8]) -> Option<Row> {
    let partition = u32::try_from(take_varint(data).ok()?).ok()?;
    let dropped = take_flag(data)?;
    let labels = Labels::from_canonical(take_text(data)?)?;
    let first = Labels::from_canonical(take_text(data)?)?;
    let cells = Cells::read(shape.op, shape.steps, data)?;
    Some(Row { labels, first, dropped, partition, cells })
}

/// Decodes the body of an end record and advances `data`.
fn end(data: &mut &[u8]) -> Option<End> {
    let has_metric = take_flag(data)?;
    let metric = take_text(data)?;
    let metric = has_metric.then(|| Box::from(metric));
    let (samples_read, series_read) = (take_varint(data).ok()?, take_varint(data).ok()?);
    let mut notes = Annotations::default();
    for _ in 0..take_varint(data).ok()? {
        let is_warning = take_flag(data)?;
        let mut offset = || u32::try_from(take_varint(data).ok()?).ok();
        let span = Span { start: offset()?, end: offset()? };
        let text = take_text(data)?;
        if is_warning { notes.warning(span, text) } else { notes.info(span, text) }
    }
    Some(End { metric, samples_read, series_read, notes })
}

fn take_text<'d>(data: &mut &'d [u8]) -> Option<&'d str> {
    let len = usize::try_from(take_varint(data).ok()?).ok()?;
    std::str::from_utf8(data.split_off(..len)?).ok()
}

fn take_flag(data: &mut &[u8]) -> Option<bool> {
    match data.split_off_first()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

#[doc(hidden)]
pub use crate::promql::compat::in_exec_partial::*;
