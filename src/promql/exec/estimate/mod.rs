//! Stands in for expired samples, so that each window takes its share of the hours that it overlaps.
//!
//! *Terms:* the *known* samples of an hour are its first, its last, and those that its rollup keeps. The others, whose
//! number is known, lie evenly spaced in the *gaps* between them. A *ramp* is a run of them on a straight line.
//!
//! *Flow:*
//! 1. `known` completes the known samples, and finds the gaps.
//! 2. `shape` fills the gaps with the ramps that preserve what the function measures.
//! 3. A function that summaries answer gets them cut at the edges of its windows. Any other gets made-up samples.
//!
//! *Invariants:* a known sample keeps its time and value, so a window that touches no gap is exact. Only samples that a
//! window reads are made up. A window has no value if it touches a gap whose hour tells too little for its function.
//!
//! *Not here:* which nodes are estimated (`plan::estimated`), joins of estimates (`overlaps`).

mod known;
pub(super) mod overlaps;
mod ramp;
mod scatter;
mod shape;

use std::ops::Range;

use self::known::interleave;
use self::ramp::Ramp;
use super::EngineOptions;
use super::column::Column;
use super::error::Error;
use super::pipeline::reader::SeriesHours;
use super::range::RangeFunction;
use crate::annotations::Annotations;
use crate::functions::window::ABSENT;
use crate::plan::estimated::EstimatedLeaf;
use crate::signature::FunctionName as F;
use metrolith_model::hours::Summary;
use metrolith_model::{Columns, TimeRange, is_stale};

/// Some samples of a ramp, by their numbers.
type Part = (Ramp, Range<i64>);

pub(super) const NO_SPREAD: &str = "some steps have no value: raw samples have expired, and their rollups keep no \
    distribution for a percentile; a subquery with a step of 1h reads one sample of each hour";
pub(super) const SMOOTHED_SUBQUERY: &str = "some steps have no value: raw samples have expired, so the subquery would \
    give a percentile of hourly means; give it a step of 1h, or apply the function to a stored series";

/// Takes away the values of the steps whose windows touch `unknown` times, and warns with `reason` if there are any.
pub(super) fn withhold(
    unknown: &[TimeRange],
    function: &RangeFunction,
    column: &mut Column,
    (notes, reason): (&mut Annotations, &str),
) {
    let mut is_touched = false;
    for times in unknown {
        let steps = function.windows.steps_over(&[times.start, times.end], column.values.len());
        is_touched |= !steps.is_empty();
        column.values[steps].fill(ABSENT);
    }
    if is_touched {
        notes.warning(function.span, reason);
    }
}

pub(crate) struct Estimator {
    pub leaf: EstimatedLeaf,
    pub options: EngineOptions,
}

impl Estimator {
    /// Adds the known samples that only `hours` have.
    pub(super) fn complete(&self, samples: &mut Columns, hours: &[Summary]) {
        let expired = &hours[..hours.partition_point(|hour| hour.last_t <= self.leaf.border)];
        let ends = known::missing_ends(samples, expired, self.options.lookback);
        interleave(samples, &ends);
    }

    /// Turns what storage has of a series into the input of the leaf. Returns the times that no window may read.
    pub(super) fn estimate(&self, samples: &mut Columns, hours: &mut SeriesHours) -> Result<Vec<TimeRange>, Error> {
        let mut unknown = Vec::new();
        if !hours.is_used {
            return Ok(unknown);
        }
        self.complete(samples, &hours.all);
        let lacks_sums = matches!(self.leaf.function, Some(F::SumOverTime | F::AvgOverTime))
            && (!samples.histograms.is_empty() || hours.check_sums().is_err());
        hours.is_used = self.leaf.is_summarised(self.options.use_start_timestamps) && !lacks_sums;
        let (mut ramps, mut parts) = (Vec::new(), Vec::new());
        for hour in std::mem::take(&mut hours.all) {
            if self.leaf.next_end(hour.first_t).is_none_or(|end| end - self.leaf.length() >= hour.last_t) {
                continue;
            }
            if hours.is_used && hour.samples() > 0 && self.leaf.next_edge(hour.first_t) >= hour.last_t {
                hours.all.push(hour);
                continue;
            }
            ramps.clear();
            if hour.last_t <= self.leaf.border {
                if shape::supports(&self.leaf, &hour) {
                    shape::fill(&self.leaf, &hour, samples, &mut ramps);
                } else {
                    let gaps = known::gaps(&hour, samples);
                    unknown.extend(gaps.iter().map(|gap| TimeRange::new(gap.time(1), gap.time(gap.count))));
                }
            }
            match hours.is_used {
                true => self.cut(&hour, (samples, &ramps), &mut hours.all, &mut parts),
                false => ramps.iter().for_each(|ramp| self.read_parts(ramp, &mut parts)),
            }
        }
        let made_up = self.make_up(&parts, samples)?;
        interleave(samples, &made_up);
        Ok(unknown)
    }

