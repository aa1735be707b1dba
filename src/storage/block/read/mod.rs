//! Reads from a block only what a selector needs.
//!
//! *Flow:* `open` holds the footers. `selector` finds the series, `select` fetches their pages, and `packed` decodes
//! them when they are consumed. `pieces` caches what was decoded on the way.
//!
//! *Not here:* page encodings (`block::parquet`), verifying bytes (`block::integrity`).

mod column_filter;
mod coverage;
mod directory;
pub(super) mod fetch;
mod footer;
mod id_runs;
mod index;
pub(super) mod label_lookup;
pub(super) mod open;
mod open_pages;
pub(super) mod packed;
pub(super) mod packed_hours;
pub(super) mod pieces;
mod postings;
mod preload;
pub(super) mod reader;
mod row_group;
mod rows_file;
pub(super) mod select;
pub(super) mod selector;
mod series_file;
mod series_lookup;
pub(super) mod sizes;
mod spans;
mod timeline_pages;
mod timeline_view;
mod tombstones;
pub(super) mod usage;
