//! Gives an AlertmanagerConfig the keys and forms of an `alertmanager.yml`.
//!
//! *Invariants:* its receivers and time intervals are named `NAMESPACE/NAME/ITEM`, as by the operator. Reading the result
//! rejects whatever is unknown.
//!
//! *Not here:* the settings of integrations (`receivers`), limiting it to its namespace (`alertmanager::config`).

use serde::Deserialize;
use serde_json::{Value, json};

use super::fields::{Fields, Lookup, resolve, snake_case, take};
use super::receivers::{self, is_empty};
use metrolith_config::operator::RootObject;
use metrolith_rules::alertmanager::config::Source;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Matcher {
    name: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    match_type: String,
    #[serde(default)]
    regex: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Days {
    start: i32,
    end: i32,
}

/// `name` is the object's `NAMESPACE/NAME`. `root` is set if the object is that of the setting.
pub(super) fn source(
    name: &str,
    spec: &Value,
    root: Option<&RootObject>,
    lookup: Lookup<'_>,
) -> Result<Source, String> {
    let mut spec = match spec {
        Value::Object(fields) => fields.clone(),
        Value::String(reason) => return Err(format!("cannot read its spec: {reason}")),
        _ => return Err("it has no spec".into()),
    };
    let mut settings = Fields::new();
    if let Some(fields) = take(&mut spec, "route")? {
        settings.insert("route".into(), route(name, fields).map_err(|reason| format!("route: {reason}"))?.into());
    }
    let receivers = list(&mut spec, "receivers", |fields| receivers::receiver(prefixed(name, fields), lookup))?;
    let inhibit_rules = list(&mut spec, "inhibitRules", inhibit_rule)?;
    let intervals = list(&mut spec, "muteTimeIntervals", |fields| named_interval(prefixed(name, fields)))?;
    if let Some(field) = spec.keys().next() {
        return Err(format!("unknown field {field:?}"));
    }
    settings.insert("receivers".into(), receivers);
    settings.insert("inhibit_rules".into(), inhibit_rules);
    settings.insert("mute_time_intervals".into(), intervals);
    let mut templates = Vec::new();
    if let Some(root) = root {
        let within = |field: &str, reason: String| format!("operator.alertmanager_configuration: {field}: {reason}");
        let global = receivers::global(root.global.clone(), lookup).map_err(|reason| within("global", reason))?;
        settings.insert("global".into(), global.into());
        for reference in &root.templates {
            templates.extend(template(reference, lookup).map_err(|reason| within("templates", reason))?);
        }
    }
    Ok(Source { text: Value::from(respelled(settings)).to_string(), templates })
}

fn route(object: &str, mut fields: Fields) -> Result<Fields, String> {
    let own = |item: &String| if item.is_empty() { String::new() } else { format!("{object}/{item}") };
    let mut settings = Fields::new();
    settings.insert("receiver".into(), own(&take(&mut fields, "receiver")?).into());
    settings.insert("matchers".into(), matchers(&mut fields, "matchers")?);
    for field in ["muteTimeIntervals", "activeTimeIntervals"] {
        settings.insert(field.into(), take::<Vec<String>>(&mut fields, field)?.iter().map(own).collect());
    }
    let children = list(&mut fields, "routes", |child| route(object, child))?;
    settings.extend(fields);
    settings.insert("routes".into(), children);
    Ok(respelled(settings))
}

fn inhibit_rule(mut fields: Fields) -> Result<Fields, String> {
    for (field, key) in [("sourceMatch", "source_matchers"), ("targetMatch", "target_matchers")] {
        let matchers = matchers(&mut fields, field)?;
        fields.insert(key.into(), matchers);
    }
    Ok(respelled(fields))
}

fn matchers(fields: &mut Fields, field: &str) -> Result<Value, String> {
    let text = |Matcher { name, value, match_type, regex }| {
        let operator = match match_type.as_str() {
            "" if regex => "=~",
            "" => "=",
            known @ ("=" | "!=" | "=~" | "!~") => known,
            other => return Err(format!("{field}: matchType: expected =, !=, =~ or !~, got {other:?}")),
        };
        let value = value.replace('\\', r"\\").replace('\n', r"\n").replace('"', r#"\""#);
        Ok(format!("{name}{operator}\"{value}\""))
    };
    take::<Vec<Matcher>>(fields, field)?.into_iter().map(text).collect()
}

fn named_interval(mut fields: Fields) -> Result<Fields, String> {
    let intervals = list(&mut fields, "timeIntervals", |mut interval| {
        let times = list(&mut interval, "times", |range| Ok(respelled(range)))?;
        let days = take::<Vec<Days>>(&mut interval, "daysOfMonth")?;
        interval.insert("times".into(), times);
        interval
            .insert("daysOfMonth".into(), days.iter().map(|Days { start, end }| format!("{start}:{end}")).collect());
        Ok(respelled(interval))
    })?;
    fields.insert("timeIntervals".into(), intervals);
    Ok(respelled(fields))
}

/// The file is named like its key.
fn template(reference: &Value, lookup: Lookup<'_>) -> Result<Option<(String, String)>, String> {
    let name = ["configMap", "secret"].iter().find_map(|kind| reference[kind]["key"].as_str()).unwrap_or_default();
    Ok(resolve(reference, lookup)?.as_str().map(|text| (name.to_owned(), text.to_owned())))
}

/// Removes a list, and translates its items.
fn list(
    fields: &mut Fields,
    field: &str,
    mut translate: impl FnMut(Fields) -> Result<Fields, String>,
) -> Result<Value, String> {
    let items = take::<Vec<Fields>>(fields, field)?.into_iter().enumerate();
    items.map(|(n, item)| translate(item).map_err(|reason| format!("{field}[{n}]: {reason}"))).collect()
}

fn prefixed(object: &str, mut fields: Fields) -> Fields {
    let name = fields.get("name").and_then(Value::as_str).filter(|name| !name.is_empty());
    fields.insert("name".into(), json!(name.map(|name| format!("{object}/{name}"))));
    fields
}

/// The operator leaves out what is empty. That matters: `group_by: []` would not inherit, and `times: []` never match.
fn respelled(fields: Fields) -> Fields {
    fields.into_iter().filter(|(_, value)| !is_empty(value)).map(|(name, value)| (snake_case(&name), value)).collect()
}

#[cfg(test)]
mod tests;
