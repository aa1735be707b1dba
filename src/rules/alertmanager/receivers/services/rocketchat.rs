//! Rocket.Chat: a message with one attachment, through its REST API.

use crate::alertmanager::receivers::attempt::Attempt;
use crate::alertmanager::receivers::call::{Call, Place, Service};
use crate::alertmanager::receivers::globals::Globals;
use crate::alertmanager::receivers::render::{Field, Fields, Object, Rendering, field, read_list};
use crate::alertmanager::receivers::secret::Secret;
use crate::alertmanager::receivers::settings::{endpoint, require, secret, url};
use crate::alertmanager::section::Section;

const MESSAGE: &[Field] = &[
    field("channel"),
    field("emoji").or("rocketchat.default.emoji"),
    field("icon_url").sent_as("avatar").or("rocketchat.default.iconurl"),
];
const ATTACHMENT: &[Field] = &[
    field("title").or("rocketchat.default.title").max(1024),
    field("title_link").or("rocketchat.default.titlelink"),
    field("text").or("rocketchat.default.text"),
    field("image_url"),
    field("thumb_url"),
    field("color").or("__metrolith_rocketchat_color"),
];
const TABLE_FIELD: &[Field] = &[field("title"), field("value")];
const BUTTON: &[Field] = &[field("text"), field("url"), field("msg")];
/// Upstream loads these settings of a button, and sends none of them.
const UNSENT: [&str; 6] =
    ["type", "imageurl", "iswebview", "webviewheightratio", "msginchatwindow", "msgprocessingtype"];

pub(crate) struct RocketChat {
    url: String,
    token: Secret,
    token_id: Secret,
    message: Fields,
    attachment: Fields,
    /// With whether each is short.
    fields: Vec<(Fields, bool)>,
    buttons: Vec<Fields>,
}

impl RocketChat {
    pub(crate) fn read(section: &Section, globals: &Globals) -> Self {
        let credential = |key, global: &Option<Secret>, name| {
            let error = format!("no global Rocketchat {name} set either inline or in a file");
            require(section, secret(section, key).or_else(|| global.clone()), &error)
        };
        // It has no effect upstream either.
        section.boolean("link_names");
        let are_short = section.boolean("short_fields").unwrap_or(false);
        Self {
            url: endpoint(&url(section, "api_url", &globals.rocketchat_api_url), "api/v1/chat.postMessage"),
            token: credential("token", &globals.rocketchat_token, "Token"),
            token_id: credential("token_id", &globals.rocketchat_token_id, "TokenID"),
            message: Fields::read(section, MESSAGE),
            attachment: Fields::read(section, ATTACHMENT),
            fields: read_list(section, "fields", |field| {
                (Fields::read(field, TABLE_FIELD), field.boolean("short").unwrap_or(are_short))
            }),
            buttons: read_list(section, "actions", |button| {
                UNSENT.iter().for_each(|key| drop(button.text(key)));
                Fields::read(button, BUTTON)
            }),
        }
    }
}

impl Service for RocketChat {
    fn render(&self, rendering: &Rendering) -> Result<Vec<Call>, String> {
        let table_field = |(texts, is_short): &(Fields, bool)| texts.render(rendering).with("short", *is_short);
        let button = |texts: &Fields| -> Object {
            texts.render(rendering).with("type", "button").with("is_webview", false).with("msg_in_chat_window", false)
        };
        let mut attachment = self.attachment.render(rendering);
        attachment.set_list("fields", self.fields.iter().map(table_field).collect());
        attachment.set_list("actions", self.buttons.iter().map(button).collect());
        let message = self.message.render(rendering).with("attachments", vec![attachment]);
        let call = Call::post(&self.url, message.into_json())
            .with(Place::Header("x-auth-token"), &self.token)
            .with(Place::Header("x-user-id"), &self.token_id);
        Ok(vec![call])
    }

    fn review(&self, attempt: &mut Attempt, body: &[u8]) {
        attempt.require_field(body, "success", &true.into());
    }
}
