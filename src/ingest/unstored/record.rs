//! Encodes the files of the disk queue.
//!
//! *Not here:* the rows of a record (`ingest::forward::rows`).
#![doc = ""]
#![doc = include_str!("format.md")]

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::forward::rows::{ForwardedRows, pack_whole, unpack};
use metrolith_model::codec::{ByteReader, Malformed, put_bytes, put_str, put_varint, put_zigzag};
use metrolith_model::{Batch, Labels, TenantId};

const VERSION: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Scrape = 0,
    RuleResult = 1,
}

/// Samples that were left on disk.
#[derive(Debug, PartialEq)]
pub struct Record {
    pub work: Work,
    pub t: i64,
    /// The labels of a scrape's target.
    pub target: Labels,
    pub tenant: TenantId,
    pub batch: Batch,
}

/// A record whose rows are still encoded.
pub(super) struct PackedRecord<'a> {
    pub work: Work,
    pub t: i64,
    target: &'a str,
    uncompressed: u64,
    rows: &'a [u8],
}

/// Returns `None` if the batch is too large.
pub(super) fn encode(work: Work, t: i64, target: &Labels, tenant: &TenantId, batch: &Batch) -> Option<Vec<u8>> {
    let rows = pack_whole(tenant, batch)?;
    let mut record = vec![work as u8];
    put_zigzag(&mut record, t);
    put_str(&mut record, target.canonical());
    put_varint(&mut record, rows.uncompressed);
    put_bytes(&mut record, &rows.bytes);
    Some(record)
}

pub(super) fn file_of<'a>(records: impl IntoIterator<Item = &'a Vec<u8>>) -> Vec<u8> {
    let mut file = vec![VERSION];
    records.into_iter().for_each(|record| file.extend_from_slice(record));
    file.extend(xxh3_64(&file).to_le_bytes());
    file
}

pub(super) fn records_of(file: &[u8]) -> Result<Vec<PackedRecord<'_>>, Malformed> {
    let checked = file.split_last_chunk().filter(|(body, sum)| xxh3_64(body) == u64::from_le_bytes(**sum));
    let mut r = ByteReader::new(checked.ok_or(Malformed { what: "checksum", at: file.len() })?.0);
    if r.byte("version")? != VERSION {
        return Err(r.malformed("version"));
    }
    let mut records = Vec::new();
    while !r.is_empty() {
        let work = [Work::Scrape, Work::RuleResult].get(usize::from(r.byte("work")?)).copied();
        records.push(PackedRecord {
            work: work.ok_or(r.malformed("work"))?,
            t: r.zigzag("time")?,
            target: r.str("target")?,
            uncompressed: r.varint("size of the rows")?,
            rows: r.part("rows")?.rest(),
        });
    }
    Ok(records)
}

impl PackedRecord<'_> {
    pub(super) fn decode(&self) -> Result<Record, Malformed> {
        let bytes = unpack(Bytes::copy_from_slice(self.rows), self.uncompressed)?;
        let rows = ForwardedRows::read(&bytes)?;
        let tenant = TenantId::new(rows.tenant()).map_err(|_| Malformed { what: "tenant", at: 0 })?;
        let target = Labels::from_canonical(self.target).ok_or(Malformed { what: "target", at: 0 })?;
        let mut batch = Batch::default();
        rows.decode(&mut batch)?;
        Ok(Record { work: self.work, t: self.t, target, tenant, batch })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::decode::exposition::push;
    use metrolith_model::SampleRow;

    fn file_with(work: Work, series: usize) -> (Record, Vec<u8>) {
        let (tenant, mut batch) = (TenantId::anonymous(), Batch::default());
        for n in 0..series {
            let labels = Labels::from_pairs([("__name__", "a"), ("n", &*n.to_string())]);
            push(&mut batch, &tenant, &labels, SampleRow { t: -5, v: 1.5, start: 0 });
        }
        let target = Labels::from_pairs([("job", "a")].into_iter().filter(|_| work == Work::Scrape));
        let file = file_of(&encode(work, -5, &target, &tenant, &batch));
        (Record { work, t: -5, target, tenant, batch }, file)
    }

    #[test]
    fn small_and_compressed_records_are_read_back() {
        for (record, file) in [file_with(Work::RuleResult, 1), file_with(Work::Scrape, 5000)] {
            assert_eq!(records_of(&file).unwrap()[0].decode().unwrap(), record);
        }
    }

    proptest! {
        #[test]
        fn damage_is_noticed_and_no_content_panics(at: prop::sample::Index, bits in 1..=u8::MAX) {
            let mut file = file_with(Work::Scrape, 3).1;
            *at.get_mut(&mut file) ^= bits;
            prop_assert!(records_of(&file).is_err());
            let forged = file_of([&file[1..file.len() - 8].to_vec()]);
            records_of(&forged).iter().flatten().for_each(|record| drop(record.decode()));
        }
    }
}
