//! Webhooks: the group as JSON, or a payload of the user's own.

use serde_json::Value;

use crate::alertmanager::receivers::attempt::{Attempt, Verdict};
use crate::alertmanager::receivers::call::{Call, Service};
use crate::alertmanager::receivers::render::{Notification, Rendering};
use crate::alertmanager::receivers::secret::Secret;
use crate::alertmanager::receivers::settings::{check_url, max_alerts, require, secret};
use crate::alertmanager::receivers::structured::{TreeError, read_tree, render_tree, render_url};
use crate::alertmanager::section::Section;

/// For `payload`, which is built as a tree of many times this size.
const MAX_PAYLOAD_BYTES: usize = 4 << 20;

pub(crate) struct Webhook {
    url: Secret,
    /// 0 means all.
    max_alerts: usize,
    payload: Option<Value>,
}

impl Webhook {
    pub(crate) fn read(section: &Section) -> Self {
        let url = secret(section, "url");
        if let Some(url) = url.as_ref().and_then(Secret::inline).filter(|url| !url.contains("{{")) {
            check_url(section, "url", url);
        }
        let max_alerts = max_alerts(section);
        let url = require(section, url, "one of url or url_file must be configured");
        Self { url, max_alerts, payload: read_tree(section, "payload") }
    }
}

impl Service for Webhook {
    fn render(&self, whole: &Rendering) -> Result<Vec<Call>, String> {
        let data = &whole.data.truncated(self.max_alerts);
        let rendering = &Rendering::new(&Notification { data, ..**whole });
        let standard = || data.webhook_json(whole.group_key, whole.data.alerts().len() - data.alerts().len());
        let body =
            match self.payload.as_ref().map(|payload| render_tree(&rendering.renderer, payload, MAX_PAYLOAD_BYTES)) {
                None => standard(),
                Some(Ok(payload)) => payload.to_string(),
                Some(Err(TreeError::Template(error))) => {
                    whole.note_error("payload", &error);
                    standard()
                }
                Some(Err(TreeError::TooLarge)) => {
                    return Err(format!("payload: larger than {MAX_PAYLOAD_BYTES} bytes; set max_alerts"));
                }
            };
        Ok(vec![Call::post_to_secret(&self.url.expanded_by(rendering, render_url)?, body)])
    }

    fn review(&self, attempt: &mut Attempt, _: &[u8]) {
        // The POST was processed (RFC 9110, 15.4.4).
        if attempt.status == Some(303) {
            attempt.verdict = Verdict::Delivered;
        }
    }
}
