//! Parses a YAML configuration file key by key, tracking line numbers.
//!
//! *Invariants:* a key that is neither a setting nor a section is rejected. Only unknown limits in `overrides`, and
//! Prometheus' sections without a counterpart, are skipped with a warning, so that files of Mimir and Prometheus load.
//!
//! *Not here:* range checks (`Config::validate`).

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::de::{DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

use super::alerting::Alerting;
use super::environment::{Variables, expand};
use super::otlp::Otlp;
use super::scrape::RawScraping;
use super::section::SettingsSection;
use super::value::LIST_SEPARATOR;
use super::{Config, Limits, keys_of, set_in, syntax, unknown_key_message};
use crate::model::TenantId;

#[derive(Debug)]
pub(super) struct ParsedConfig {
    pub config: Config,
    pub overrides: RawOverrides,
    pub scraping: RawScraping,
    pub warnings: Vec<String>,
    /// The line number of each key.
    pub lines: BTreeMap<String, u64>,
}

/// The section `overrides`. It is applied last, because tenants inherit `limits` from the file, variables and flags.
#[derive(Debug)]
pub(super) struct RawOverrides(Vec<RawSetting>);

/// Reads a whole file; the error names the line.
pub(super) fn read(text: &str, variables: Variables<'_>) -> Result<ParsedConfig, String> {
    let RawConfig { mut entries, mut alerting, mut external_labels, otlp, scraping, mut warnings, mut lines } =
        parse_raw(text)?;
    for RawSetting { key, text, line, .. } in &mut entries {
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
    let mut config = Config { alerting, external_labels, otlp, ..Config::default() };
    let (mut overrides, settings): (Vec<_>, Vec<_>) = entries.into_iter().partition(|e| e.tenant.is_some());
    // The effect of a misspelt key depends on whether the tenant sets `retention`, so read that first.
    overrides.sort_by_key(|setting| setting.key != "retention");
    for RawSetting { key, text, line, .. } in settings {
        config.set(&key, &text).map_err(|reason| format!("line {line}: {key}: {reason}"))?;
        lines.insert(key, line);
    }
    if let Some(line) = lines.get("global").copied() {
        let locate = |text: String| format!("line {line}: global: {text}");
        let global_warnings = scraping.global.apply(&mut config, &mut lines, variables).map_err(locate)?;
        warnings.extend(global_warnings.into_iter().map(locate));
    }
    Ok(ParsedConfig { config, overrides: RawOverrides(overrides), scraping, warnings, lines })
}

/// Fills in `config.overrides`, adds their keys to `lines`, and returns warnings about skipped keys.
pub(super) fn apply_overrides(
    RawOverrides(overrides): RawOverrides,
    inherited: &Limits,
    config: &mut Config,
    lines: &mut BTreeMap<String, u64>,
) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    for RawSetting { tenant, key, text, line } in overrides {
        let Some(tenant) = tenant else { continue };
        let name = TenantId::new(&tenant).map_err(|reason| format!("line {line}: overrides: {reason}"))?;
        let limits = config.overrides.entry(name).or_insert_with(|| inherited.clone());
        let known_keys = keys_of(limits);
        if !known_keys.contains(&key) {
            let message = unknown_key_message(&key, &known_keys);
            // Reject a misspelt `retention_rules` or `retention_1h`: ignoring it could delete the samples that it was
            // meant to keep.
            if [RULES_KEY, "retention_1h"].iter().any(|name| strsim::damerau_levenshtein(&key, name) <= 2) {
                return Err(format!("line {line}: overrides of {tenant}: {message}"));
            }
            let mut warning = format!("line {line}: overrides of {tenant}: {message} (ignored)");
            // The default retention must not delete samples that a misspelt override was meant to keep.
            if resembles_retention(&key) && !lines.contains_key(&format!("overrides.{tenant}.retention")) {
                (limits.retention, limits.retention_1h) = (Duration::ZERO, Duration::ZERO);
                if !lines.contains_key(&format!("overrides.{tenant}.{RULES_KEY}")) {
                    limits.retention_rules = Default::default();
                }
                warning += "; the tenant's samples do not expire unless it sets retention";
            }
            warnings.push(warning);
            continue;
        }
        set_in(limits, &key, &text).map_err(|reason| format!("line {line}: overrides of {tenant}: {key}: {reason}"))?;
        lines.insert(format!("overrides.{tenant}.{key}"), line);
    }
    Ok(warnings)
}

fn resembles_retention(key: &str) -> bool {
    let is_close = |word: &str| word.contains("retention") || strsim::damerau_levenshtein(word, "retention") <= 2;
    key.to_lowercase().split(['_', '-', '.']).any(is_close)
}

/// The file's contents before variables are expanded and values parsed.
#[derive(Default)]
struct RawConfig {
    entries: Vec<RawSetting>,
    alerting: Alerting,
    external_labels: BTreeMap<String, String>,
    otlp: Otlp,
    scraping: RawScraping,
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
const STRUCTURED_KEYS: [&str; 7] =
    ["overrides", "alerting", "external_labels", "global", "scrape_configs", "scrape_config_files", "otlp"];

/// What to do instead, for the sections of a prometheus.yml that have no effect.
fn advice_for_ignored(section: &str) -> Option<&'static str> {
    Some(match section {
        "remote_write" => "samples are stored here and not sent on, so keep an agent for other receivers",
        "remote_read" => "queries read only what is stored here, so bring other data in with `metrolith import`",
        "storage" => "set limits.retention and limits.out_of_order_time_window instead",
        "tracing" | "runtime" => "remove it",
        _ => return None,
    })
}

fn parse_raw(text: &str) -> Result<RawConfig, String> {
    let mut known_keys = keys_of(&mut Config::default());
    let mut sections = Vec::new();
    Config::sections(&mut |name, _| sections.push(name));
    known_keys.extend(sections.iter().map(|name| (*name).to_owned()));
    known_keys.extend(STRUCTURED_KEYS.map(str::to_owned));
    let mut out = RawConfig::default();
    let text = syntax::without_empty_document(text);
    // A file of nothing but comments is an empty configuration.
    if text.split(['\n', '\r']).all(|line| line.trim().is_empty() || line.trim_start().starts_with('#')) {
        return Ok(out);
    }
    let visitor =
        ConfigVisitor { position: YamlScope::Top, known_keys: &known_keys, sections: &sections, out: &mut out };
    serde_saphyr::with_deserializer_from_str_with_options(text, syntax::options(), |de| visitor.deserialize(de))
        .map_err(|e| syntax::explain(&e))?;
    Ok(out)
}

/// The mapping that the visitor is currently in.
enum YamlScope {
    Top,
    Section(String),
    Overrides,
    Tenant(String),
}

struct ConfigVisitor<'w> {
    position: YamlScope,
    /// All dotted keys and section names, for suggestions.
    known_keys: &'w [String],
    sections: &'w [&'static str],
    out: &'w mut RawConfig,
}

