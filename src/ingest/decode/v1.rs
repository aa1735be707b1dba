//! Remote write 1.0: `prometheus.WriteRequest`.
//!
//! *Terms:* tag 0 marks the end of a message. `skip` takes the known field numbers, and fails on them: such a field
//! reaches it only with the wrong wire type.
//!
//! *Invariants:* label bytes are copied from the request into the batch in one pass. Fields may appear in any order.
//!
//! *Not here:* limits and rejections (`assembly`), canonical form (`labels`).
//!
//! Source: `proto/vendor/remote.proto`, `types.proto`.

use super::assembly::BatchAssembler;
use super::labels::LabelWriter;
use super::wire::{FIXED64, LEN, ProtoReader, VARINT, WireError, WireErrorKind, WireResult, tag};
use metrolith_model::{MetricType, SampleRow};

/// Start and end offset of a string in the request.
type TextRange = (usize, usize);

/// Decodes a request; an error comes with the index of the series it was found in.
pub(super) fn decode(
    mut r: ProtoReader<'_>,
    assembler: &mut BatchAssembler<'_>,
) -> Result<(), (Option<usize>, WireError)> {
    const TIMESERIES: u32 = tag(1, LEN);
    const METADATA: u32 = tag(3, LEN);
    // The symbols and series fields of 2.0, which uses none of the field numbers above.
    const OTHER_VERSION: [u32; 2] = [tag(4, LEN), tag(5, LEN)];
    loop {
        let request_error = |e: WireError| (None, e.inside("WriteRequest"));
        match r.next_tag().map_err(request_error)? {
            0 => return Ok(()),
            TIMESERIES => {
                let message = r.message().map_err(request_error)?;
                let index = assembler.series;
                series(message, assembler).map_err(|e| (Some(index), e.inside("TimeSeries")))?;
            }
            METADATA => {
                let message = r.message().map_err(request_error)?;
                metadata(message, assembler).map_err(|e| (None, e.inside("MetricMetadata")))?;
            }
            other if OTHER_VERSION.contains(&other) => {
                return r.fail(WireErrorKind::OtherVersion { declared: "1.0", found: "2.0" }).map_err(request_error);
            }
            other => r.skip(other, &[1, 3]).map_err(request_error)?,
        }
    }
}

fn series(mut r: ProtoReader<'_>, assembler: &mut BatchAssembler<'_>) -> WireResult<()> {
    const LABELS: u32 = tag(1, LEN);
    const SAMPLES: u32 = tag(2, LEN);
    const EXEMPLARS: u32 = tag(3, LEN);
    const HISTOGRAMS: u32 = tag(4, LEN);
    let offsets = assembler.begin(&r)?;
    read_labels_fast(&mut r, assembler.labels, assembler.limits.labels_per_series);
    loop {
        match r.next_tag()? {
            0 => return assembler.end(&r, &offsets, 0),
            LABELS => label(&mut r, assembler.labels, assembler.limits.labels_per_series)?,
            SAMPLES => {
                let row = sample(r.message()?).map_err(|e| e.inside("Sample"))?;
                assembler.sample(&r, row)?;
            }
            EXEMPLARS => exemplar(r.message()?, assembler).map_err(|e| e.inside("Exemplar"))?,
            HISTOGRAMS => histogram(r.message()?, assembler)?,
            other => r.skip(other, &[1, 2, 3, 4])?,
        }
    }
}

fn histogram(message: ProtoReader<'_>, assembler: &mut BatchAssembler<'_>) -> WireResult<()> {
    // Histograms have no start timestamp in 1.0.
    assembler.histogram(message, false)
}

/// Reads one label into `writer`, then resumes the fast path.
#[inline]
fn label(r: &mut ProtoReader<'_>, writer: &mut LabelWriter, limit: usize) -> WireResult<()> {
    let (name, value) = read_label_ranges(r.message()?).map_err(|e| e.inside("Label"))?;
    writer.push(r.data(), name, value, limit);
    read_labels_fast(r, writer, limit);
    Ok(())
}

/// Reads labels, including their tags, for as long as the fast path ([`LabelWriter::push_fast_path`]) applies: a name
/// and then a value, each of 1 to 126 bytes.
#[inline]
fn read_labels_fast(r: &mut ProtoReader<'_>, writer: &mut LabelWriter, limit: usize) {
    let pos = writer.push_fast_path(r.data(), r.pos(), r.end(), limit);
    r.seek(pos);
}

fn read_label_ranges(mut r: ProtoReader<'_>) -> WireResult<(TextRange, TextRange)> {
    const NAME: u32 = tag(1, LEN);
    const VALUE: u32 = tag(2, LEN);
    let (mut name, mut value) = ((0, 0), (0, 0));
    loop {
        match r.next_tag()? {
            0 => return Ok((name, value)),
            NAME => name = r.span()?,
            VALUE => value = r.span()?,
            other => r.skip(other, &[1, 2])?,
        }
    }
}

#[inline]
fn sample(mut r: ProtoReader<'_>) -> WireResult<SampleRow> {
    const VALUE: u32 = tag(1, FIXED64);
    const TIMESTAMP: u32 = tag(2, VARINT);
    let mut row = SampleRow { t: 0, v: 0.0, start: 0 };
    loop {
        match r.next_tag()? {
            0 => return Ok(row),
            VALUE => row.v = r.double()?,
            TIMESTAMP => row.t = r.varint()? as i64,
            other => r.skip(other, &[1, 2])?,
        }
    }
}

fn exemplar(mut r: ProtoReader<'_>, assembler: &mut BatchAssembler<'_>) -> WireResult<()> {
    const LABELS: u32 = tag(1, LEN);
    const VALUE: u32 = tag(2, FIXED64);
    const TIMESTAMP: u32 = tag(3, VARINT);
    let (mut t, mut v) = (0, 0.0);
    assembler.exemplar_labels.start();
    loop {
        match r.next_tag()? {
            0 => return assembler.exemplar(&r, t, v),
            LABELS => label(&mut r, assembler.exemplar_labels, assembler.limits.labels_per_series)?,
            VALUE => v = r.double()?,
            TIMESTAMP => t = r.varint()? as i64,
            other => r.skip(other, &[1, 2, 3])?,
        }
    }
}

fn metadata(mut r: ProtoReader<'_>, assembler: &mut BatchAssembler<'_>) -> WireResult<()> {
    const TYPE: u32 = tag(1, VARINT);
    const FAMILY: u32 = tag(2, LEN);
    const HELP: u32 = tag(4, LEN);
    const UNIT: u32 = tag(5, LEN);
    let (mut kind, mut family, mut help, mut unit) = (MetricType::Unknown, "", "", "");
    loop {
        match r.next_tag()? {
            0 => return assembler.metadata(&r, family, kind, help, unit),
            TYPE => kind = MetricType::from_wire(r.varint()?),
            FAMILY => family = r.text()?,
            HELP => help = r.text()?,
            UNIT => unit = r.text()?,
            other => r.skip(other, &[1, 2, 4, 5])?,
        }
    }
}
