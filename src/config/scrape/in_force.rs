//! The scrape jobs in force: those of the file, and those of the operator's objects.
//!
//! *Invariants:* a running node learns of jobs only here, so nothing depends on where a job comes from.
//!
//! *Not here:* publishing the list (`config::live`), translating objects (`operator`).

use std::sync::Arc;

use super::ScrapeConfig;
use crate::Config;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Jobs {
    of_file: Vec<Arc<ScrapeConfig>>,
    of_objects: Vec<Arc<ScrapeConfig>>,
    /// False while there may be objects that this node has not read.
    pub is_complete: bool,
}

impl Jobs {
    /// The jobs before any object is read.
    pub fn of(config: &Config) -> Self {
        Self { is_complete: !config.operator.enabled, ..Self::default() }.with_file(config)
    }

    pub(crate) fn with_file(&self, config: &Config) -> Self {
        Self { of_file: config.scraping.jobs.clone(), ..self.clone() }
    }

    pub fn with_objects(&self, of_objects: Vec<Arc<ScrapeConfig>>, is_complete: bool) -> Self {
        Self { of_file: self.of_file.clone(), of_objects, is_complete }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<ScrapeConfig>> {
        self.of_file.iter().chain(&self.of_objects)
    }
}
