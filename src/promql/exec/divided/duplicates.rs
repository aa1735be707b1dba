//! Finds series that get the same labels, even if they lie in different pieces.
//!
//! Stored series are distinct, and stay so if an operation takes the same labels from all of them: their *loss*. That
//! is the usual case, and needs no memory. Otherwise the chain runs again, *traced*: each series then leaves *claims*,
//! a hash of its labels with the steps at which it has samples.
//!
//! *Not here:* which operations lose labels (`link`, `probe`).

use xxhash_rust::xxh3::xxh3_128;

use crate::exec::labels::{UNIT_LABEL, is_reserved};
use metrolith_model::Labels;
use metrolith_model::labels::push_canonical;

/// The step of a claim that allows no other series with these labels, at whatever steps.
const EXCLUSIVE: u32 = u32::MAX;

/// What an operation has taken from the labels of its series.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Loss {
    #[default]
    NoSeries,
    Same(Box<str>),
    Mixed,
}

impl Loss {
    pub(super) fn add(&mut self, lost: &str) {
        match self {
            Self::NoSeries => *self = Self::Same(lost.into()),
            Self::Same(known) if **known == *lost => {}
            _ => *self = Self::Mixed,
        }
    }

    pub(super) fn merge(&mut self, other: Self) {
        match other {
            Self::NoSeries => {}
            Self::Same(lost) => self.add(&lost),
            Self::Mixed => *self = Self::Mixed,
        }
    }
}

/// Replaces `out` with the metric's name, type and unit.
pub(super) fn write_reserved(out: &mut String, labels: &Labels) {
    out.clear();
    let reserved = labels.iter().take_while(|(name, _)| *name <= UNIT_LABEL).filter(|(name, _)| is_reserved(name));
    reserved.for_each(|(name, value)| push_canonical(out, name, value));
}

/// Appends what it takes to restore a label of `before` from `after`.
pub(super) fn push_overwritten(out: &mut String, name: &str, before: &Labels, after: &Labels) {
    let value = before.get(name);
    if value.is_empty() || value != after.get(name) {
        push_canonical(out, name, value);
    }
}

/// 96 bits of a hash, then the first and the last of some adjacent steps.
pub(super) type Claim = [u32; 5];

#[derive(Debug, Default)]
pub(super) struct Claims(pub(super) Vec<Claim>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Conflict {
    /// Two series take turns, and one has claimed its labels for itself.
    Labels,
    /// Two series have a sample at the same step.
    Step,
}

impl Claims {
    pub(super) fn add(&mut self, key: &str, steps: impl Iterator<Item = usize>, is_exclusive: bool) {
        let (hash, own) = (xxh3_128(key.as_bytes()), self.0.len());
        for step in steps.map(|step| step as u32).chain(is_exclusive.then_some(EXCLUSIVE)) {
            match self.0[own..].last_mut() {
                Some([.., last]) if *last + 1 == step => *last = step,
                _ => self.0.push([hash as u32, (hash >> 32) as u32, (hash >> 64) as u32, step, step]),
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    pub(super) fn into_conflict(mut self) -> Option<Conflict> {
        self.0.sort_unstable();
        let overlaps = self.0.windows(2).filter(|pair| pair[0][..3] == pair[1][..3] && pair[1][3] <= pair[0][4]);
        overlaps.map(|pair| if pair[1][3] == EXCLUSIVE { Conflict::Labels } else { Conflict::Step }).max()
    }
}
