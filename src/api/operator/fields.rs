//! Gives the fields of an object the names and forms of Prometheus' settings, and fills in its Secrets.
//!
//! Most differ only in their spelling. Reading the result as a job then rejects whatever is unknown.
//!
//! *Not here:* which fields make up a job (`jobs`).

use serde_json::{Map, Value, json};

use metrolith_config::quantity::Quantity;

pub(super) type Fields = Map<String, Value>;

/// Returns a key of a Secret or ConfigMap in the object's namespace, or `None` if there is none. It takes the plural of
/// the kind, the name and the key.
pub(super) type Lookup<'a> = &'a mut dyn FnMut(&str, &str, &str) -> Result<Option<String>, String>;

const RENAMED: [(&str, &str); 12] = [
    ("alertRelabelings", "alert_relabel_configs"),
    ("bearerTokenSecret", "bearer_token"),
    ("dockerSwarmSDConfigs", "dockerswarm_sd_configs"),
    ("interval", "scrape_interval"),
    ("keySecret", "key"),
    ("metricRelabelings", "metric_relabel_configs"),
    ("nameEscapingScheme", "metric_name_escaping_scheme"),
    ("nameValidationScheme", "metric_name_validation_scheme"),
    ("path", "metrics_path"),
    ("relabelings", "relabel_configs"),
    ("retryOnRateLimit", "retry_on_http_429"),
    ("tokenRef", "token"),
];
/// Their keys are the user's.
const MAPS: [&str; 4] = ["endpointParams", "labels", "nodeMeta", "params"];
const REFERENCES: [&str; 12] = [
    "accessKey",
    "bearerTokenSecret",
    "ca",
    "cert",
    "clientId",
    "clientSecret",
    "credentials",
    "keySecret",
    "password",
    "secretKey",
    "tokenRef",
    "username",
];
/// Settings of Metrolith that the operator's objects do not have. A definition without a schema would let them through.
const FOREIGN: [&str; 3] = ["every_node", "http_headers", "tenant"];

pub(super) fn translate(fields: Fields, lookup: Lookup<'_>) -> Result<Fields, String> {
    let mut settings = Fields::new();
    for (field, value) in fields {
        let name =
            RENAMED.iter().find(|(from, _)| *from == field).map_or_else(|| snake_case(&field), |(_, to)| (*to).into());
        if FOREIGN.contains(&name.as_str()) {
            return Err(format!("unknown field {field:?}"));
        }
        let value = translate_value(&field, value, lookup).map_err(|reason| format!("{field}: {reason}"))?;
        // The operator leaves out what is empty, except for these two.
        if !value.is_null() && (value != "" || ["replacement", "separator"].contains(&name.as_str())) {
            settings.insert(name, value);
        }
    }
    Ok(settings)
}

fn translate_value(field: &str, value: Value, lookup: Lookup<'_>) -> Result<Value, String> {
    Ok(match (field, value) {
        (field, value) if MAPS.contains(&field) => value,
        (field, value) if REFERENCES.contains(&field) => resolve(&value, lookup)?,
        ("proxyConnectHeader", Value::Object(mut headers)) => {
            for reference in headers.values_mut().filter_map(Value::as_array_mut).flatten() {
                *reference = resolve(reference, lookup)?;
            }
            headers.into()
        }
        ("role" | "scheme" | "nameEscapingScheme" | "nameValidationScheme", Value::String(text)) => {
            text.to_lowercase().replace("allowutf8", "allow-utf-8").into()
        }
        // Kubernetes writes the quantity 1.1 as 1100m.
        ("nativeHistogramMinBucketFactor", Value::String(text)) => Quantity::parse(&text)
            .ok_or_else(|| format!("expected a quantity such as 1.1, got {text:?}"))?
            .to_f64()
            .into(),
        ("basicAuth" | "authorization", value) if value == json!({}) => Value::Null,
        (_, Value::Object(fields)) => translate(fields, lookup)?.into(),
        (_, Value::Array(items)) => {
            items.into_iter().map(|item| translate_value("", item, lookup)).collect::<Result<_, _>>()?
        }
        (_, value) => value,
    })
}

pub(super) fn resolve(reference: &Value, lookup: Lookup<'_>) -> Result<Value, String> {
    let (kind, plural, selector) = match (reference.get("configMap"), reference.get("secret")) {
        (Some(selector), _) => ("ConfigMap", "configmaps", selector),
        (None, selector) => ("Secret", "secrets", selector.unwrap_or(reference)),
    };
    if !selector.is_object() || selector.get("namespace").is_some() {
        return Err(format!("expected the name and a key of a {kind} in the same namespace"));
    }
    let [name, key] = ["name", "key"].map(|field| selector[field].as_str().unwrap_or_default());
    // Programs written in Go leave empty references behind.
    if name.is_empty() {
        return Ok(Value::Null);
    }
    match lookup(plural, name, key)? {
        None if selector["optional"] != true => Err(format!("there is no {kind} {name:?} with the key {key:?}")),
        // A Secret that was made from a file ends with a line break, which no header may have.
        text => Ok(text.as_deref().map(|text| text.trim_end_matches(['\r', '\n'])).into()),
    }
}

/// `ec2SDConfigs` becomes `ec2_sd_configs`.
pub(super) fn snake_case(name: &str) -> String {
    let (mut out, mut letters, mut follows_capital) = (String::new(), name.chars().peekable(), false);
    while let Some(letter) = letters.next() {
        let is_capital = letter.is_ascii_uppercase();
        if is_capital && (!follows_capital || letters.peek().is_some_and(char::is_ascii_lowercase)) {
            out.push('_');
        }
        out.push(letter.to_ascii_lowercase());
        follows_capital = is_capital;
    }
    out
}

/// Removes a field, which may be missing.
pub(super) fn take<T: serde::de::DeserializeOwned + Default>(fields: &mut Fields, name: &str) -> Result<T, String> {
    let value = fields.remove(name).filter(|value| !value.is_null());
    value.map_or_else(|| Ok(T::default()), |value| serde_json::from_value(value).map_err(|e| format!("{name}: {e}")))
}
