//! What the sections of one document collect while they are read: errors, warnings, secrets and memory.
//!
//! *Not here:* the settings themselves (`mapping`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde_json::Value;

use metrolith_config::yaml::{Node, YamlNode};

/// Maximum number of errors, and of warnings.
const MAX_MESSAGES: usize = 20;
const MAX_MESSAGE_BYTES: usize = 500;

/// Unlike a webhook's URL, it is no secret. amtool refuses a status that hides it beside `update_message`.
const SLACK_API_URL: &str = "https://slack.com/api/chat.postMessage";

#[derive(Default)]
pub(super) struct Reading {
    /// Unknown keys and wrong types. They are reported first, because they cause other errors.
    pub malformed: Messages,
    pub invalid: Messages,
    pub warnings: Messages,
    /// The templated settings, each with its line and key.
    pub templates: Vec<(String, Node)>,
    /// Aliases share their node, so a secret is hidden wherever it appears.
    pub secrets: BTreeSet<*const YamlNode>,
    /// The scalars that were read as something other than text.
    pub typed: BTreeMap<*const YamlNode, Value>,
    pub files: BTreeSet<PathBuf>,
    pub reserved_bytes: usize,
}

#[derive(Default)]
pub(super) struct Messages(pub Vec<String>);

impl Messages {
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_MESSAGES
    }

    pub(super) fn push(&mut self, message: &str) {
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)];
        if !self.is_full() && !self.0.iter().any(|other| other == message) {
            self.0.push(message.to_owned());
        }
    }
}

impl Reading {
    pub(super) fn error(&self) -> Option<String> {
        [&self.malformed.0, &self.invalid.0].into_iter().find(|list| !list.is_empty()).map(|list| list.join("; "))
    }

    /// A scalar as the status shows it.
    pub(super) fn redacted(&self, node: &YamlNode, text: &str) -> Value {
        let address = std::ptr::from_ref(node);
        if self.secrets.contains(&address) && text != SLACK_API_URL {
            return "<secret>".into();
        }
        self.typed.get(&address).cloned().unwrap_or_else(|| without_login(text).as_deref().unwrap_or(text).into())
    }
}

/// Masks the user and password of a URL. amtool refuses `<secret>` where upstream expects a public URL.
fn without_login(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://").filter(|(scheme, _)| scheme.chars().all(char::is_alphanumeric))?;
    let at = rest.split(['/', '?', '#']).next()?.rfind('@')?;
    Some(format!("{scheme}://xxxxx{}", &rest[at..]))
}
