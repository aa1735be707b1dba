//! Parses a YAML configuration file key by key, tracking line numbers.
//!
//! *Invariants:* a key that is neither a setting nor a section is rejected, unless `ignored` lists it.
//!
//! *Not here:* range checks (`Config::validate`).

use serde_json::Value;
use std::collections::BTreeMap;

use crate::alerting::Alerting;
use crate::environment::{Variables, expand};
use crate::ignored::{self, Place};
use crate::lists::is_list;
use crate::otlp::Otlp;
use crate::remote_read::RawRemoteRead;
use crate::scrape::RawScraping;
use crate::section::SettingsSection;
use crate::sending::RawRemoteWrite;
use crate::storage::Storage;
use crate::value::LIST_SEPARATOR;
use crate::yaml::{Documents, Entry, find_false_space};
use crate::{Config, Limits, keys_of, set_in, syntax, unknown_key_message};
use metrolith_model::TenantId;

#[derive(Debug)]
pub(crate) struct ParsedConfig {
    pub config: Config,
    pub overrides: RawOverrides,
    pub scraping: RawScraping,
    pub storage: Storage,
    pub warnings: Vec<String>,
    /// The line number of each key.
    pub lines: BTreeMap<String, u64>,
}

/// The section `overrides`. It is applied last, because tenants inherit `limits` from the file, variables and flags.
#[derive(Debug)]
pub(crate) struct RawOverrides(Vec<RawSetting>);

/// Reads a whole file; the error names the line.
pub(crate) fn read(text: &str, defaults: Config, variables: Variables<'_>) -> Result<ParsedConfig, String> {
    let RawConfig {
        mut entries,
        mut alerting,
        mut external_labels,
        otlp,
        scraping,
        storage,
        mut warnings,
        mut lines,
        ..
    } = syntax::read(text, |documents| parse_raw(text, documents))?;
    // In a relabelling rule, `${1}` is no variable.
    for RawSetting { key, text, line, .. } in entries.iter_mut().filter(|setting| !is_list(&setting.key)) {
        *text = expand(text, variables).map_err(|reason| format!("line {line}: {key}: {reason}"))?;
    }
    for file in alerting.files_mut() {
        let text = expand(&file.display().to_string(), variables);
        *file = text.map_err(|reason| format!("line {}: alerting: {reason}", lines["alerting"]))?.into();
    }
    let alerting_strings = alerting.expandable_strings_mut().into_iter().map(|text| ("alerting", text));
    for (key, text) in alerting_strings.chain(external_labels.values_mut().map(|text| ("external_labels", text))) {
        *text = expand(text, variables).map_err(|reason| format!("line {}: {key}: {reason}", lines[key]))?;
    }
    let mut config = Config { alerting, external_labels, otlp, ..defaults };
    let (overrides, settings): (Vec<_>, Vec<_>) = entries.into_iter().partition(|e| e.tenant.is_some());
    for RawSetting { key, text, line, .. } in settings {
        config.set(&key, &text).map_err(|reason| format!("line {line}: {key}: {reason}"))?;
        lines.insert(key, line);
    }
    if let Some(line) = lines.get("global").copied() {
        let locate = |text: String| format!("line {line}: global: {text}");
        let global_warnings = scraping.global.apply(&mut config, &mut lines, variables).map_err(locate)?;
        warnings.extend(global_warnings.into_iter().map(locate));
    }
    Ok(ParsedConfig { config, overrides: RawOverrides(overrides), scraping, storage, warnings, lines })
}

/// Fills in `config.overrides`, and adds their keys to `lines`.
pub(crate) fn apply_overrides(
    RawOverrides(overrides): RawOverrides,
    inherited: &Limits,
    config: &mut Config,
    lines: &mut BTreeMap<String, u64>,
) -> Result<(), String> {
    for RawSetting { tenant, key, text, line } in overrides {
        let Some(tenant) = tenant else { continue };
        let name = TenantId::new(&tenant).map_err(|reason| format!("line {line}: overrides: {reason}"))?;
        let limits = config.overrides.entry(name).or_insert_with(|| inherited.clone());
        set_in(limits, &key, &text).map_err(|reason| format!("line {line}: overrides of {tenant}: {key}: {reason}"))?;
        lines.insert(format!("overrides.{tenant}.{key}"), line);
    }
    Ok(())
}

