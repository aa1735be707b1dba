//! Fuzzes the readers of Alertmanager's configurations and matchers.

use metrolith_config::Limits;
use metrolith_model::{Labels, TenantId};
use metrolith_rules::alertmanager::config::{Config, Source, Trust};
use metrolith_rules::alertmanager::matcher::{format_list, parse_list};
use metrolith_rules::alertmanager::section::to_json;

/// Reads the bytes as matchers, as an upload and as a tenant's configuration. Returns whether any reader accepted them.
pub fn load_arbitrary(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data).into_owned();
    let matchers = parse_list(&text);
    // Upstream prints an empty name without quotes.
    for matcher in matchers.iter().flatten().filter(|matcher| !matcher.name.is_empty()) {
        let list = vec![matcher.clone()];
        assert_eq!(parse_list(&format_list(&list)), Ok(list));
    }
    let limits = Limits::default();
    let source = Source::from_upload(data, &limits).unwrap_or(Source { text, templates: Vec::new() });
    let Ok(config) = Config::compile(&source, &Trust::tenant(&TenantId::anonymous(), &limits)) else {
        return matchers.is_ok();
    };
    assert!(to_json(&config.redacted).is_ok(), "the status is YAML");
    assert!(!config.routes.matching(&Labels::from_pairs([("severity", "page")])).is_empty());
    for route in config.routes.all() {
        assert!(config.receiver(&route.receiver).is_some());
        config.time_intervals.muting(route, 0);
    }
    true
}
