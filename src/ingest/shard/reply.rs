//! The state machine's reply to an append entry: the series created and rows rejected, per section.
//!
//! *Invariants:* the usual reply, for a section whose rows were all stored, takes two bytes. Rows are numbered as in
//! the section: floats first, then histograms. A sealed shard returns an empty reply.
//!
//! *Not here:* messages for clients (`ingest::outcome`).

use bytes::Bytes;

use metrolith_model::codec::{ByteReader, Malformed, put_varint};
use metrolith_storage::head::Verdict;

/// Why `apply` did not store a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RowRejection {
    /// The series has another value at this timestamp.
    Conflict = 1,
    /// Further behind the tenant's newest sample than its out-of-order limit.
    TooOld = 2,
    /// The id is not (or no longer) known: propose again with labels.
    UnknownSeries = 3,
    /// The shard holds too many windows: propose again later.
    TooManyWindows = 4,
    /// Another sender writes the series.
    SecondSender = 5,
}

impl RowRejection {
    /// Returns `None` if the row is stored.
    #[inline]
    pub(super) fn of(verdict: Verdict) -> Option<Self> {
        match verdict {
            Verdict::Accepted | Verdict::Duplicate => None,
            Verdict::Conflict => Some(Self::Conflict),
            Verdict::TooOld => Some(Self::TooOld),
            Verdict::UnknownSeries => Some(Self::UnknownSeries),
            Verdict::TooManyWindows => Some(Self::TooManyWindows),
            Verdict::SecondSender => Some(Self::SecondSender),
        }
    }

    fn from_u8(n: u8) -> Option<Self> {
        [Self::Conflict, Self::TooOld, Self::UnknownSeries, Self::TooManyWindows, Self::SecondSender]
            .into_iter()
            .find(|r| *r as u8 == n)
    }
}

/// The state machine's reply to one section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SectionReply {
    /// Series that were new to the shard.
    pub created: u64,
    /// Rows not stored, ascending.
    pub refused: Vec<(u32, RowRejection)>,
    /// Exemplars not kept, because their series have newer ones or are retired.
    pub dropped_exemplars: u64,
}

/// Encodes the reply to an append entry.
pub fn append_reply(sections: &[SectionReply]) -> Bytes {
    let mut out = Vec::with_capacity(2 * sections.len());
    for section in sections {
        put_varint(&mut out, section.created);
        put_varint(&mut out, section.refused.len() as u64);
        let mut last = 0;
        for (row, rejection) in &section.refused {
            put_varint(&mut out, u64::from(row - last));
            out.push(*rejection as u8);
            last = *row;
        }
    }
    if sections.iter().any(|section| section.dropped_exemplars > 0) {
        sections.iter().for_each(|section| put_varint(&mut out, section.dropped_exemplars));
    }
    out.into()
}

/// Decodes the reply to an entry with `sections` sections.
pub fn read_append_reply(bytes: &[u8], sections: usize) -> Result<Vec<SectionReply>, Malformed> {
    let mut r = ByteReader::new(bytes);
    let mut replies = (0..sections)
        .map(|_| {
            let created = r.varint("created series")?;
            let n = r.count("refused rows")?;
            let mut last = 0u64;
            let mut row = || {
                last = last.saturating_add(r.varint("row")?);
                let rejection = RowRejection::from_u8(r.byte("reason")?).ok_or(r.malformed("reason"))?;
                Ok((u32::try_from(last).map_err(|_| r.malformed("row"))?, rejection))
            };
            Ok(SectionReply {
                created,
                refused: (0..n).map(|_| row()).collect::<Result<_, _>>()?,
                dropped_exemplars: 0,
            })
        })
        .collect::<Result<Vec<_>, _>>()?;
    if !r.is_empty() {
        for reply in &mut replies {
            reply.dropped_exemplars = r.varint("dropped exemplars")?;
        }
    }
    Ok(replies)
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_fixtures::golden::golden;

    #[test]
    fn replies_round_trip_and_a_reply_without_rejections_takes_two_bytes() {
        let replies = [
            SectionReply::default(),
            SectionReply {
                created: 300,
                refused: vec![
                    (0, RowRejection::Conflict),
                    (7, RowRejection::TooOld),
                    (900, RowRejection::UnknownSeries),
                ],
                dropped_exemplars: 0,
            },
        ];
        let bytes = golden("append_reply_1.bin", &append_reply(&replies));
        assert_eq!(read_append_reply(&bytes, 2).unwrap(), replies);
        assert_eq!(append_reply(&replies[..1]).len(), 2);
        assert!(read_append_reply(&bytes, 3).is_err());
        let dropped = [SectionReply { dropped_exemplars: 7, ..SectionReply::default() }, SectionReply::default()];
        assert_eq!(read_append_reply(&append_reply(&dropped), 2).unwrap(), dropped);
    }
}
