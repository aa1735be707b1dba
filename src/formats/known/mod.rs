//! Remembers the text of series, so that a line which repeats one is not parsed again.
//!
//! Targets and senders mostly repeat their last body with other values. So texts are kept in the order of their
//! arrival, and a parser first compares its input with the text that is expected next. It uses an index only where a
//! body departs from that order.
//!
//! *Flow:* a scraped target has a [`TextList`] of its own. Pushed and imported bodies do not say who sent them, so
//! their lists share a [`SeriesCache`].
//!
//! *Not here:* the grammars (`exposition`, `ingest::decode::influx`, `transfer::dump`).

mod cache;
mod list;
#[cfg(test)]
mod tests;

pub use cache::{KnownSeries, SeriesCache, TenantCache};
pub use list::{TextHash, TextIndex, TextList};