impl<'de> DeserializeSeed<'de> for ConfigVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, de: D) -> Result<(), D::Error> {
        // An empty section parses as null.
        de.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for ConfigVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.position {
            YamlScope::Top => f.write_str("keys and values"),
            YamlScope::Section(name) => write!(f, "the settings of {name:?}"),
            YamlScope::Overrides => f.write_str("tenants"),
            YamlScope::Tenant(name) => write!(f, "the limits of tenant {name:?}"),
        }
    }

    fn visit_none<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, de: D) -> Result<(), D::Error> {
        de.deserialize_map(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<Spanned<String>>()? {
            let (line, key) = (key.referenced.line(), key.value);
            match &self.position {
                YamlScope::Top => self.top_level(key, line, &mut map)?,
                YamlScope::Section(section) => {
                    let key = format!("{section}.{}", canonical_name(&key));
                    self.setting(key, line, &mut map)?;
                }
                YamlScope::Overrides => map.next_value_seed(self.descend(YamlScope::Tenant(key)))?,
                YamlScope::Tenant(tenant) => {
                    let tenant = Some(tenant.clone());
                    let key = canonical_name(&key).to_owned();
                    // Skip the value of an unknown limit: in a Mimir file it may be a list or a map.
                    let text = match self.known_keys.contains(&format!("limits.{key}")) {
                        true if key == RULES_KEY => map.next_value::<Option<serde_json::Value>>()?.map(as_text),
                        true if LIST_SETTINGS.contains(&format!("limits.{key}").as_str()) => {
                            map.next_value::<Option<OneOrMany>>().map_err(|e| with_key(&key, &e))?.map(|list| list.0)
                        }
                        true => map.next_value::<Option<String>>().map_err(|e| with_key(&key, &e))?,
                        false => map.next_value::<IgnoredAny>().map(|_| Some(String::new()))?,
                    };
                    self.check_not_duplicate(tenant.as_ref(), &key, line)?;
                    // As in Mimir, null keeps the default.
                    self.out.entries.extend(text.map(|text| RawSetting { tenant, key, text, line }));
                }
            }
        }
        Ok(())
    }
}

/// Maps Mimir's name for a limit to Metrolith's.
pub(super) fn canonical_name(key: &str) -> &str {
    if key == "compactor_blocks_retention_period" { "retention" } else { key }
}

/// Settings whose value may be a YAML list.
const LIST_SETTINGS: [&str; 5] =
    ["join", "roles", "rule_files", "query.features", "limits.alertmanager_allowed_networks"];

/// The limit whose value is a list of maps.
const RULES_KEY: &str = "retention_rules";

