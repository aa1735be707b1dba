//! Keeps the parts of a query at one moment while windows move to whole hours, so that `time() - x` stays an age, and
//! `a - b` a difference.
//!
//! *Terms:* a *reader* uses the time of its step: `time()`, `timestamp` of a computed vector, or `predict_linear`.
//!
//! *Flow:*
//! 1. A reader moves with the selectors of the innermost expression that has any. Otherwise ages would grow through
//!    each hour. The two sides of an arithmetic or comparison operator move together likewise.
//! 2. All other selectors of the query then move too. Otherwise they would see samples from the future of the rest.
//!
//! *Invariants:* a clock is never ahead of its step. A query without readers and such operators moves no further window.
//!
//! *Not here:* where a window moves to (`plan::moved`).

use std::collections::BTreeMap;

use super::hours::MIN_LONG_RANGE_MS;
use super::moved::MovedWindows;
use super::nearest::Borders;
use super::{NodeId, Op, Plan};
use crate::model::hours::floor_hour;
use crate::model::time::HOUR_MS;
use crate::promql::operator::BinaryOp;
use crate::promql::signature::FunctionName;

/// No step lies before this time.
const NEVER: i64 = i64::MIN;

/// An operand moves the other one up to this long after its border. Otherwise `x / x offset 1y` would move the present.
/// Longer windows keep their end.
const MAX_OPERAND_REACH_MS: i64 = MIN_LONG_RANGE_MS;

/// The time that a reader sees.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    /// Later steps see their own time.
    before: i64,
    delay: Delay,
    has_other_delays: bool,
}

impl Clock {
    /// The moment that the selectors of the step at `t` stand for.
    pub(crate) fn at(&self, t: i64) -> i64 {
        if t < self.before { self.delay.moment(t) } else { t }
    }

    /// Whether some values that it is combined with stand for another moment, in steps from `t` on.
    pub(super) fn is_ambiguous_from(&self, t: i64) -> bool {
        self.has_other_delays && t < self.before
    }
}

/// The way from a step to the end of a selector's window.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Delay {
    /// The offset and the step of the subqueries around the selector.
    lag: i64,
    step: i64,
    offset: i64,
}

impl Delay {
    const NONE: Self = Self { lag: 0, step: 1, offset: 0 };

    /// The step at which the window would end where that of `t` has moved to.
    fn moment(self, t: i64) -> i64 {
        let inner = t.saturating_sub(self.lag);
        let end = inner.saturating_sub(inner.rem_euclid(self.step)).saturating_sub(self.offset);
        floor_hour(end).saturating_add(self.offset).saturating_add(self.lag)
    }
}

pub(super) struct Clocks {
    /// For each node, the time before which its steps move.
    pub before: Vec<i64>,
    pub readers: BTreeMap<NodeId, Clock>,
}

/// What an expression means for the readers in it, and for the expressions beside it.
struct ClockUse {
    /// That of the selector that most likely gives its values; `None` if it has none without `@`.
    delay: Option<Delay>,
    has_other_delays: bool,
    /// The time before which the windows of any of its selectors move.
    selectors_before: i64,
    /// The same, within [`MAX_OPERAND_REACH_MS`].
    operand_before: i64,
    /// The time before which all of it moves.
    before: i64,
    /// Its readers, as long as it has no selector.
    readers: Vec<NodeId>,
}

impl ClockUse {
    /// Adds an input of `op` whose steps are `step` apart, and end `lag` earlier.
    fn absorb(&mut self, op: &Op, input: &mut Self, lag: i64, step: i64) {
        let outer = |t: i64| t.saturating_add(lag).saturating_add(step - 1);
        self.selectors_before = self.selectors_before.max(outer(input.selectors_before));
        self.operand_before =
            self.operand_before.max(input.operand_before.saturating_add(lag.min(MAX_OPERAND_REACH_MS)));
        self.before = self.before.max(outer(input.before));
        self.readers.append(&mut input.readers);
        let is_filter =
            matches!(op, Op::VectorBinary { op: BinaryOp::And | BinaryOp::Unless, .. }) && self.delay.is_some();
        let Some(delay) = input.delay.filter(|_| !is_filter) else { return };
        let delay = Delay { lag: delay.lag.saturating_add(lag), step: delay.step.max(step), ..delay };
        self.has_other_delays |= input.has_other_delays || self.delay.is_some_and(|first| first != delay);
        if self.delay.is_none() || (delay == Delay::NONE && is_arithmetic(op)) {
            self.delay = Some(delay);
        }
    }
}

