//! Remote write 2.0: `io.prometheus.write.v2.Request`.
//!
//! In the loops over fields, tag 0 marks the end of the message. `skip` takes the numbers of the known fields, and
//! fails on one of them, because its wire type must be wrong.
//!
//! *Invariants:* symbols are collected once, wherever they appear in the request. A reference outside the symbol table
//! rejects only its series.
//!
//! *Not here:* limits and rejections (`assembly`), canonical form (`labels`).
//!
//! Source: `proto/vendor/io/prometheus/write/v2/types.proto`.

use hashbrown::HashSet;

use super::assembly::BatchAssembler;
use super::labels::LabelWriter;
use super::wire::{FIXED64, LEN, ProtoReader, VARINT, WireError, WireErrorKind, WireResult, tag};
use crate::outcome::Reason;
use metrolith_model::{METRIC_NAME, MetricType, SampleRow};

const SYMBOLS: u32 = tag(4, LEN);
const TIMESERIES: u32 = tag(5, LEN);
/// The series and metadata fields of 1.0, which uses none of the field numbers above.
const OTHER_VERSION: [u32; 2] = [tag(1, LEN), tag(3, LEN)];

/// The symbol table and scratch buffers of one request, reused for the next.
#[derive(Default)]
pub(super) struct Symbols {
    /// Byte range of each symbol in the request.
    ranges: Vec<(u32, u32)>,
    /// Label references of the current series: name, value, name, value, …
    refs: Vec<u32>,
    exemplar_refs: Vec<u32>,
    /// Metadata already in the batch: references of name, help and unit, and the type.
    seen: HashSet<(u32, u32, u32, u64)>,
}

impl Symbols {
    pub(super) fn heap_bytes(&self) -> usize {
        8 * self.ranges.capacity()
            + 24 * self.seen.capacity()
            + 4 * (self.refs.capacity() + self.exemplar_refs.capacity())
    }

    /// Collects the symbols of the whole request, stepping over the series.
    fn collect(&mut self, mut r: ProtoReader<'_>, limit: usize) -> WireResult<()> {
        self.ranges.clear();
        self.seen.clear();
        loop {
            match r.next_tag()? {
                0 => return Ok(()),
                SYMBOLS => {
                    if self.ranges.len() >= limit {
                        return r.fail(WireErrorKind::TooMany { what: "symbols", limit });
                    }
                    let (from, to) = r.span()?;
                    self.ranges.push((from as u32, to as u32));
                }
                other if OTHER_VERSION.contains(&other) => {
                    return r.fail(WireErrorKind::OtherVersion { declared: "2.0", found: "1.0" });
                }
                other => r.skip(other, &[4])?,
            }
        }
    }

    fn range(&self, index: u32) -> Option<(usize, usize)> {
        self.ranges.get(index as usize).map(|&(from, to)| (from as usize, to as usize))
    }

    fn text<'a>(&self, data: &'a [u8], index: u32) -> Option<&'a str> {
        let (from, to) = self.range(index)?;
        std::str::from_utf8(&data[from..to]).ok()
    }
}

/// A series' metadata, as symbol references.
#[derive(Default)]
struct MetadataRefs {
    kind: u64,
    help: u32,
    unit: u32,
}

/// Decodes a request; an error comes with the index of the series it was found in.
pub(super) fn decode(
    r: ProtoReader<'_>,
    symbols: &mut Symbols,
    assembler: &mut BatchAssembler<'_>,
) -> Result<(), (Option<usize>, WireError)> {
    let request_error = |e: WireError| (None, e.inside("Request"));
    symbols.collect(r, assembler.limits.symbols).map_err(request_error)?;
    let mut r = r;
    loop {
        match r.next_tag().map_err(request_error)? {
            0 => return Ok(()),
            TIMESERIES => {
                let message = r.message().map_err(request_error)?;
                let index = assembler.series;
                series(message, symbols, assembler).map_err(|e| (Some(index), e.inside("TimeSeries")))?;
            }
            SYMBOLS => r.span().map(drop).map_err(request_error)?,
            other => r.skip(other, &[4, 5]).map_err(request_error)?,
        }
    }
}

