//! A target's answer: its size limit, compression and format.
//!
//! *Invariants:* decompression stops at the limit.
//!
//! *Not here:* getting it (`fetch`), parsing it (`samples`).

use bytes::Bytes;
use zlib_rs::{Inflate, InflateFlush, Status};

use crate::job::Job;
use metrolith_env::memory::{Memory, Need, Shortage};
use metrolith_formats::exposition::Format;

/// Applies without a `body_size_limit`, so that an endless answer cannot exhaust the node's memory.
const DEFAULT_SIZE_LIMIT: usize = 128 << 20;
/// Keeps offsets within 32 bits.
const MAX_SIZE_LIMIT: usize = 1 << 30;
/// In zlib's notation: a window of 32 KiB, and gzip's header.
const GZIP_WINDOW_BITS: u8 = 15 + 16;
/// The fast loop of zlib needs room beyond the output.
const SPARE_BYTES: usize = 512;

pub struct Body {
    content_type: String,
    bytes: Bytes,
    pub(super) is_gzip: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    #[error("{0}")]
    Failed(String),
    /// The cause may lie with this node.
    #[error("{0}")]
    Unanswered(String),
    #[error("the body has {0} bytes or more (body_size_limit)")]
    TooLarge(usize),
    #[error("{0}")]
    NoMemory(String),
}

impl From<Shortage> for FetchError {
    fn from(shortage: Shortage) -> Self {
        Self::NoMemory(shortage.into())
    }
}

/// The size at which a body fails.
pub(super) fn size_limit(job: &Job) -> usize {
    match job.config.body_size_limit {
        0 => DEFAULT_SIZE_LIMIT,
        limit => limit.min(MAX_SIZE_LIMIT),
    }
}

impl Body {
    pub fn new(content_type: &str, bytes: impl Into<Bytes>) -> Self {
        Self { content_type: content_type.to_owned(), bytes: bytes.into(), is_gzip: false }
    }

    /// The decompressed size, as gzip's trailer declares it.
    pub(super) fn size_hint(&self) -> usize {
        let declared = self.bytes.last_chunk().filter(|_| self.is_gzip).map_or(0, |size| u32::from_le_bytes(*size));
        self.bytes.len().max(declared as usize)
    }

    pub(super) fn decompressed(&self, limit: usize, memory: &Memory) -> Result<Bytes, FetchError> {
        let bytes = if self.is_gzip {
            gunzip(&self.bytes, self.size_hint(), limit, memory)?.into()
        } else {
            self.bytes.clone()
        };
        if bytes.len() < limit { Ok(bytes) } else { Err(FetchError::TooLarge(limit)) }
    }

    pub(super) fn format(&self, job: &Job) -> Result<Format, String> {
        Format::of_content_type(&self.content_type).or_else(|error| match job.config.fallback_scrape_protocol {
            Some(protocol) => Format::of_content_type(protocol.media_type()),
            None => Err(format!("{error}; check metrics_path, or set the job's fallback_scrape_protocol, for example to PrometheusText0.0.4")),
        })
    }
}

/// Decompresses all members of `input`, or their first `limit` bytes.
fn gunzip(mut input: &[u8], size_hint: usize, limit: usize, memory: &Memory) -> Result<Vec<u8>, FetchError> {
    let damaged = |reason: &str| FetchError::Failed(format!("decompress the gzip body: {reason}"));
    let hinted = (size_hint + SPARE_BYTES).min(limit);
    // The series need room too. A hint that does not fit proves nothing: a truncated body ends in arbitrary bytes.
    let size = if memory.admit(hinted + hinted / 2, Need::Routine).is_ok() { hinted } else { SPARE_BYTES.min(limit) };
    let _room = memory.reserve(size, Need::Routine)?;
    let (mut out, mut filled) = (vec![0; size], 0);
    let mut member = Inflate::new(true, GZIP_WINDOW_BITS);
    while filled < limit {
        let (read, written) = (member.total_in(), member.total_out());
        let status = member.decompress(input, &mut out[filled..], InflateFlush::Finish);
        input = &input[(member.total_in() - read) as usize..];
        filled += (member.total_out() - written) as usize;
        match status.map_err(|e| damaged(member.error_message().unwrap_or(e.as_str())))? {
            Status::StreamEnd if input.is_empty() => break,
            Status::StreamEnd => member = Inflate::new(true, GZIP_WINDOW_BITS),
            _ if filled == out.len() => {
                memory.admit(2 * filled, Need::Routine)?;
                out.resize((2 * filled).min(limit), 0);
            }
            _ => return Err(damaged("it is truncated")),
        }
    }
    out.truncate(filled);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn gzip_is_read_whole_or_up_to_the_limit_and_damage_is_an_error() {
        let text: String = (0..20_000).map(|n| format!("a {n}\n")).collect();
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        let mut member = encoder.finish().unwrap();
        let small_node = metrolith_env::memory::testing::with_room(text.len() / 2, Need::Routine);
        for hint in [0, text.len()] {
            assert!(matches!(gunzip(&member, hint, 1 << 20, &small_node), Err(FetchError::NoMemory(_))));
        }
        let truncated = Err(FetchError::Failed("decompress the gzip body: it is truncated".into()));
        assert_eq!(gunzip(&member[..2000], 1 << 31, 1 << 20, &small_node), truncated);
        let gunzip = |input: &[u8], hint, limit| gunzip(input, hint, limit, &Memory::default());
        for hint in [0, text.len(), usize::MAX / 2] {
            assert!(gunzip(&member.repeat(2), hint, 1 << 20).unwrap() == text.repeat(2).as_bytes());
            assert_eq!(gunzip(&member, hint, 7).unwrap(), b"a 0\na 1");
        }
        for length in [0, 5, member.len() / 2, member.len() - 1] {
            assert_eq!(gunzip(&member[..length], 0, 1 << 20), truncated);
        }
        let checksum = member.len() - 8;
        member[checksum] ^= 1;
        assert!(gunzip(&member, 0, 1 << 20).is_err());
    }
}