impl Plan {
    pub(super) fn clocks(&self, borders: &Borders) -> Clocks {
        let Clocks { mut before, mut readers } = self.innermost_clocks(borders);
        for (at, node) in self.nodes.iter().enumerate().rev() {
            node.op.inputs(|input, is_subquery| {
                let inherited = lag(&node.op, is_subquery).map_or(NEVER, |lag| before[at].saturating_sub(lag));
                before[input.0 as usize] = inherited.max(before[input.0 as usize]);
            });
        }
        readers.iter_mut().for_each(|(id, clock)| clock.before = before[id.0 as usize]);
        Clocks { before, readers }
    }

    /// The first step of the flow.
    fn innermost_clocks(&self, borders: &Borders) -> Clocks {
        let (mut readers, mut known) = (BTreeMap::new(), Vec::<ClockUse>::with_capacity(self.nodes.len()));
        for (id, node) in (0..).map(NodeId).zip(&self.nodes) {
            let (mut own, mut operands) = (self.own_use(id, borders), 0);
            node.op.inputs(|input, is_subquery| {
                let (inner, step) = (&mut known[input.0 as usize], self.node(input).grid.step);
                // The newest step of such a subquery can lie in the previous hour.
                let misses_hours = is_subquery && (1..HOUR_MS).contains(&step) && HOUR_MS % step != 0;
                operands += usize::from(inner.delay.is_some());
                if let Some(lag) = lag(&node.op, is_subquery) {
                    own.absorb(&node.op, inner, lag, if misses_hours { step } else { 1 });
                }
            });
            if operands > 1 && is_arithmetic(&node.op) {
                own.before = own.before.max(own.operand_before);
            }
            if let Some(delay) = own.delay {
                let clock = Clock { before: NEVER, delay, has_other_delays: own.has_other_delays };
                for reader in own.readers.drain(..) {
                    own.before = own.before.max(own.selectors_before);
                    readers.insert(reader, clock);
                }
                // By itself it is more accurate from the requested step, so it only follows others.
                if matches!(node.op, Op::RangeCall { function: FunctionName::PredictLinear, .. }) {
                    readers.insert(id, clock);
                }
            }
            known.push(own);
        }
        Clocks { before: known.into_iter().map(|node| node.before).collect(), readers }
    }

    /// The use of a node without its inputs.
    fn own_use(&self, id: NodeId, borders: &Borders) -> ClockUse {
        let op = &self.node(id).op;
        let is_reader = matches!(op, Op::Time | Op::Call { function: FunctionName::Timestamp, .. });
        let readers = Vec::from_iter(is_reader.then_some(id));
        let mut own = ClockUse {
            delay: None,
            has_other_delays: false,
            selectors_before: NEVER,
            operand_before: NEVER,
            before: NEVER,
            readers,
        };
        if let Some((windows, usage, border)) = self.stored_windows(op, borders).filter(|(w, ..)| w.at.is_none()) {
            own.delay = Some(Delay { offset: windows.offset.rem_euclid(HOUR_MS), ..Delay::NONE });
            if let Some(border) = border {
                own.selectors_before = MovedWindows::ends_move_before(windows, usage, border);
                own.operand_before = own.selectors_before.min(border.until.saturating_add(MAX_OPERAND_REACH_MS));
            }
        }
        own
    }
}

/// Whether an operator combines the values of its operands.
fn is_arithmetic(op: &Op) -> bool {
    matches!(op, Op::VectorBinary { op, .. } | Op::VectorScalar { op, .. } | Op::ScalarBinary { op, .. } if !op.is_set())
}

/// The time by which the steps of an input precede the step of `op`; `None` if `@` fixes them.
fn lag(op: &Op, is_subquery: bool) -> Option<i64> {
    match op {
        Op::RangeCall { range, .. } | Op::Matrix(range) if is_subquery => {
            range.windows.at.is_none().then_some(range.windows.offset)
        }
        _ => Some(0),
    }
}
