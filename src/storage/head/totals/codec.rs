//! Encodes totals, for snapshots and for the shards of the next epoch (`head/format.md`).
//!
//! *Invariants:* an encoded total stands alone, so any concatenation of them can be decoded. Any input yields an error
//! or totals to which points can be added.
//!
//! *Not here:* the log entries that carry them (`ingest::shard::totals`).

use std::ops::Bound;
use std::sync::Arc;

use super::counted::CountedPoints;
use super::repeats::Repeats;
use super::{Point, REMEMBERED_POINTS, Total, TotalKey, sum};
use crate::head::core::Head;
use crate::head::fields::{SectionError, take_text, take_u8, take_u64};
use crate::head::ooo::OooValue;
use crate::head::snapshot::{SectionTag, SnapshotSection};
use crate::head::window::window_of;
use metrolith_model::chunk::bits::{push_zigzag, take_zigzag};
use metrolith_model::chunk::{Chunk, HistogramEncoder};
use metrolith_model::codec::put_str;
use metrolith_model::{Columns, Labels, SeriesHashes, ShardKey, TenantId};

const FLOAT: u8 = 0;
const HISTOGRAM: u8 = 1;
/// Precedes the number of points if the total has fingerprints.
const COUNTED: u8 = 255;

/// A snapshot section or a page ends once it has this size.
const PAGE_BYTES: usize = 1 << 20;

/// A total with what is needed to find its shard.
pub struct EncodedTotal {
    pub tenant: TenantId,
    pub series: SeriesHashes,
    pub bytes: Vec<u8>,
}

/// Totals with their tenants and series hashes.
#[derive(Debug)]
pub struct DecodedTotals(pub(super) Vec<(TenantId, u64, Total)>);

impl DecodedTotals {
    pub fn keys(&self) -> impl Iterator<Item = (&TenantId, ShardKey)> {
        self.0.iter().map(|(tenant, hash, total)| (tenant, ShardKey::of(*hash, total.labels.canonical())))
    }

    /// Returns `None` if the bytes are malformed.
    #[inline]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        Self::take(&mut bytes).ok()
    }

    pub(in crate::head) fn take(data: &mut &[u8]) -> Result<Self, SectionError> {
        let mut totals = Vec::new();
        while !data.is_empty() {
            let tenant = TenantId::new(take_text(data)?);
            let tenant = tenant.map_err(|_| SectionError::Malformed("a tenant id is not valid"))?;
            totals.push((tenant, take_u64(data)?, take_total(data)?));
        }
        Ok(Self(totals))
    }
}

impl Head {
    /// Encodes the next totals after `cursor`, and advances it. The page is empty after the last total.
    pub fn page_of_totals(&self, cursor: &mut Option<TotalKey>) -> Vec<EncodedTotal> {
        let (mut page, mut page_bytes) = (Vec::new(), 0);
        let after: Bound<TotalKey> = cursor.map_or(Bound::Unbounded, Bound::Excluded);
        for (key, total) in self.totals.by_series.range((after, Bound::Unbounded)) {
            let mut bytes = Vec::with_capacity(total.heap_bytes());
            self.push_total(&mut bytes, *key, total);
            (*cursor, page_bytes) = (Some(*key), page_bytes + bytes.len());
            let series = SeriesHashes::new(key.1, total.labels.canonical());
            page.push(EncodedTotal { tenant: self.tenants[key.0 as usize].id.clone(), series, bytes });
            if page_bytes >= PAGE_BYTES {
                break;
            }
        }
        page
    }

    pub(in crate::head) fn totals_sections(&self) -> Vec<SnapshotSection> {
        let (mut sections, mut rest) = (Vec::new(), self.totals.by_series.iter().peekable());
        while rest.peek().is_some() {
            let mut section = SnapshotSection::new(SectionTag::Totals);
            while let Some((key, total)) = rest.next_if(|_| section.inline_bytes.len() < PAGE_BYTES) {
                self.push_total(&mut section.inline_bytes, *key, total);
            }
            section.inline_bytes.shrink_to_fit();
            sections.push(section);
        }
        sections
    }

