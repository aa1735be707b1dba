//! Scraping: the nodes divide the targets among themselves, and scrape each of them once per cluster.
//! [`sending`] passes samples on by remote write.
//!
//! *Terms:*
//! - *pool*: a job as it runs on one node.
//! - *tick*: a time at which a target is scraped, and the timestamp of its samples.
//! - *owner*: the node that scrapes a target. It is the target's *home*, unless only a *stand-in* reaches the target.
//! - *stranded*: a node that reaches no majority.
//! - *in contact*: a node's last pulse is so recent that no other node has taken its targets.
//!
//! *Flow:*
//! 1. Each node announces its jobs in the alerting group (`driver`).
//! 2. One node runs each discovery, and the others copy its list (`list_task`).
//! 3. Each node relabels the lists (`target_set`) and takes its share of the targets, if possible those of its
//!    own zone (`members`, `homes`, `pool`).
//! 4. A task for each target scrapes it at its ticks (`target_task`, `scraper`) and stores the samples (`writer`).
//!    Small scrapes share their writes (`lane`).
//!
//! *Invariants:* a series has at most one sample per tick, whoever scrapes it. A move or a shutdown writes no stale
//! marker.
//!
//! *Not here:* the settings (`config`), finding targets (`net::discovery`), the formats (`formats::exposition`), HTTP
//! (`api`).

// What is scraped.
pub mod sending;

pub mod job;
pub mod supplied;
pub mod target;

// One scrape of one target.
pub mod scraper;

// Who scrapes what, and when.
mod answers;
mod census;
mod context;
mod driver;
mod homes;
pub mod internal;
mod lane;
mod left_out;
mod list;
mod list_task;
mod loopback;
mod manager;
mod members;
mod metrics;
mod old_samples;
mod pending;
mod pool;
mod problems;
mod refusals;
mod removed;
mod replay;
mod report;
mod stand_ins;
mod status;
mod stored;
mod target_set;
mod target_task;
mod ticks;
mod writer;

pub use context::{Connect, Context};
pub use manager::Manager;
pub use metrics::Metrics;
pub use status::{ActiveTarget, DroppedTarget, LastScrape, TargetMetadata, Targets};
pub use stored::StoredScrapes;