fn series(mut r: ProtoReader<'_>, symbols: &mut Symbols, assembler: &mut BatchAssembler<'_>) -> WireResult<()> {
    const SAMPLES: u32 = tag(2, LEN);
    const HISTOGRAMS: u32 = tag(3, LEN);
    const EXEMPLARS: u32 = tag(4, LEN);
    const METADATA: u32 = tag(5, LEN);
    const CREATED: u32 = tag(6, VARINT);
    let offsets = assembler.begin(&r)?;
    let (mut created, mut metadata, mut resolved_count) = (0, None, 0);
    symbols.refs.clear();
    loop {
        match r.next_tag()? {
            0 => break,
            field_tag @ (PACKED_LABEL_REFS | SINGLE_LABEL_REF) => {
                read_references(&mut r, field_tag, &mut symbols.refs, 2 * assembler.limits.labels_per_series)?
            }
            SAMPLES => {
                let row = sample(r.message()?).map_err(|e| e.inside("Sample"))?;
                assembler.sample(&r, row)?;
            }
            HISTOGRAMS => {
                resolve_series_labels(&r, symbols, assembler, &mut resolved_count)?;
                assembler.histogram(r.message()?, true)?;
            }
            EXEMPLARS => {
                resolve_series_labels(&r, symbols, assembler, &mut resolved_count)?;
                exemplar(r.message()?, symbols, assembler).map_err(|e| e.inside("Exemplar"))?;
            }
            METADATA => {
                metadata_refs(r.message()?, metadata.get_or_insert_default()).map_err(|e| e.inside("Metadata"))?
            }
            CREATED => created = r.varint()? as i64,
            other => r.skip(other, &[1, 2, 3, 4, 5, 6])?,
        }
    }
    resolve_series_labels(&r, symbols, assembler, &mut resolved_count)?;
    assembler.end(&r, &offsets, created)?;
    match metadata {
        Some(m) => add_metadata(&r, symbols, &m, assembler),
        None => Ok(()),
    }
}

/// Writes the labels of the current series, unless the number of label references still equals `resolved_count`.
/// Also called before each histogram and exemplar, because their rejection messages include the labels.
#[inline]
fn resolve_series_labels(
    r: &ProtoReader<'_>,
    symbols: &Symbols,
    assembler: &mut BatchAssembler<'_>,
    resolved_count: &mut usize,
) -> WireResult<()> {
    if std::mem::replace(resolved_count, symbols.refs.len()) == symbols.refs.len() {
        return Ok(());
    }
    assembler.labels.start();
    resolve(r.data(), symbols, &symbols.refs, assembler.labels, assembler.limits.labels_per_series);
    // A short reference can name a long symbol, so the bytes resolved per request are limited.
    assembler.charge_resolved(r, assembler.labels.written_bytes())
}

const PACKED_LABEL_REFS: u32 = tag(1, LEN);
const SINGLE_LABEL_REF: u32 = tag(1, VARINT);

/// Reads label references. Keeps at most `limit + 1`, so that [`resolve`] can detect an overflow.
#[inline]
fn read_references(r: &mut ProtoReader<'_>, field_tag: u32, into: &mut Vec<u32>, limit: usize) -> WireResult<()> {
    if field_tag == SINGLE_LABEL_REF {
        let reference = r.varint()? as u32;
        if into.len() <= limit {
            into.push(reference);
        }
        return Ok(());
    }
    let mut packed = r.message()?;
    while !packed.at_end() {
        let reference = packed.varint()? as u32;
        if into.len() <= limit {
            into.push(reference);
        }
    }
    Ok(())
}

/// Writes the labels that `refs` point to.
#[inline]
fn resolve(data: &[u8], symbols: &Symbols, refs: &[u32], writer: &mut LabelWriter, limit: usize) {
    if refs.len() > 2 * limit {
        return writer.invalidate(Reason::LabelSetTooLong);
    }
    let (pairs, rest) = refs.as_chunks::<2>();
    if !rest.is_empty() {
        return writer.invalidate(Reason::LabelInvalid);
    }
    for &[label_name, value] in pairs {
        let (Some(label_name), Some(value)) = (symbols.range(label_name), symbols.range(value)) else {
            return writer.invalidate(Reason::LabelInvalid);
        };
        writer.push(data, label_name, value, limit);
    }
}