    fn push_total(&self, out: &mut Vec<u8>, (tenant, hash): TotalKey, total: &Total) {
        put_str(out, self.tenants[tenant as usize].id.as_str());
        out.extend_from_slice(&hash.to_le_bytes());
        put_str(out, total.labels.canonical());
        push_zigzag(out, total.last_t);
        if let Some(CountedPoints { from_s, needed_until, fingerprints }) = &total.counted {
            out.push(COUNTED);
            [*from_s, *needed_until, fingerprints.len() as i64].into_iter().for_each(|number| push_zigzag(out, number));
            fingerprints.iter().for_each(|fingerprint| out.extend_from_slice(&fingerprint.to_le_bytes()));
            out.extend(total.repeats.interval_ms.to_le_bytes());
            out.extend([total.repeats.left, total.repeats.points_since_pause]);
        }
        out.push(total.points.len() as u8);
        for point in &total.points {
            out.extend_from_slice(&point.end_ns.to_le_bytes());
            out.extend_from_slice(&point.length_and_checksum.to_le_bytes());
        }
        match &total.value {
            OooValue::Float(v) => {
                out.push(FLOAT);
                out.extend_from_slice(&v.to_le_bytes());
            }
            OooValue::Histogram(h) => {
                out.push(HISTOGRAM);
                let mut encoder = HistogramEncoder::default();
                encoder.push(0, Arc::clone(h));
                let Some(chunk) = encoder.finish(None) else { unreachable!("BUG: the encoder holds a sample") };
                chunk.write(out);
            }
        }
    }
}

fn take_total(data: &mut &[u8]) -> Result<Total, SectionError> {
    let labels = Labels::from_canonical(take_text(data)?);
    let labels = labels.ok_or(SectionError::Malformed("a label set is not canonical"))?;
    let (last_t, mut points) = (take_zigzag(data)?, Vec::new());
    let counted = (data.first() == Some(&COUNTED)).then(|| take_counted(data)).transpose()?;
    let mut repeats = Repeats::default();
    if counted.is_some() {
        let interval_ms = u16::from_le_bytes([take_u8(data)?, take_u8(data)?]);
        repeats = Repeats { interval_ms, left: take_u8(data)?, points_since_pause: take_u8(data)? };
    }
    for _ in 0..take_u8(data)? {
        points.push(Point { end_ns: take_u64(data)?, length_and_checksum: take_u64(data)? });
    }
    let is_sorted = points.is_sorted_by(|a, b| a.interval() < b.interval());
    if points.len() > REMEMBERED_POINTS || !is_sorted || window_of(last_t).is_none() {
        return Err(SectionError::Malformed("the times of a total are not valid"));
    }
    let value = match take_u8(data)? {
        FLOAT => Some(OooValue::Float(f64::from_bits(take_u64(data)?))),
        HISTOGRAM => {
            let mut columns = Columns::default();
            Chunk::take(data)?.decode(&mut columns)?;
            let first = columns.histograms.first().filter(|(_, h)| sum::is_storable(h));
            first.map(|(_, h)| OooValue::Histogram(Arc::clone(h)))
        }
        _ => None,
    };
    let value = value.ok_or(SectionError::Malformed("the value of a total is not valid"))?;
    Ok(Total { labels, series: None, value, last_t, points, counted, repeats })
}

fn take_counted(data: &mut &[u8]) -> Result<CountedPoints, SectionError> {
    let (_, from_s, needed_until) = (take_u8(data)?, take_zigzag(data)?, take_zigzag(data)?);
    let mut fingerprints = (0..take_zigzag(data)?).map(|_| take_u64(data)).collect::<Result<Vec<_>, _>>()?;
    fingerprints.shrink_to_fit();
    if !fingerprints.is_sorted() || [from_s, needed_until].iter().any(|t| *t < 0 || window_of(*t).is_none()) {
        return Err(SectionError::Malformed("the points of a total are not valid"));
    }
    Ok(CountedPoints { from_s, needed_until, fingerprints })
}
