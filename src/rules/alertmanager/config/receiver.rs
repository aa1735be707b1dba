//! The named receivers of a configuration.
//!
//! *Invariants:* an integration that Metrolith lacks is an error. Skipping it would lose notifications silently.
//!
//! *Not here:* the settings of each integration (`receivers`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::alertmanager::receivers::{Globals, Integration, read_integrations};
use crate::alertmanager::section::Section;

/// Each integration has its own notification log in every group of its receiver.
const MAX_TENANT_INTEGRATIONS: usize = 64;

#[derive(Debug)]
pub struct Receiver {
    pub name: String,
    /// Includes `name`.
    pub labels: BTreeMap<String, String>,
    /// Empty for a receiver that discards its alerts.
    pub integrations: Vec<Arc<Integration>>,
    /// Whether an AlertmanagerConfig defines it.
    pub is_of_object: bool,
}

pub(super) fn read_all(top: &Section<'_>, globals: &Globals) -> Vec<Receiver> {
    let mut names = BTreeSet::new();
    let read_unique = |section: Section<'_>| {
        // Each integration may copy the global settings.
        section.reserve(globals.bytes.saturating_mul(section.listed_items()));
        let receiver = read(&section, globals);
        if !names.insert(receiver.name.clone()) {
            section.fail("name", format_args!("notification config name {:?} is not unique", receiver.name));
        }
        receiver
    };
    top.sections("receivers").into_iter().map(read_unique).collect()
}

fn read(section: &Section<'_>, globals: &Globals) -> Receiver {
    let (name, mut labels) = (section.text("name").unwrap_or_default(), section.text_map("labels"));
    if name.is_empty() {
        section.fail("name", "missing name in receiver");
    }
    if let Some(label) = labels.insert("name".into(), name.clone()).filter(|label| *label != name) {
        section.fail("labels", format!("receiver label \"name\" must match receiver name {name:?}, got {label:?}"));
    }
    if section.listed_items() > MAX_TENANT_INTEGRATIONS && !section.trust().is_operator() {
        section.fail("name", format!("receiver {name:?} has more than {MAX_TENANT_INTEGRATIONS} integrations"));
    }
    // Microsoft has retired the connectors that it posts to.
    if section.count("msteams_configs") > 0 {
        let error = format!("receiver {name:?}: msteams_configs is not supported: use msteamsv2_configs");
        section.fail("msteams_configs", error);
    }
    let integrations = read_integrations(section, globals).into_iter().map(Arc::new).collect();
    Receiver { name, labels, integrations, is_of_object: false }
}
