//! The faults of the profile, and the times of its conditions.
//!
//! *Invariants:* conditions begin throughout the faults, and outlast every outage, so each of their alerts is due.
//!
//! *Not here:* injecting faults (`faults`).

use std::ops::Range;

use anyhow::{Context, Result};

use crate::alerts::groups::HOLDS;
use crate::schedule::FaultKind::{self, Cut, KillAll, KillLeader, KillMajority, Pause, Rolling};

pub const NAME: &str = "alertmanager";
pub const NODES: usize = 3;
/// Like [`HOLDS`], but evaluated by Prometheus, which goes on when the nodes have no majority.
pub const HOLDS_OUTSIDE: &str = "HoldsOutside";
/// The alerts of each condition.
pub const ALERTS: [&str; 2] = [HOLDS, HOLDS_OUTSIDE];

const FAULTS: [FaultKind; 6] = [KillLeader, Cut, Pause, KillMajority, Rolling, KillAll];
/// The number of conditions with all of [`FAULTS`].
const CONDITIONS: usize = 500;
const CONDITION_GAP_MS: i64 = 420;
const CONDITION_MS: i64 = 60_000;

pub struct Profile {
    pub(super) faults: Vec<FaultKind>,
}

impl Profile {
    /// `only` lists other faults.
    pub fn new(only: Option<&str>) -> Result<Self> {
        let fault = |name: &str| {
            let (found, names) = (FAULTS.into_iter().find(|fault| fault.name() == name), FAULTS.map(FaultKind::name));
            found.with_context(|| format!("--only: no fault {name:?}, expected one of {names:?}"))
        };
        Ok(Self { faults: only.map_or(Ok(FAULTS.into()), |only| only.split(',').map(fault).collect())? })
    }

    /// When each condition holds, if the first begins at `start`.
    pub(super) fn conditions(&self, start: i64) -> Vec<Range<i64>> {
        let begins = (0..self.condition_count() as i64).map(|number| start + number * CONDITION_GAP_MS);
        begins.map(|begin| begin..begin + CONDITION_MS).collect()
    }

    pub(super) fn condition_count(&self) -> usize {
        CONDITIONS * self.faults.len() / FAULTS.len()
    }
}