    /// Appends the parts of a ramp that windows read.
    fn read_parts(&self, ramp: &Ramp, parts: &mut Vec<Part>) {
        let mut next = ramp.first.0;
        while next <= ramp.last.0
            && let Some(end) = self.leaf.next_end(ramp.time(next))
        {
            let (from, to) = (next.max(ramp.after(end - self.leaf.length())), ramp.after(end));
            let from = self.leaf.newest.map_or(from, |newest| from.max(to - newest));
            parts.extend((from < to).then_some((*ramp, from..to)));
            next = to;
        }
    }

    /// Summarises an hour in pieces that no edge of a window divides. A piece of histograms needs its ends as samples.
    fn cut(
        &self,
        hour: &Summary,
        (samples, ramps): (&Columns, &[Ramp]),
        pieces: &mut Vec<Summary>,
        parts: &mut Vec<Part>,
    ) {
        let (mut ramps, mut edge) = (ramps.iter().peekable(), i64::MIN);
        let mut push = |piece: Summary| {
            if let Some(last) = pieces.last_mut().filter(|_| piece.last_t <= edge)
                && let Some(joined) = last.joined(&piece)
            {
                *last = joined;
            } else {
                edge = self.leaf.next_edge(piece.first_t);
                pieces.push(piece);
            }
        };
        for at in hour.rows(&samples.timestamps).filter(|at| !is_stale(samples.values[*at])) {
            let t = samples.timestamps[at];
            while let Some(ramp) = ramps.next_if(|ramp| ramp.gap.right == at) {
                let mut from = ramp.first.0;
                while from <= ramp.last.0 {
                    let to = ramp.after(self.leaf.next_edge(ramp.time(from)));
                    let piece = ramp.summary(from..to);
                    if hour.has_histograms() {
                        parts.extend([(*ramp, from..from + 1), (*ramp, (to - 1).max(from + 1)..to)]);
                        push(Summary::of_histograms(piece.span(), piece.count, false));
                    } else {
                        push(piece);
                    }
                    from = to;
                }
            }
            match hour.has_histograms() {
                true => push(Summary::of_histograms(TimeRange::new(t, t), 1, false)),
                false => Summary::of([(t, samples.values[at])].into_iter()).into_iter().for_each(&mut push),
            }
        }
    }

    /// The limits are checked first, because a few summaries can stand for any number of samples.
    fn make_up(&self, parts: &[Part], known: &Columns) -> Result<Columns, Error> {
        let (mut count, mut bytes, limits) = (0, 0, self.options.limits);
        for (ramp, numbers) in parts {
            let each = size_of::<(i64, f64)>() + known.histogram(ramp.gap.right).map_or(0, |h| h.heap_bytes());
            let samples = (numbers.end - numbers.start) as usize;
            (count, bytes) = (count + samples, bytes + samples * each);
            if count > limits.max_samples {
                return Err(Error::TooManySamples);
            }
            if bytes > limits.max_bytes {
                return Err(Error::TooManyBytes { limit: limits.max_bytes });
            }
        }
        let mut made_up = Columns::default();
        parts.iter().for_each(|(ramp, numbers)| ramp.append(numbers.clone(), known, &mut made_up));
        Ok(made_up)
    }
}
