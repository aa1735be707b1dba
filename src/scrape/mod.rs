//! Scraping: the nodes divide the targets among themselves, and scrape each of them once per cluster.
//!
//! *Not here:* the settings (`config`), finding targets (`discovery`), the formats (`exposition`), HTTP (`api`).

// What is scraped.
pub(crate) mod job;
pub(crate) mod target;

// One scrape of one target.
pub(crate) mod scraper;

// Who scrapes what, and when.