#[inline]
fn sample(mut r: ProtoReader<'_>) -> WireResult<SampleRow> {
    const VALUE: u32 = tag(1, FIXED64);
    const TIMESTAMP: u32 = tag(2, VARINT);
    const START: u32 = tag(3, VARINT);
    let mut row = SampleRow { t: 0, v: 0.0, start: 0 };
    loop {
        match r.next_tag()? {
            0 => return Ok(row),
            VALUE => row.v = r.double()?,
            TIMESTAMP => row.t = r.varint()? as i64,
            START => row.start = r.varint()? as i64,
            other => r.skip(other, &[1, 2, 3])?,
        }
    }
}

fn exemplar(mut r: ProtoReader<'_>, symbols: &mut Symbols, assembler: &mut BatchAssembler<'_>) -> WireResult<()> {
    const VALUE: u32 = tag(2, FIXED64);
    const TIMESTAMP: u32 = tag(3, VARINT);
    let (mut t, mut v) = (0, 0.0);
    symbols.exemplar_refs.clear();
    loop {
        match r.next_tag()? {
            0 => break,
            t @ (PACKED_LABEL_REFS | SINGLE_LABEL_REF) => {
                read_references(&mut r, t, &mut symbols.exemplar_refs, 2 * assembler.limits.labels_per_series)?
            }
            VALUE => v = r.double()?,
            TIMESTAMP => t = r.varint()? as i64,
            other => r.skip(other, &[1, 2, 3])?,
        }
    }
    assembler.exemplar_labels.start();
    resolve(r.data(), symbols, &symbols.exemplar_refs, assembler.exemplar_labels, assembler.limits.labels_per_series);
    assembler.charge_resolved(&r, assembler.exemplar_labels.written_bytes())?;
    assembler.exemplar(&r, t, v)
}

fn metadata_refs(mut r: ProtoReader<'_>, into: &mut MetadataRefs) -> WireResult<()> {
    const TYPE: u32 = tag(1, VARINT);
    const HELP: u32 = tag(3, VARINT);
    const UNIT: u32 = tag(4, VARINT);
    loop {
        match r.next_tag()? {
            0 => return Ok(()),
            TYPE => into.kind = r.varint()?,
            HELP => into.help = r.varint()? as u32,
            UNIT => into.unit = r.varint()? as u32,
            other => r.skip(other, &[1, 3, 4])?,
        }
    }
}

/// Adds a series' metadata, once per request (senders repeat it with every series of a family).
fn add_metadata(
    r: &ProtoReader<'_>,
    symbols: &mut Symbols,
    m: &MetadataRefs,
    assembler: &mut BatchAssembler<'_>,
) -> WireResult<()> {
    if m.kind == 0 && m.help == 0 && m.unit == 0 {
        return Ok(());
    }
    let data = r.data();
    let is_name = |index: u32| symbols.range(index).is_some_and(|(from, to)| &data[from..to] == METRIC_NAME.as_bytes());
    let Some(&[_, name_ref]) = symbols.refs.as_chunks::<2>().0.iter().find(|pair| is_name(pair[0])) else {
        return Ok(());
    };
    if !symbols.seen.insert((name_ref, m.help, m.unit, m.kind)) {
        return Ok(());
    }
    let lengths = [name_ref, m.help, m.unit].map(|index| symbols.range(index).map_or(0, |(from, to)| to - from));
    assembler.charge_resolved(r, lengths.iter().sum())?;
    let (Some(metric), Some(help), Some(unit)) =
        (symbols.text(data, name_ref), symbols.text(data, m.help), symbols.text(data, m.unit))
    else {
        return Ok(());
    };
    let kind = MetricType::from_wire(m.kind);
    assembler.metadata(r, family(metric, kind), kind, help, unit)
}

/// The family a metric of a classic histogram or summary belongs to.
fn family(metric: &str, kind: MetricType) -> &str {
    let suffixes: &[&str] = match kind {
        MetricType::Histogram => &["_bucket", "_count", "_sum"],
        MetricType::GaugeHistogram => &["_bucket", "_gcount", "_gsum"],
        MetricType::Summary => &["_count", "_sum"],
        _ => &[],
    };
    suffixes.iter().find_map(|suffix| metric.strip_suffix(suffix)).unwrap_or(metric)
}
