//! Gives the receivers of an AlertmanagerConfig, and the operator's global settings, the Alertmanager's keys and forms,
//! and fills in their Secrets.
//!
//! *Not here:* routes and names (`routes`), what a receiver may do (`alertmanager::receivers`).

use serde::Deserialize;
use serde_json::{Value, json};

use super::fields::{Fields, Lookup, resolve, snake_case, take, translate};

/// The field that holds a field, the field, and its key. The others differ only in their spelling.
const RENAMED: [(&str, &str, &str); 9] = [
    ("discordConfigs", "apiURL", "webhook_url"),
    ("global", "opsGenieApiKey", "opsgenie_api_key"),
    ("global", "opsGenieApiUrl", "opsgenie_api_url"),
    ("pagerDutyLinkConfigs", "alt", "text"),
    ("pagerdutyConfigs", "pagerDutyImageConfigs", "images"),
    ("pagerdutyConfigs", "pagerDutyLinkConfigs", "links"),
    ("smtp", "smartHost", "smarthost"),
    ("snsConfigs", "useAWSHTTPClient", "use_aws_http_client"),
    ("webhookConfigs", "urlSecret", "url"),
];
/// The settings in these parts of `global` begin with the part's name.
const GLOBAL_PARTS: [&str; 8] =
    ["jira", "mattermost", "rocketChat", "smtp", "telegram", "victorops", "webex", "wechat"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Pair {
    key: String,
    #[serde(default)]
    value: String,
}

pub(super) fn receiver(fields: Fields, lookup: Lookup<'_>) -> Result<Fields, String> {
    settings("receivers", fields, lookup)
}

/// Takes the `global` of an `alertmanagerConfiguration`.
pub(super) fn global(mut fields: Fields, lookup: Lookup<'_>) -> Result<Fields, String> {
    let mut all = Fields::new();
    for part in GLOBAL_PARTS {
        let own = settings(part, take(&mut fields, part)?, lookup).map_err(|reason| format!("{part}: {reason}"))?;
        all.extend(own.into_iter().map(|(key, value)| (format!("{}_{key}", part.to_lowercase()), value)));
    }
    all.extend(settings("global", fields, lookup)?);
    Ok(all)
}

pub(super) fn is_empty(value: &Value) -> bool {
    value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty)
}

fn settings(parent: &str, fields: Fields, lookup: Lookup<'_>) -> Result<Fields, String> {
    let mut settings = Fields::new();
    for (field, value) in fields {
        let renamed = RENAMED.iter().find(|(within, from, _)| *within == parent && *from == field);
        let key = renamed.map_or_else(|| snake_case(&field), |(.., to)| (*to).into());
        let value = setting(&field, value, lookup).map_err(|reason| format!("{field}: {reason}"))?;
        // An empty `html` turns that part of a mail off.
        if is_empty(&value) && key != "html" {
            continue;
        }
        // `urlSecret` wins over `url`.
        if renamed.is_some() || !settings.contains_key(&key) {
            settings.insert(key, value);
        }
    }
    Ok(settings)
}

fn setting(field: &str, value: Value, lookup: Lookup<'_>) -> Result<Value, String> {
    Ok(match (field, value) {
        ("attributes", value) => value,
        ("customFields" | "details" | "headers", value) => {
            let pairs = serde_json::from_value::<Option<Vec<Pair>>>(value).map_err(|error| error.to_string())?;
            pairs.into_iter().flatten().map(|Pair { key, value }| (key, value)).collect()
        }
        ("httpConfig" | "sigv4" | "tlsConfig", Value::Object(mut fields)) => {
            // The operator does not pass it on.
            fields.remove("useFIPSSTSEndpoint");
            // The older spelling wins.
            if let Some(url) = fields.remove("proxyURL").filter(|url| !is_empty(url)) {
                fields.insert("proxyUrl".into(), url);
            }
            translate(fields, lookup)?.into()
        }
        ("smartHost", Value::Object(mut fields)) => {
            let (host, port): (String, Value) = (take(&mut fields, "host")?, take(&mut fields, "port")?);
            format!("{host}:{}", port.to_string().trim_matches('"')).into()
        }
        ("threading", Value::Object(mut fields)) => {
            let period: Option<String> = take(&mut fields, "threadByDate")?;
            json!({"enabled": true, "thread_by_date": period.map(|period| period.to_lowercase())})
        }
        // Some fields are a text for one service and a Secret for another. Only a Secret's selector has a `key`.
        (_, value) if value.get("key").is_some() => resolve(&value, lookup)?,
        (_, Value::Object(fields)) => settings(field, fields, lookup)?.into(),
        (_, Value::Array(items)) => {
            items.into_iter().map(|item| setting(field, item, lookup)).collect::<Result<_, _>>()?
        }
        (_, value) => value,
    })
}
