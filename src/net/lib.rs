//! Talks to other systems: HTTP requests with Prometheus' `http_config`, and the discovery of targets.
//!
//! *Invariants:* it knows no cluster and stores nothing.
//!
//! *Not here:* connections between nodes (`raft::peers`), scraping (`scrape`), receivers (`rules::alertmanager`).

pub mod discovery;
pub mod http_client;