/// Converts a structured value to the text that a flag would have.
fn as_text(value: serde_json::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// A string or a list of strings, joined for `SettingValue::set`.
#[derive(Default)]
struct OneOrMany(String);

impl<'de> Deserialize<'de> for OneOrMany {
    fn deserialize<D: Deserializer<'de>>(de: D) -> Result<Self, D::Error> {
        struct OneOrManyVisitor;
        impl<'de> Visitor<'de> for OneOrManyVisitor {
            type Value = OneOrMany;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a list of strings")
            }

            fn visit_str<E>(self, text: &str) -> Result<OneOrMany, E> {
                Ok(OneOrMany(text.to_owned()))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<OneOrMany, A::Error> {
                let mut texts = String::new();
                while let Some(text) = list.next_element::<String>()? {
                    texts.push_str(&text);
                    texts.push(LIST_SEPARATOR);
                }
                Ok(OneOrMany(texts))
            }
        }
        de.deserialize_any(OneOrManyVisitor)
    }
}

fn value_or_default<'de, A: MapAccess<'de>, T: Deserialize<'de> + Default>(map: &mut A) -> Result<T, A::Error> {
    Ok(map.next_value::<Option<T>>()?.unwrap_or_default())
}

/// Prefixes an error from the YAML library with the key.
fn with_key<E: serde::de::Error>(key: &str, error: &E) -> E {
    E::custom(format!("{key}: {error}"))
}

impl ConfigVisitor<'_> {
    /// Rejects a limit set under both its Mimir name and its Metrolith name. Otherwise one of the two values would
    /// silently decide which data is deleted.
    fn check_not_duplicate<E: serde::de::Error>(&self, tenant: Option<&String>, key: &str, line: u64) -> Result<(), E> {
        let is_same = |entry: &&RawSetting| entry.tenant.as_ref() == tenant && entry.key == key;
        match self.out.entries.iter().find(is_same) {
            Some(first) => Err(E::custom(format!("line {line}: {key} is already set in line {}", first.line))),
            None => Ok(()),
        }
    }

    fn descend(&mut self, position: YamlScope) -> ConfigVisitor<'_> {
        ConfigVisitor { position, known_keys: self.known_keys, sections: self.sections, out: self.out }
    }

    fn top_level<'de, A: MapAccess<'de>>(&mut self, key: String, line: u64, map: &mut A) -> Result<(), A::Error> {
        if let Some(advice) = advice_for_ignored(&key) {
            let value = map.next_value::<Option<IgnoredAny>>()?;
            self.out.warnings.extend(value.map(|_| format!("line {line}: {key} has no effect: {advice}")));
            return Ok(());
        }
        match key.as_str() {
            "alerting" => self.out.alerting = value_or_default(map)?,
            "external_labels" => self.out.external_labels = value_or_default(map)?,
            "otlp" => self.out.otlp = value_or_default(map)?,
            "global" => self.out.scraping.global = value_or_default(map)?,
            "scrape_configs" => self.out.scraping.jobs = value_or_default(map)?,
            "scrape_config_files" => self.out.scraping.files = value_or_default(map)?,
            "overrides" => return map.next_value_seed(self.descend(YamlScope::Overrides)),
            name if self.sections.contains(&name) => return map.next_value_seed(self.descend(YamlScope::Section(key))),
            _ => return self.setting(key, line, map),
        }
        self.out.lines.insert(key, line);
        Ok(())
    }

    fn setting<'de, A: MapAccess<'de>>(&mut self, key: String, line: u64, map: &mut A) -> Result<(), A::Error> {
        if ["scrape_interval", "scrape_timeout"].contains(&key.as_str()) {
            return Err(A::Error::custom(format!("line {line}: {key} belongs into global or into a job")));
        }
        if !self.known_keys.contains(&key) {
            return Err(A::Error::custom(format!("line {line}: {}", unknown_key_message(&key, self.known_keys))));
        }
        // A missing value is the empty string.
        let text = match LIST_SETTINGS.contains(&key.as_str()) {
            true => map.next_value::<Option<OneOrMany>>()?.unwrap_or_default().0,
            false if key.ends_with(RULES_KEY) => {
                map.next_value::<Option<serde_json::Value>>()?.map(as_text).unwrap_or_default()
            }
            false => map.next_value::<Option<String>>().map_err(|e| with_key(&key, &e))?.unwrap_or_default(),
        };
        self.check_not_duplicate(None, &key, line)?;
        self.out.entries.push(RawSetting { tenant: None, key, text, line });
        Ok(())
    }
}

/// Formats a value as a YAML scalar, quoted only where a plain one would be read differently.
pub(super) fn scalar(text: &str) -> String {
    let is_safe = |c: char| c.is_alphanumeric() || "_./".contains(c);
    let is_plain = text.chars().next().is_none_or(is_safe)
        && text.chars().all(|c| is_safe(c) || "-:,=*@+".contains(c))
        && !text.ends_with(':')
        && !text.eq_ignore_ascii_case("null");
    if is_plain { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}
