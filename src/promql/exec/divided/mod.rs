//! Evaluates a divided plan (`plan::division`): its chains in pieces, and the rest in one place.
//!
//! *Terms:* a *task* is a chain with the values of its arguments. A *piece* is a subset of the stored series. The
//! *coordinator* evaluates the rest of the plan, and hands tasks to a [`Scheduler`].
//!
//! *Invariants:* values, their order and the errors for duplicate series are those of an undivided evaluation, however
//! the series are divided. But an operator that is cut passes its results on in the order of their labels. Only
//! series that no join can match may go unread, with their errors and annotations. Where
//! series of different pieces would have to be merged before the sink, evaluation fails as `NotMergeable`.
//!
//! *Not here:* choosing pieces, and reading or sending them (`query::pieces`).

mod codec;
mod coordinator;
mod duplicates;
mod link;
mod output;
mod piece;
mod probe;
mod rounds;
mod side;
mod subtotals;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Engine;
use super::column::Value;
use super::error::Error;
use crate::plan::NodeId;
use crate::plan::division::Division;
use metrolith_model::Matcher;
pub use output::Results;
pub use piece::Read;
pub use side::PartFilter;
use side::{Part, SideIndex};
pub use subtotals::{SimpleAggregation, Subtotal, SubtotalRow};

pub trait Scheduler {
    /// Evaluates `work` over pieces that hold each stored series once, and merges their results. May stop once these
    /// are [void](Work::is_void). Leaves nothing charged.
    fn run(&mut self, work: &Work<'_>) -> Result<Results, Error>;
}

/// Tasks that are evaluated together.
pub struct Work<'a> {
    pub engine: &'a Engine,
    pub division: &'a Division,
    tasks: Vec<Task>,
}

#[derive(Clone)]
struct Task {
    root: NodeId,
    /// Whether the links record a claim for every series (`duplicates`).
    is_traced: bool,
    /// Further matchers for the leaves.
    narrowing: Vec<Matcher>,
    arguments: BTreeMap<NodeId, Value>,
    /// By their joins.
    sides: BTreeMap<NodeId, Arc<SideIndex>>,
    /// Set if only a part of the series is wanted, as the side of this join or an operand of this cut.
    part: Option<(NodeId, Part)>,
}
