//! Parses a YAML configuration file key by key, tracking line numbers.
//!
//! *Invariants:* a key that is neither a setting nor a section is rejected. Only inside `overrides` is an unknown limit
//! skipped with a warning, so that Mimir runtime files load.
//!
//! *Not here:* range checks (`Config::validate`).

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

use super::alerting::Alerting;
use super::environment::{Variables, expand};
use super::section::Section;
use super::value::NEXT_TEXT;
use super::{Config, keys_of, set_in, unknown};
use crate::model::TenantId;

#[derive(Debug)]
pub(super) struct File {
    pub config: Config,
    /// Warnings about skipped keys.
    pub warnings: Vec<String>,
    /// The line number of each key.
    pub lines: BTreeMap<String, u64>,
}

/// Reads a whole file; the error names the line.
pub(super) fn read(text: &str, variables: Variables<'_>) -> Result<File, String> {
    let Found { mut entries, mut alerting, mut external_labels, mut lines } = found(text)?;
    for Entry { key, text, line, .. } in &mut entries {
        *text = expand(text, variables).map_err(|what| format!("line {line}: {key}: {what}"))?;
    }
    for file in alerting.files_mut() {
        let text = expand(&file.display().to_string(), variables);
        *file = text.map_err(|what| format!("line {}: alerting: {what}", lines["alerting"]))?.into();
    }
    let others = alerting.texts_mut().into_iter().map(|text| ("alerting", text));
    for (key, text) in others.chain(external_labels.values_mut().map(|text| ("external_labels", text))) {
        *text = expand(text, variables).map_err(|what| format!("line {}: {key}: {what}", lines[key]))?;
    }
    let mut config = Config { alerting, external_labels, ..Config::default() };
    let mut warnings = Vec::new();
    let (overrides, settings): (Vec<_>, Vec<_>) = entries.into_iter().partition(|e| e.tenant.is_some());
    for Entry { key, text, line, .. } in settings {
        config.set(&key, &text).map_err(|what| format!("line {line}: {key}: {what}"))?;
        lines.insert(key, line);
    }
    // Apply overrides last: they start from the file's `limits`, wherever that section appears.
    for Entry { tenant, key, text, line } in overrides {
        let Some(tenant) = tenant else { continue };
        let name = TenantId::new(&tenant).map_err(|what| format!("line {line}: overrides: {what}"))?;
        let limits = config.overrides.entry(name).or_insert_with(|| config.limits.clone());
        let known = keys_of(limits);
        if !known.contains(&key) {
            warnings.push(format!("line {line}: overrides of {tenant}: {} (ignored)", unknown(&key, &known)));
            continue;
        }
        set_in(limits, &key, &text).map_err(|what| format!("line {line}: overrides of {tenant}: {key}: {what}"))?;
        lines.insert(format!("overrides.{tenant}.{key}"), line);
    }
    Ok(File { config, warnings, lines })
}

/// The file's contents before variables are expanded and values parsed.
#[derive(Default)]
struct Found {
    entries: Vec<Entry>,
    alerting: Alerting,
    external_labels: BTreeMap<String, String>,
    /// Line numbers of `alerting` and `external_labels`, which have no entries.
    lines: BTreeMap<String, u64>,
}

/// One scalar of the file.
struct Entry {
    /// Set below `overrides.<tenant>`; `key` is then a limit's name.
    tenant: Option<String>,
    key: String,
    text: String,
    line: u64,
}

/// A hint for programmers that the YAML library appends to duplicate key errors.
const FOR_PROGRAMMERS: &str = ", set DuplicateKeyPolicy in Options if acceptable";

fn found(text: &str) -> Result<Found, String> {
    let mut known = keys_of(&mut Config::default());
    let mut groups = Vec::new();
    Config::groups(&mut |name, _| groups.push(name));
    known.extend(groups.iter().map(|name| (*name).to_owned()));
    known.extend(["overrides", "alerting", "external_labels"].map(str::to_owned));
    let mut out = Found::default();
    // A file of nothing but comments is an empty configuration.
    if text.split(['\n', '\r']).all(|line| line.trim().is_empty() || line.trim_start().starts_with('#')) {
        return Ok(out);
    }
    let walk = Walk { place: Place::Top, known: &known, groups: &groups, out: &mut out };
    serde_saphyr::with_deserializer_from_str(text, |de| walk.deserialize(de))
        .map_err(|e| said_once(&e.without_snippet().to_string().replace(FOR_PROGRAMMERS, "")))?;
    Ok(out)
}

/// Removes the location that the library appends if the error already starts with a line number.
fn said_once(error: &str) -> String {
    let place = error.rfind(" at line ").filter(|_| error.starts_with("line "));
    place.map_or(error, |at| &error[..at]).to_owned()
}

