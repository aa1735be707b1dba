//! What became of a request's data points, for the `partialSuccess` of its response.
//!
//! *Invariants:* a malformed message fails the request; a point that cannot be translated fails alone.
//!
//! *Not here:* status codes and the response's encoding (`api::http`).

use std::collections::BTreeMap;

use crate::decode::wire::WireError;
use crate::outcome::{Reason, Rejections};

/// Why a point cannot be translated.
#[derive(Debug, Clone)]
pub(super) struct Refusal {
    /// The value of the metric label `reason`.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

#[derive(Debug)]
pub(super) enum Failure {
    Request(WireError),
    Point(Refusal),
}

impl From<WireError> for Failure {
    fn from(error: WireError) -> Self {
        Self::Request(error)
    }
}

pub(super) type PointResult<T> = Result<T, Failure>;

#[cold]
pub(super) fn refuse<T>(reason: &'static str, message: impl Into<String>) -> PointResult<T> {
    Err(Failure::Point(Refusal { reason, message: message.into() }))
}

/// Tells a refusal from an error of the whole request, which is said to lie inside `message`.
#[inline]
pub(super) fn catch<T>(result: PointResult<T>, message: &'static str) -> Result<Result<T, Refusal>, WireError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Failure::Point(refusal)) => Ok(Err(refusal)),
        Err(Failure::Request(error)) => Err(error.inside(message)),
    }
}

/// Quotes the beginning of a name from the request.
pub(super) fn quote(name: &[u8]) -> String {
    metrolith_model::labels::quote_bytes(&name[..name.len().min(200)])
}

/// A translated point, or a sample of `target_info`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Translated {
    pub(super) t: i64,
    pub(super) samples: u32,
    pub(super) label_bytes: u32,
    pub(super) is_point: bool,
}

#[derive(Debug, Default)]
pub struct Report {
    /// The number of points that were not translated, by reason.
    pub refused: BTreeMap<&'static str, u64>,
    pub(super) first_refusal: Option<String>,
    pub first_warning: Option<String>,
    pub(super) translated: Vec<Translated>,
}

/// Without rejected points, the message is a warning.
#[derive(Debug, PartialEq)]
pub struct PartialSuccess {
    pub rejected_points: u64,
    pub message: String,
}

impl Report {
    pub(super) fn add_refusal(&mut self, metric: &[u8], points: u64, refusal: &Refusal) {
        *self.refused.entry(refusal.reason).or_default() += points;
        self.first_refusal.get_or_insert_with(|| format!("metric {}: {}", quote(metric), refusal.message));
    }

    /// Adds the samples that the write path has rejected. Returns `None` if there is nothing to tell.
    pub fn partial_success(mut self, rejected: &Rejections) -> Option<PartialSuccess> {
        let unstored: u64 = rejected.iter().map(|(reason, samples)| self.take_points(reason, samples)).sum();
        let rejected_points = self.refused.values().sum::<u64>() + unstored;
        let messages = [self.first_refusal, rejected.kind().map(|_| rejected.to_string()), self.first_warning];
        let message = messages.into_iter().flatten().collect::<Vec<_>>().join("; ");
        (!message.is_empty()).then_some(PartialSuccess { rejected_points, message })
    }

    /// The number of points behind rejected samples. Shards report only counts, so this removes the likeliest points
    /// for the reason: the oldest, the newest, those with the longest labels, or else the last.
    fn take_points(&mut self, reason: Reason, mut samples: u64) -> u64 {
        let likelihood: fn(&Translated) -> i64 = match reason {
            Reason::ExemplarInvalid => return 0,
            Reason::SampleTooOld | Reason::SampleOutOfOrder => |entry| -entry.t,
            Reason::TooFarInFuture => |entry| entry.t,
            Reason::MaxLabelNamesPerSeries | Reason::LabelNameTooLong | Reason::LabelValueTooLong => {
                |entry| entry.label_bytes.into()
            }
            _ => |_| 0,
        };
        self.translated.sort_by_key(|entry| (likelihood(entry), entry.is_point));
        let mut points = 0;
        while let Some(entry) = self.translated.pop_if(|_| samples > 0) {
            samples = samples.saturating_sub(entry.samples.into());
            points += u64::from(entry.is_point);
        }
        points
    }
}