/// The file's contents before variables are expanded and values parsed.
#[derive(Default)]
struct RawConfig {
    /// All dotted keys and section names.
    known_keys: Vec<String>,
    sections: Vec<&'static str>,
    entries: Vec<RawSetting>,
    alerting: Alerting,
    external_labels: BTreeMap<String, String>,
    otlp: Otlp,
    scraping: RawScraping,
    storage: Storage,
    warnings: Vec<String>,
    /// Line numbers of the structured keys, which are not in `entries`.
    lines: BTreeMap<String, u64>,
}

/// One scalar of the file.
#[derive(Debug)]
struct RawSetting {
    /// The tenant, for a value under `overrides.<tenant>`; `key` is then a limit's name.
    tenant: Option<String>,
    key: String,
    text: String,
    line: u64,
}

/// The top-level keys that are neither a setting nor a section of settings.
pub(crate) const STRUCTURED_KEYS: [&str; 10] = [
    "storage",
    "overrides",
    "alerting",
    "external_labels",
    "global",
    "scrape_configs",
    "scrape_config_files",
    "otlp",
    "remote_write",
    "remote_read",
];

/// The top-level keys with an effect that Prometheus has too, some of them in `global`.
const PROMETHEUS_KEYS: [&str; 12] = [
    "storage",
    "global",
    "evaluation_interval",
    "external_labels",
    "rule_query_offset",
    "alerting",
    "rule_files",
    "scrape_configs",
    "scrape_config_files",
    "otlp",
    "remote_write",
    "remote_read",
];

fn parse_raw(text: &str, documents: &Documents) -> Result<RawConfig, String> {
    let mut raw = RawConfig { known_keys: keys_of(&mut Config::default()), ..RawConfig::default() };
    Config::sections(&mut |name, _| raw.sections.push(name));
    raw.known_keys.extend(raw.sections.iter().chain(&STRUCTURED_KEYS).map(|name| (*name).to_owned()));
    // Where the user chooses the keys, such a space is valid, and changes a name or the nesting.
    raw.warnings.extend(find_false_space(text, 1).into_iter().chain(documents.curly_quotes()));
    if let Some(complaint) = syntax::more_documents(documents) {
        // Prometheus ignores the rest of its file. In a file for Metrolith, the rest may keep data or restrict access.
        let parsed = documents.roots.iter().flat_map(|root| root.entries()).map(|(key, _)| key);
        let mut keys = parsed.chain(text.lines().filter_map(|line| Some(line.split_once(':')?.0)));
        if keys.any(|key| raw.knows(key) && !PROMETHEUS_KEYS.contains(&key)) {
            return Err(complaint);
        }
        raw.warnings.push(complaint);
    }
    if let Some(root) = documents.first() {
        root.merged_entries().map_err(syntax::explain)?.into_iter().try_for_each(|entry| raw.top_level(entry))?;
        ignored::warn_of_keys(root, "", &mut raw.warnings);
    }
    Ok(raw)
}

impl RawConfig {
    fn knows(&self, key: &str) -> bool {
        self.known_keys.iter().any(|known| known == key)
    }

    fn top_level(&mut self, entry @ Entry { key, line, .. }: Entry<'_>) -> Result<(), String> {
        match key {
            "alerting" => self.alerting = syntax::value(entry)?,
            "external_labels" => self.external_labels = syntax::value(entry)?,
            "storage" => self.storage = syntax::value(entry)?,
            "otlp" => self.otlp = syntax::value(entry)?,
            "remote_write" => self.scraping.remote_write = RawRemoteWrite(syntax::items(entry)?),
            "remote_read" => self.scraping.remote_read = RawRemoteRead::read(entry)?,
            "global" => self.scraping.global = syntax::value(entry)?,
            "scrape_configs" => self.scraping.jobs = syntax::items(entry)?,
            "scrape_config_files" => self.scraping.files = syntax::items(entry)?,
            "overrides" => return entries_of(entry)?.try_for_each(|tenant| self.overrides(tenant)),
            "scrape_interval" | "scrape_timeout" => {
                return Err(format!("line {line}: {key} belongs into global or into a job"));
            }
            _ if Place::File.reason(key).is_some() && !key.contains('.') => {}
            _ if self.sections.contains(&key) => {
                return entries_of(entry)?.try_for_each(|inner| {
                    self.setting(Entry { key: &format!("{key}.{}", canonical_name(inner.key)), ..inner })
                });
            }
            _ => return self.setting(entry),
        }
        self.lines.insert(key.to_owned(), line as u64);
        Ok(())
    }

    fn setting(&mut self, entry: Entry<'_>) -> Result<(), String> {
        if !self.knows(entry.key) {
            return Err(format!("line {}: {}", entry.line, unknown_key_message(entry.key, &self.known_keys)));
        }
        self.add(None, entry, Some(text_of(entry.key, entry)?))
    }

