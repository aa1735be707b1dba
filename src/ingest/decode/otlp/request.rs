//! Decodes one decompressed request, in either encoding.
//!
//! *Invariants:* after an error the batch is incomplete, and must be dropped.
//!
//! *Not here:* compression and gRPC's framing (`api::http`).

use super::json::transcode;
use super::report::Report;
use super::rows::Rows;
use super::translator::{Options, translate};
use crate::decode::{DecodeLimits, WireErrorKind};
use metrolith_config::otlp::{Otlp, TranslationStrategy};
use metrolith_model::labels::is_canonical;
use metrolith_model::{BatchBuilder, TenantId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Protobuf,
    Json,
}

/// Why a request could not be read. No retry helps.
#[derive(Debug, thiserror::Error)]
pub enum OtlpError {
    #[error("decode OTLP request: {0}")]
    Malformed(String),
    #[error("decode OTLP request: {0}: send smaller batches, or raise write.max_body_bytes")]
    TooLarge(String),
}

/// Appends the series of an `ExportMetricsServiceRequest`.
pub fn decode(
    (encoding, body): (Encoding, &[u8]),
    options: &Options<'_>,
    limits: &DecodeLimits,
    builder: &mut BatchBuilder,
) -> Result<Report, OtlpError> {
    let message = match encoding {
        Encoding::Protobuf => body,
        Encoding::Json => &to_protobuf(body, limits.body_bytes)?,
    };
    translate(message, options, Rows::new(builder, limits)).map_err(|error| match error.fault {
        WireErrorKind::TooMany { .. } => OtlpError::TooLarge(error.fault.to_string()),
        _ => OtlpError::Malformed(error.to_string()),
    })
}

pub(super) fn to_protobuf(json: &[u8], limit: usize) -> Result<Vec<u8>, OtlpError> {
    let mut message = Vec::with_capacity(json.len() / 2);
    match transcode(json, limit, &mut message) {
        Ok(()) => Ok(message),
        Err(_) if message.len() > limit => Err(OtlpError::TooLarge(format!("more than {limit} bytes as protobuf"))),
        Err(error) => Err(OtlpError::Malformed(error.to_string())),
    }
}

/// For fuzzing: decodes any bytes in both encodings and with opposite settings. Panics if a batch is invalid.
pub fn decode_arbitrary(data: &[u8]) {
    let opposite = Otlp {
        translation_strategy: TranslationStrategy::NoUTF8EscapingWithSuffixes,
        promote_all_resource_attributes: true,
        promote_scope_metadata: Some(false),
        instance_from_attributes: vec!["host.name".to_owned()],
        convert_histograms_to_nhcb: true,
        ..Otlp::default()
    };
    let (tenant, limits) = (TenantId::anonymous(), DecodeLimits::for_body_size(1 << 20));
    for (settings, type_and_unit_labels) in [(&Otlp::default(), false), (&opposite, true)] {
        for encoding in [Encoding::Protobuf, Encoding::Json] {
            let options = Options { settings, type_and_unit_labels, lookback_ms: 300_000, tells_senders_apart: true };
            let mut builder = BatchBuilder::new(&tenant);
            let Ok(report) = decode((encoding, data), &options, &limits, &mut builder) else { continue };
            let (batch, reported) = (&builder.batch, report.translated.iter().map(|entry| entry.samples as usize));
            assert_eq!(reported.sum::<usize>(), batch.times().count(), "BUG: samples of no point");
            for row in &batch.series {
                let labels = batch.labels_of(row);
                assert!(is_canonical(labels), "BUG: {labels:?}");
            }
            assert!(batch.exemplars.iter().all(|row| is_canonical(row.labels.canonical())), "BUG: invalid exemplar");
        }
    }
}
