//! Microsoft Teams: an adaptive card for a workflow's webhook.

use serde_json::json;

use crate::alertmanager::receivers::call::{Call, Service};
use crate::alertmanager::receivers::cut::{cut_by, json_bytes};
use crate::alertmanager::receivers::render::{Field, Fields, Rendering, field};
use crate::alertmanager::receivers::secret::Secret;
use crate::alertmanager::receivers::settings::{require, secret_url};
use crate::alertmanager::section::Section;

/// Teams takes about 28 KB, including what the workflow adds. A workflow answers 202 to a larger card, and drops it.
const MAX_MESSAGE_BYTES: usize = 26_000;
const CARD: &[Field] = &[
    field("title").or("msteamsv2.default.title").max(1024),
    field("text").or("msteamsv2.default.text").max(MAX_MESSAGE_BYTES),
];

pub(crate) struct MsTeams {
    url: Secret,
    card: Fields,
}

impl MsTeams {
    pub(crate) fn read(section: &Section) -> Self {
        Self {
            url: require(section, secret_url(section, "webhook_url"), "no msteamsv2 webhook URL or URLFile provided"),
            card: Fields::read(section, CARD),
        }
    }
}

impl Service for MsTeams {
    fn render(&self, rendering: &Rendering) -> Result<Vec<Call>, String> {
        let card = self.card.render(rendering);
        let color = if rendering.data.is_firing() { "Attention" } else { "Good" };
        let room = MAX_MESSAGE_BYTES - message(card.text("title"), color, "").len();
        let text = cut_by(card.text("text").to_owned(), room, json_bytes);
        Ok(vec![Call::post_to_secret(&self.url, message(card.text("title"), color, &text))])
    }
}

fn message(title: &str, color: &str, text: &str) -> String {
    let heading = json!({
        "type": "TextBlock", "text": title, "weight": "Bolder", "size": "Medium", "wrap": true, "style": "heading",
        "color": color,
    });
    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [heading, {"type": "TextBlock", "text": text, "wrap": true}],
        "msteams": {"width": "full"},
    });
    let card = json!({"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card});
    json!({"type": "message", "attachments": [card]}).to_string()
}
