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

const UNSUPPORTED: [&str; 8] =
    ["incidentio", "jira", "mattermost", "msteams", "rocketchat", "sns", "victorops", "webex"];

/// The global settings of unsupported integrations. They load, because upstream's status lists some in every file.
const UNUSED_GLOBALS: [&str; 4] = ["jira_api_url", "rocketchat_api_url", "victorops_api_url", "webex_api_url"];
const UNUSED_GLOBAL_SECRETS: [&str; 4] =
    ["mattermost_webhook_url", "rocketchat_token", "rocketchat_token_id", "victorops_api_key"];

#[derive(Debug)]
pub struct Receiver {
    pub name: String,
    /// Includes `name`.
    pub labels: BTreeMap<String, String>,
    /// Empty for a receiver that discards its alerts.
    pub integrations: Vec<Arc<Integration>>,
}

pub(super) fn read_all(top: &Section<'_>, global: &Section<'_>) -> Vec<Receiver> {
    for key in UNUSED_GLOBALS {
        global.text(key);
    }
    for key in UNUSED_GLOBAL_SECRETS {
        global.secret_or_file(key);
    }
    let (globals, global_bytes, mut names) = (Globals::read(global), global.bytes(), BTreeSet::new());
    let read_unique = |section: Section<'_>| {
        // Each integration may copy the global settings.
        section.reserve(global_bytes.saturating_mul(section.listed_items()));
        let receiver = read(&section, &globals);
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
    for kind in UNSUPPORTED {
        let key = format!("{kind}_configs");
        if section.count(&key) > 0 {
            let instead = match kind {
                "msteams" => "msteamsv2_configs",
                "mattermost" | "rocketchat" => "slack_configs with an incoming webhook",
                _ => "webhook_configs, or an external Alertmanager",
            };
            section.fail(&key, format!("receiver {name:?}: {key} is not supported: use {instead}"));
        }
    }
    Receiver { name, labels, integrations: read_integrations(section, globals).into_iter().map(Arc::new).collect() }
}
