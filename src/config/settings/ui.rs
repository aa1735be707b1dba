//! The settings of the web UI.

use super::is_http_url;
use crate::section::section;

section! {
    /// The web UI.
    pub struct Ui {
        /// Request header in which a proxy names the logged-in user, such as `X-Forwarded-User`. The name is shown in
        /// the UI and beside queries, and users share the node equally by it. It grants no access.
        user_header: String = String::new();
        /// URL or path to which the UI sends a person whose login has expired, such as `/oauth2/start?rd={path}`.
        /// `{path}` stands for the percent-encoded path and query of the current page.
        sign_in_url: String = String::new();
        /// URL or path that ends a person's login, such as `/oauth2/sign_out`.
        sign_out_url: String = String::new();
        /// Time zone that the UI starts with, such as `UTC` or `Europe/Berlin`. Empty means the browser's.
        time_zone: String = String::new();
        /// URL that an exemplar opens, such as `https://traces.example.com/trace/{trace_id}`. A name in braces stands
        /// for that label of the exemplar.
        trace_url: String = String::new();
        /// Price of keeping one GiB in the bucket for a month; 0 hides prices.
        cost_per_gib_month: f64 = 0.0, within 0.0, 1e9;
        /// ISO 4217 code of the currency of `cost_per_gib_month`.
        currency: String = "USD".to_owned();
    }
}

impl Ui {
    /// Returns the key of an invalid setting and the reason.
    pub(crate) fn validation_error(&self) -> Option<(&'static str, String)> {
        let is_name = |text: &str, signs: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c));
        let is_trace_url = self.trace_url.is_empty() || is_http_url(&self.trace_url);
        let is_link = |url: &str| url.is_empty() || url.starts_with('/') || is_http_url(url);
        let is_currency = self.currency.len() == 3 && self.currency.bytes().all(|b| b.is_ascii_uppercase());
        let checks = [
            ("ui.user_header", &self.user_header, is_name(&self.user_header, "-_"), "a header name"),
            ("ui.sign_in_url", &self.sign_in_url, is_link(&self.sign_in_url), "an http or https URL, or a path"),
            ("ui.sign_out_url", &self.sign_out_url, is_link(&self.sign_out_url), "an http or https URL, or a path"),
            ("ui.time_zone", &self.time_zone, is_name(&self.time_zone, "/_+-"), "a zone such as Europe/Berlin"),
            ("ui.trace_url", &self.trace_url, is_trace_url, "an http or https URL"),
            ("ui.currency", &self.currency, is_currency, "three capital letters such as EUR"),
        ];
        let (key, value, _, expected) = checks.into_iter().find(|(_, _, is_valid, _)| !is_valid)?;
        Some((key, format!("expected {expected}, got {value:?}")))
    }
}
