//! The write outcome of every sample.
//!
//! *Invariants:* a sample's value is derived from the seed, series and timestamp, so it can be verified without being
//! stored. The series of a batch are sent together, so one outcome per batch and step covers all of them.
//!
//! *Not here:* sending (`load`), checking reads (`check`).

/// The outcome of writing one step of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// No write was attempted for this step.
    Never,
    /// Failed before any byte was sent: the samples must be absent.
    Fail,
    /// Unknown or still in flight: the samples may be present.
    Unknown,
    /// Acknowledged: the samples must be present from now on.
    Ok,
}

/// The parameters of the generated samples.
#[derive(Debug, Clone, Copy)]
pub struct WorkloadShape {
    /// Determines all sample values.
    pub seed: u64,
    /// Timestamp of step 0, Unix milliseconds.
    pub base: i64,
    /// The interval between two steps.
    pub step_ms: i64,
    pub batches: usize,
    /// Number of series per batch.
    pub series: usize,
}

impl WorkloadShape {
    /// Timestamp of a step.
    pub fn time(&self, step: usize) -> i64 {
        self.base + step as i64 * self.step_ms
    }

    /// The step whose timestamp is exactly `t`, if any.
    pub fn step(&self, t: i64) -> Option<usize> {
        let elapsed_ms = t - self.base;
        (elapsed_ms >= 0 && elapsed_ms % self.step_ms == 0).then_some((elapsed_ms / self.step_ms) as usize)
    }

    /// The value of a series at `t`: an integer that is very likely unique to that sample.
    pub fn value(&self, batch: usize, series: usize, t: i64) -> f64 {
        let key = self.seed ^ (t as u64) ^ ((batch as u64) << 52) ^ ((series as u64) << 44);
        // The finalizer of splitmix64, so that every bit of the key affects every bit of the result.
        let mixed = (key ^ (key >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) >> 12) as f64
    }
}

/// The outcomes of everything that was sent.
#[derive(Debug)]
pub struct History {
    pub shape: WorkloadShape,
    outcomes: Vec<Vec<WriteOutcome>>,
}

impl History {
    pub fn new(shape: WorkloadShape) -> Self {
        Self { shape, outcomes: vec![Vec::new(); shape.batches] }
    }

    /// Records that a step is being sent or retried.
    pub fn record_attempt(&mut self, batch: usize, step: usize) {
        let outcomes = &mut self.outcomes[batch];
        if outcomes.len() <= step {
            outcomes.resize(step + 1, WriteOutcome::Never);
        }
        if outcomes[step] != WriteOutcome::Ok {
            outcomes[step] = WriteOutcome::Unknown;
        }
    }

    /// Records the outcome of a step whose outcome was unknown.
    pub fn record_outcome(&mut self, batch: usize, step: usize, outcome: WriteOutcome) {
        self.outcomes[batch][step] = outcome;
    }

    /// The outcomes of steps `from..=to` of a batch.
    pub fn slice(&self, batch: usize, from: usize, to: usize) -> Vec<WriteOutcome> {
        (from..=to).map(|step| self.outcomes[batch].get(step).copied().unwrap_or(WriteOutcome::Never)).collect()
    }

    /// The number of steps up to and including the last one that was attempted in any batch.
    pub fn steps(&self) -> usize {
        self.outcomes.iter().map(Vec::len).max().unwrap_or(0)
    }

    /// The last acknowledged step of a batch, up to and including `max_step`.
    pub fn last_acked_step(&self, batch: usize, max_step: usize) -> Option<usize> {
        let outcomes = &self.outcomes[batch];
        let end = outcomes.len().min(max_step + 1);
        outcomes[..end].iter().rposition(|o| *o == WriteOutcome::Ok)
    }

    /// Number of samples with this outcome.
    pub fn samples(&self, outcome: WriteOutcome) -> usize {
        self.outcomes.iter().flatten().filter(|o| **o == outcome).count() * self.shape.series
    }
}
