//! Turns the delta points of OTLP into cumulative samples, whichever node receives them.
//!
//! *Terms:* *delta points* and *delta rows* are defined in `model::delta`, *totals* in `head::totals`. The *handover*
//! copies the totals of a sealed shard to the next epoch.
//!
//! *Flow:*
//! 1. `split` takes the delta rows out of an admitted batch, and refuses old ones.
//! 2. The distributor delivers them as other rows, in sections of their own kind.
//! 3. Each replica adds them to its totals when it applies the entry.
//! 4. `upkeep` lets idle totals expire, and does the handover.
//!
//! *Invariants:* a point counts once, however often it is sent:
//! - A total remembers its points, and outlives the age at which they are refused.
//! - A delta row passes a sealed shard only after its handover, so it meets its total in the next epoch.
//!
//! *Not here:* decoding (`ingest::decode`), the entries (`ingest::shard::totals`).
#![doc = ""]
#![doc = include_str!("format.md")]

pub(crate) mod split;
pub mod upkeep;
