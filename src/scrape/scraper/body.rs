//! A target's answer: its size limit, compression and format.
//!
//! *Invariants:* decompression stops at the limit.
//!
//! *Not here:* getting it (`fetch`), parsing it (`samples`).

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;

use crate::exposition::Format;
use crate::scrape::job::Job;

/// Applies without a `body_size_limit`, so that an endless answer cannot exhaust the node's memory.
const DEFAULT_SIZE_LIMIT: usize = 128 << 20;
/// Keeps offsets within 32 bits.
const MAX_SIZE_LIMIT: usize = 1 << 30;

pub(crate) struct Body {
    content_type: String,
    bytes: Bytes,
    pub(super) is_gzip: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("{0}")]
    Failed(String),
    #[error("the body has {0} bytes or more (body_size_limit)")]
    TooLarge(usize),
}

/// The size at which a body fails.
pub(super) fn size_limit(job: &Job) -> usize {
    match job.config.body_size_limit {
        0 => DEFAULT_SIZE_LIMIT,
        limit => limit.min(MAX_SIZE_LIMIT),
    }
}

impl Body {
    pub(crate) fn new(content_type: &str, bytes: impl Into<Bytes>) -> Self {
        Self { content_type: content_type.to_owned(), bytes: bytes.into(), is_gzip: false }
    }

    /// The decompressed size, as gzip's trailer declares it.
    pub(super) fn size_hint(&self) -> usize {
        let declared = self.bytes.last_chunk().filter(|_| self.is_gzip).map_or(0, |size| u32::from_le_bytes(*size));
        self.bytes.len().max(declared as usize)
    }

    pub(super) fn decompressed(&self, limit: usize) -> Result<Bytes, FetchError> {
        let bytes = if self.is_gzip {
            let mut bytes = Vec::with_capacity(self.size_hint().min(limit));
            let read = MultiGzDecoder::new(&self.bytes[..]).take(limit as u64).read_to_end(&mut bytes);
            read.map_err(|e| FetchError::Failed(format!("decompress the gzip body: {e}")))?;
            bytes.into()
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
