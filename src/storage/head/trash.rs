//! The *trash*: what deletes have removed from a head, until the bucket has it for an undo.
//!
//! *Invariants:* no query reads it. A *bag* holds the same samples on all replicas, although its chunks may be cut
//! differently.
//!
//! *Not here:* saving bags (`ingest::flush::trash`), turning them into blocks (`recovery::trash`).

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use super::exemplars::SeriesExemplars;
use super::window_copy::{CopiedSeries, TenantWindow, WindowSeries};
use metrolith_model::chunk::Chunk;
use metrolith_model::codec::{ByteReader, Malformed, put_bytes, put_f64, put_str, put_varint, put_zigzag};
use metrolith_model::labels::series_hash;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{Exemplar, Labels, TenantId};

const VERSION: u8 = 1;
/// About a megabyte. Replicas agree on a number of series, but not on their size.
const SERIES_PER_BAG: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BagId {
    pub tenant: TenantId,
    /// The table version of the delete.
    pub delete: u64,
    pub number: u64,
}

impl BagId {
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_str(out, self.tenant.as_str());
        put_varint(out, self.delete);
        put_varint(out, self.number);
    }

    pub fn decode(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
        Ok(Self { tenant, delete: r.varint("delete")?, number: r.varint("bag")? })
    }
}

#[derive(Default)]
pub(super) struct BagWriter {
    full: Vec<Bytes>,
    open: Vec<u8>,
    series: usize,
}

impl BagWriter {
    pub(super) fn push(&mut self, labels: &Labels, chunks: &[Chunk], exemplars: &[Exemplar]) {
        let out = &mut self.open;
        if out.is_empty() {
            out.push(VERSION);
        }
        put_str(out, labels.canonical());
        put_varint(out, chunks.len() as u64);
        for chunk in chunks {
            put_bytes(out, chunk.bytes());
        }
        put_varint(out, exemplars.len() as u64);
        for exemplar in exemplars {
            put_zigzag(out, exemplar.t);
            put_f64(out, exemplar.value);
            put_str(out, exemplar.labels.canonical());
        }
        self.series += 1;
        if self.series == SERIES_PER_BAG {
            self.close();
        }
    }

    fn close(&mut self) {
        let (mut encoder, mut bag) = (snap::read::FrameEncoder::new(&self.open[..]), Vec::new());
        let result = std::io::Read::read_to_end(&mut encoder, &mut bag);
        assert!(result.is_ok(), "BUG: compressing in memory failed: {result:?}");
        self.full.push(bag.into_boxed_slice().into());
        self.open.clear();
        self.series = 0;
    }

    pub(super) fn finish(mut self) -> Vec<Bytes> {
        if self.series > 0 {
            self.close();
        }
        self.full
    }
}

type SeriesContent = (Vec<Chunk>, Vec<Exemplar>);

/// The contents of bags, by window and series. A bag may be added twice.
#[derive(Default)]
pub struct BagReader(BTreeMap<i64, HashMap<Labels, SeriesContent>>);

impl BagReader {
    pub fn add(&mut self, bag: &[u8]) -> Result<(), Malformed> {
        let mut plain = Vec::new();
        std::io::Read::read_to_end(&mut snap::read::FrameDecoder::new(bag), &mut plain)
            .map_err(|_| Malformed { what: "compressed frame", at: 0 })?;
        let mut r = ByteReader::new(&plain);
        if r.byte("bag version")? != VERSION {
            return Err(r.malformed("bag version"));
        }
        while !r.is_empty() {
            let labels = read_labels(&mut r)?;
            for _ in 0..r.count("chunk count")? {
                let chunk = Chunk::from_bytes(r.part("chunk")?.rest()).map_err(|_| r.malformed("chunk"))?;
                self.content_at(&labels, chunk.first_t()).ok_or_else(|| r.malformed("chunk"))?.0.push(chunk);
            }
            for _ in 0..r.count("exemplar count")? {
                let (t, value) = (r.zigzag("exemplar time")?, r.f64("exemplar value")?);
                let content = self.content_at(&labels, t).ok_or_else(|| r.malformed("exemplar time"))?;
                content.1.push(Exemplar { labels: read_labels(&mut r)?, value, t });
            }
        }
        Ok(())
    }

