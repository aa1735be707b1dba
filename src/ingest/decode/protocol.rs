//! Determines the version and the compression of a remote write request.
//!
//! *Invariants:* unknown values are rejected, never guessed. Absent headers mean 1.0 with snappy, as old senders
//! expect.
//!
//! *Not here:* the HTTP status for an unsupported request (415, `api`).
//!
//! Source: remote write specifications 1.0 and 2.0, "Protocol".

use super::{ACCEPTED_ENCODINGS, Compression};

/// A version of remote write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WriteProtocol {
    /// 1.0: `prometheus.WriteRequest`.
    V1,
    /// 2.0: `io.prometheus.write.v2.Request`.
    V2,
}

/// A media type or encoding that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedMedia {
    /// The `Content-Type` is not supported.
    #[error("read write request: content type {0:?} is not application/x-protobuf with a supported proto")]
    Type(String),
    /// The `Content-Encoding` is not supported.
    #[error("unknown encoding {0:?}: use one of {ACCEPTED_ENCODINGS}")]
    Encoding(String),
}

const MEDIA_TYPE: &str = "application/x-protobuf";

impl WriteProtocol {
    /// The version and the compression that the headers `Content-Type` and `Content-Encoding` announce.
    pub fn negotiate(
        content_type: Option<&str>,
        content_encoding: Option<&str>,
    ) -> Result<(Self, Compression), UnsupportedMedia> {
        let encoding = content_encoding.filter(|encoding| !encoding.trim().is_empty());
        let compression = encoding.map_or(Ok(Compression::Snappy), Compression::of_header)?;
        let header = content_type.unwrap_or("").trim();
        let unsupported = || UnsupportedMedia::Type(header.to_owned());
        if header.is_empty() {
            return Ok((Self::V1, compression));
        }
        let mut parts = header.split(';').map(str::trim);
        if !parts.next().is_some_and(|media| media.eq_ignore_ascii_case(MEDIA_TYPE)) {
            return Err(unsupported());
        }
        let mut protocol = Self::V1;
        for parameter in parts.filter(|p| !p.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or_else(unsupported)?;
            if name.trim().eq_ignore_ascii_case("proto") {
                protocol = match value.trim().trim_matches('"') {
                    "prometheus.WriteRequest" => Self::V1,
                    "io.prometheus.write.v2.Request" => Self::V2,
                    _ => return Err(unsupported()),
                };
            }
        }
        Ok((protocol, compression))
    }

    /// The `Content-Type` of a request.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::V1 => MEDIA_TYPE,
            Self::V2 => "application/x-protobuf;proto=io.prometheus.write.v2.Request",
        }
    }

    /// Value of the header `X-Prometheus-Remote-Write-Version`.
    pub fn version(self) -> &'static str {
        match self {
            Self::V1 => "0.1.0",
            Self::V2 => "2.0.0",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_headers_of_real_senders() {
        for (content_type, want) in [
            (None, WriteProtocol::V1),
            (Some("application/x-protobuf"), WriteProtocol::V1),
            (Some("application/x-protobuf;proto=prometheus.WriteRequest"), WriteProtocol::V1),
            (Some("application/x-protobuf;proto=io.prometheus.write.v2.Request"), WriteProtocol::V2),
            (Some("application/x-protobuf; proto=io.prometheus.write.v2.Request; charset=utf-8"), WriteProtocol::V2),
        ] {
            assert_eq!(WriteProtocol::negotiate(content_type, None), Ok((want, Compression::Snappy)));
            for encoding in ACCEPTED_ENCODINGS.split(", ") {
                let (protocol, compression) = WriteProtocol::negotiate(content_type, Some(encoding)).unwrap();
                assert_eq!((protocol, compression.name()), (want, encoding));
            }
        }
    }

    #[test]
    fn rejects_unknown_types_and_encodings() {
        for bad in [
            "application/json",
            "application/x-protobuf;proto=io.prometheus.write.v3.Request",
            "application/x-protobuf;x",
        ] {
            assert!(matches!(WriteProtocol::negotiate(Some(bad), None), Err(UnsupportedMedia::Type(_))), "{bad}");
        }
        assert!(matches!(WriteProtocol::negotiate(None, Some("br")), Err(UnsupportedMedia::Encoding(_))));
    }
}