/// The mapping that the visitor is currently in.
enum Place {
    Top,
    Group(String),
    Overrides,
    Tenant(String),
}

struct Walk<'w> {
    place: Place,
    /// Every dotted key, and the groups, for suggestions.
    known: &'w [String],
    groups: &'w [&'static str],
    out: &'w mut Found,
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, de: D) -> Result<(), D::Error> {
        // An empty section parses as null.
        de.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            Place::Top => f.write_str("keys and values"),
            Place::Group(name) => write!(f, "the settings of {name:?}"),
            Place::Overrides => f.write_str("tenants"),
            Place::Tenant(name) => write!(f, "the limits of tenant {name:?}"),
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
            match &self.place {
                Place::Top if key == "overrides" => map.next_value_seed(self.down(Place::Overrides))?,
                Place::Top if key == "alerting" => {
                    self.out.lines.insert(key, line);
                    self.out.alerting = map.next_value::<Option<Alerting>>()?.unwrap_or_default();
                }
                Place::Top if key == "external_labels" => {
                    self.out.lines.insert(key, line);
                    self.out.external_labels = map.next_value::<Option<BTreeMap<_, _>>>()?.unwrap_or_default();
                }
                Place::Top if self.groups.contains(&key.as_str()) => {
                    map.next_value_seed(self.down(Place::Group(key)))?;
                }
                Place::Top => self.setting(key, line, &mut map)?,
                Place::Group(group) => {
                    let key = format!("{group}.{}", own_name(&key));
                    self.setting(key, line, &mut map)?;
                }
                Place::Overrides => map.next_value_seed(self.down(Place::Tenant(key)))?,
                Place::Tenant(tenant) => {
                    let tenant = Some(tenant.clone());
                    let key = own_name(&key).to_owned();
                    // Mimir has limits that are lists and maps.
                    let text = match self.known.contains(&format!("limits.{key}")) {
                        true => map.next_value::<Option<String>>().map_err(|e| named(&key, &e))?.unwrap_or_default(),
                        false => map.next_value::<IgnoredAny>().map(|_| String::new())?,
                    };
                    self.check_once(tenant.as_ref(), &key, line)?;
                    self.out.entries.push(Entry { tenant, key, text, line });
                }
            }
        }
        Ok(())
    }
}

/// Maps Mimir's name for a limit to Metrolith's.
fn own_name(key: &str) -> &str {
    if key == "compactor_blocks_retention_period" { "retention" } else { key }
}

/// Settings that may be lists.
const LISTS: [&str; 2] = ["rule_files", "query.features"];

/// A string or a list of strings, joined for `Value::set`.
#[derive(Default)]
struct OneOrMany(String);

impl<'de> Deserialize<'de> for OneOrMany {
    fn deserialize<D: Deserializer<'de>>(de: D) -> Result<Self, D::Error> {
        struct Texts;
        impl<'de> Visitor<'de> for Texts {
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
                    texts.push(NEXT_TEXT);
                }
                Ok(OneOrMany(texts))
            }
        }
        de.deserialize_any(Texts)
    }
}

/// Prefixes an error from the YAML library with the key.
fn named<E: serde::de::Error>(key: &str, why: &E) -> E {
    E::custom(format!("{key}: {why}"))
}

impl Walk<'_> {
    /// Rejects a limit set under both of its names; otherwise one would silently decide which data is deleted.
    fn check_once<E: serde::de::Error>(&self, tenant: Option<&String>, key: &str, line: u64) -> Result<(), E> {
        let is_same = |entry: &&Entry| entry.tenant.as_ref() == tenant && entry.key == key;
        match self.out.entries.iter().find(is_same) {
            Some(first) => Err(E::custom(format!("line {line}: {key} is set in line {}, too", first.line))),
            None => Ok(()),
        }
    }

    fn down(&mut self, place: Place) -> Walk<'_> {
        Walk { place, known: self.known, groups: self.groups, out: self.out }
    }

    fn setting<'de, A: MapAccess<'de>>(&mut self, key: String, line: u64, map: &mut A) -> Result<(), A::Error> {
        if !self.known.contains(&key) {
            return Err(A::Error::custom(format!("line {line}: {}", unknown(&key, self.known))));
        }
        // A missing value is the empty string.
        let text = match LISTS.contains(&key.as_str()) {
            true => map.next_value::<Option<OneOrMany>>()?.unwrap_or_default().0,
            false => map.next_value::<Option<String>>().map_err(|e| named(&key, &e))?.unwrap_or_default(),
        };
        self.check_once(None, &key, line)?;
        self.out.entries.push(Entry { tenant: None, key, text, line });
        Ok(())
    }
}
