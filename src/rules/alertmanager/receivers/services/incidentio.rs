//! incident.io: the group as JSON, for an alert source.

use crate::alertmanager::receivers::call::{Call, Place, Service};
use crate::alertmanager::receivers::render::Rendering;
use crate::alertmanager::receivers::secret::Secret;
use crate::alertmanager::receivers::settings::{has_bearer, max_alerts, require, secret, secret_url};
use crate::alertmanager::section::Section;
use metrolith_config::http::HttpConfig;

const MAX_PAYLOAD_BYTES: usize = 512 << 10;

pub(crate) struct IncidentIo {
    url: Secret,
    token: Option<Secret>,
    /// 0 means all.
    max_alerts: usize,
}

impl IncidentIo {
    pub(crate) fn read(section: &Section, own_http: Option<&HttpConfig>) -> Self {
        let token = secret(section, "alert_source_token");
        match own_http.map(|http| (has_bearer(http), token.is_some())) {
            Some((true, true)) => section.fail("http_config", "set alert_source_token or authorization, not both"),
            Some((false, false)) => section.fail("http_config", "set alert_source_token or authorization"),
            _ => {}
        }
        let url = require(section, secret_url(section, "url"), "one of url or url_file must be configured");
        Self { url, token, max_alerts: max_alerts(section) }
    }
}

impl Service for IncidentIo {
    fn render(&self, rendering: &Rendering) -> Result<Vec<Call>, String> {
        let first = |count| {
            let data = rendering.data.truncated(count);
            data.versioned_json("1", rendering.group_key, rendering.data.alerts().len() - data.alerts().len())
        };
        // The service makes one alert of a group, so the first stands for all.
        let body = Some(first(self.max_alerts)).filter(|body| body.len() <= MAX_PAYLOAD_BYTES);
        let mut call = Call::post_to_secret(&self.url, body.unwrap_or_else(|| first(1)));
        call.secrets.extend(self.token.clone().map(|token| (Place::Authorization("Bearer"), token)));
        Ok(vec![call])
    }
}