    /// `None` if the start of the window overflows.
    fn content_at(&mut self, labels: &Labels, t: i64) -> Option<&mut SeriesContent> {
        let start = t.checked_sub(t.rem_euclid(WINDOW_MS))?;
        Some(self.0.entry(start).or_default().entry(labels.clone()).or_default())
    }

    /// Each window with its start. Its series are in no order.
    pub fn into_windows(self, tenant: &TenantId) -> Vec<(i64, TenantWindow)> {
        let mut windows = Vec::new();
        for (start, contents) in self.0 {
            let mut window =
                TenantWindow { tenant: tenant.clone(), series: CopiedSeries::default(), exemplars: Vec::new() };
            for (labels, (chunks, mut exemplars)) in contents {
                let hash = series_hash(tenant.as_str(), labels.canonical());
                if !exemplars.is_empty() {
                    exemplars.sort_by_key(|exemplar| (exemplar.t, exemplar.value.to_bits()));
                    exemplars.dedup();
                    window.exemplars.push(SeriesExemplars { labels: labels.clone(), hash, exemplars });
                }
                if !chunks.is_empty() {
                    window.series.push(WindowSeries { labels, hash, chunks: chunks.into() });
                }
            }
            windows.push((start, window));
        }
        windows
    }
}

fn read_labels(r: &mut ByteReader<'_>) -> Result<Labels, Malformed> {
    Labels::from_canonical(r.str("labels")?).ok_or_else(|| r.malformed("labels"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::{Head, HeadOptions, HeadReader};
    use metrolith_model::{Columns, ExemplarRow, TimeRange};

    #[test]
    fn the_trash_has_exactly_what_was_deleted_and_survives_a_snapshot() {
        let (tenant, mut head) = (TenantId::anonymous(), Head::new(HeadOptions::default(), 1));
        for n in 0..=SERIES_PER_BAG {
            let labels = Labels::from_pairs([("n", n.to_string())]);
            let id = head.get_or_create(&tenant, n as u64, labels.canonical());
            for t in [10, 30, WINDOW_MS, 20] {
                head.append_float(id, t, 1.0, 0, i64::MAX);
            }
            for t in [10, 30].into_iter().filter(|_| n == 0) {
                head.append_exemplar(id, &ExemplarRow { t, v: 1.0, labels: labels.clone() });
            }
        }
        let ids = HeadReader::new(&mut &head, &tenant).series_ids(&[]);
        for delete in [7, 8] {
            head.delete_to_trash(&tenant, &ids, TimeRange::new(20, WINDOW_MS), Some(delete));
        }
        let mut snapshot = Vec::new();
        head.snapshot().write(&mut snapshot).unwrap();
        let (trash, mut reader) = (Head::restore(&mut &snapshot[..], 2).unwrap().trash, BagReader::default());
        assert_eq!(Vec::from_iter(trash.keys().map(|id| (id.delete, id.number))), [(7, 0), (7, 1)]);
        for bag in trash.values().chain(trash.values()) {
            reader.add(bag).unwrap();
            assert!(BagReader::default().add(&bag[..bag.len() - 1]).is_err());
        }
        let contents = reader.into_windows(&tenant).into_iter().map(|(_, window)| {
            let mut samples = Columns::default();
            window.series.series_at(0).decode(&mut samples).unwrap();
            let exemplars = window.exemplars.iter().flat_map(|series| &series.exemplars).map(|exemplar| exemplar.t);
            (window.series.len(), samples.timestamps, Vec::from_iter(exemplars))
        });
        assert_eq!(Vec::from_iter(contents), [(1025, vec![20, 30], vec![30]), (1025, vec![WINDOW_MS], vec![])]);
    }
}
