//! Discord: a webhook message with one embed.

use crate::alertmanager::receivers::call::{Call, Service};
use crate::alertmanager::receivers::render::{Field, Fields, Rendering, field};
use crate::alertmanager::receivers::secret::Secret;
use crate::alertmanager::receivers::settings::{require, secret_url};
use crate::alertmanager::section::Section;

const MESSAGE: &[Field] = &[field("content").max(2000).even_empty(), field("username").max(80), field("avatar_url")];
const EMBED: &[Field] = &[
    field("title").or("discord.default.title").max(256).even_empty(),
    field("message").sent_as("description").or("discord.default.message").max(4096).even_empty(),
];
const RED: u32 = 0x992D22;
const GREEN: u32 = 0x2ECC71;

pub(crate) struct Discord {
    url: Secret,
    message: Fields,
    embed: Fields,
}

impl Discord {
    pub(crate) fn read(section: &Section) -> Self {
        Self {
            url: require(section, secret_url(section, "webhook_url"), "no discord webhook URL or URLFile provided"),
            message: Fields::read(section, MESSAGE),
            embed: Fields::read(section, EMBED),
        }
    }
}

impl Service for Discord {
    fn render(&self, rendering: &Rendering) -> Result<Vec<Call>, String> {
        let (mut message, mut embed) = (self.message.render(rendering), self.embed.render(rendering));
        embed.set("color", if rendering.data.is_firing() { RED } else { GREEN });
        message.set("embeds", vec![embed]);
        Ok(vec![Call::post_to_secret(&self.url, message.into_json())])
    }
}
