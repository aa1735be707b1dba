//! Adds the settings of a scrape class to a monitor's fields.
//!
//! *Invariants:* what the monitor sets itself wins, and its relabelling follows that of the class.
//!
//! *Not here:* whether the monitor may name a file (`jobs`).

use serde_json::{Value, json};

use super::fields::{Fields, take};
use metrolith_config::operator::ScrapeClass;

const LOGINS: [&str; 5] = ["authorization", "basic_auth", "bearer_token", "bearer_token_file", "oauth2"];

/// Removes the field `scrapeClass`, and returns the class that it names, or the default one.
pub(super) fn take_class<'a>(fields: &mut Fields, all: &'a [ScrapeClass]) -> Result<Option<&'a ScrapeClass>, String> {
    match take::<String>(fields, "scrapeClass")?.as_str() {
        "" => Ok(all.iter().find(|class| class.is_default)),
        name => match all.iter().find(|class| class.name == name) {
            None => Err(format!("scrapeClass: operator.scrape_classes has no class {name:?}")),
            class => Ok(class),
        },
    }
}

/// The fields of a class that a job has too.
pub(super) fn fields_of(class: &ScrapeClass) -> Fields {
    Fields::from_iter([
        ("fallbackScrapeProtocol".into(), class.fallback_scrape_protocol.clone()),
        ("tlsConfig".into(), json!(class.tls_config)),
        ("authorization".into(), class.authorization.clone()),
        ("relabelings".into(), json!(class.relabelings)),
        ("metricRelabelings".into(), json!(class.metric_relabelings)),
    ])
}

/// Both have Prometheus' names.
pub(super) fn merge(mut class: Fields, own: Fields) -> Fields {
    if LOGINS.iter().any(|login| own.contains_key(*login)) {
        class.remove("authorization");
    }
    for (name, mut value) in own {
        match (class.remove(&name), &mut value) {
            (Some(Value::Array(first)), Value::Array(rules)) => drop(rules.splice(..0, first)),
            // A monitor with TLS settings of its own inherits only files.
            (Some(Value::Object(inherited)), Value::Object(tls)) => {
                for (key, file) in inherited {
                    if key.strip_suffix("_file").is_some_and(|inline| !tls.contains_key(inline)) {
                        tls.entry(key).or_insert(file);
                    }
                }
            }
            _ => {}
        }
        class.insert(name, value);
    }
    class
}