    fn overrides(&mut self, tenant: Entry<'_>) -> Result<(), String> {
        entries_of(tenant)?.try_for_each(|entry| {
            let entry = Entry { key: canonical_name(entry.key), ..entry };
            let setting = format!("limits.{}", entry.key);
            if !self.knows(&setting) {
                return self.foreign_limit(tenant.key, entry);
            }
            // As in Mimir, null keeps the default.
            let text = (!entry.value.is_null()).then(|| text_of(&setting, entry)).transpose()?;
            self.add(Some(tenant.key.to_owned()), entry, text)
        })
    }

    fn foreign_limit(&mut self, tenant: &str, Entry { key, line, .. }: Entry<'_>) -> Result<(), String> {
        let locate = |text: String| format!("line {line}: overrides of {tenant}: {text}");
        let unknown = || locate(unknown_key_message(key, &keys_of(&mut Limits::default())));
        self.warnings.push(Place::Overrides.warning(key).map(locate).ok_or_else(unknown)?);
        Ok(())
    }

    /// Rejects a limit set under both its Mimir name and its Metrolith name. Otherwise one of the two values would
    /// silently decide which data is deleted.
    fn add(&mut self, tenant: Option<String>, entry: Entry<'_>, text: Option<String>) -> Result<(), String> {
        let (key, line) = (entry.key.to_owned(), entry.line as u64);
        if let Some(first) = self.entries.iter().find(|other| other.tenant == tenant && other.key == key) {
            return Err(format!("line {line}: {key} is already set in line {}", first.line));
        }
        self.entries.extend(text.map(|text| RawSetting { tenant, key, text, line }));
        Ok(())
    }
}

fn entries_of(entry: Entry<'_>) -> Result<impl Iterator<Item = Entry<'_>>, String> {
    entry.value.merged_entries().map(Vec::into_iter).map_err(|e| syntax::explain(e.at(entry.line, entry.key)))
}

/// The text that the flag of `setting` would have. A missing value is the empty string.
fn text_of(setting: &str, entry: Entry<'_>) -> Result<String, String> {
    match entry.value.text() {
        Err(_) if setting.ends_with(RULES_KEY) => Ok(syntax::value::<Value>(entry)?.to_string()),
        Err(_) if is_list(setting) => Ok(json_of(entry)?.to_string()),
        Err(_) if LIST_SETTINGS.contains(&setting) => {
            Ok(syntax::value::<Vec<String>>(entry)?.iter().map(|item| format!("{item}{LIST_SEPARATOR}")).collect())
        }
        _ => syntax::value(entry),
    }
}

/// Keeps the text of each scalar: the label value `1.10` must not become `1.1`.
fn json_of(entry: Entry<'_>) -> Result<Value, String> {
    if entry.value.is_null() {
        return Ok(Value::Null);
    }
    if entry.value.text().is_ok() {
        let text: String = syntax::value(entry)?;
        let plain = text.parse::<u64>().map(Value::from).or_else(|_| text.parse::<bool>().map(Value::from));
        return Ok(plain.ok().filter(|value| value.to_string().len() == text.len()).unwrap_or(Value::String(text)));
    }
    match entries_of(entry) {
        Ok(fields) => fields.map(|field| Ok((field.key, json_of(field)?))).collect(),
        Err(_) => {
            entry.value.items().unwrap_or_default().iter().map(|value| json_of(Entry { value, ..entry })).collect()
        }
    }
}

/// Maps Mimir's name for a limit to Metrolith's.
pub(crate) fn canonical_name(key: &str) -> &str {
    if key == "compactor_blocks_retention_period" { "retention" } else { key }
}

/// Settings whose value may be a YAML list.
const LIST_SETTINGS: [&str; 8] = [
    "operator.cluster_wide_routing",
    "operator.namespaces",
    "operator.trusted_namespaces",
    "join",
    "roles",
    "rule_files",
    "query.features",
    "limits.alertmanager_allowed_networks",
];

/// The limit whose value is a list of maps.
const RULES_KEY: &str = "retention_rules";

/// Formats a value as a YAML scalar, quoted only where a plain one would be read differently.
pub(crate) fn scalar(text: &str) -> String {
    let is_safe = |c: char| c.is_alphanumeric() || "_./".contains(c);
    let is_plain = text.chars().next().is_none_or(is_safe)
        && text.chars().all(|c| is_safe(c) || "-:,=*@+".contains(c))
        && !text.ends_with(':')
        && !text.eq_ignore_ascii_case("null");
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}
