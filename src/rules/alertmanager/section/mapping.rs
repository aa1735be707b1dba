//! The typed settings of one YAML mapping.
//!
//! *Invariants:* getters do not fail. They record the error and return nothing, so that one pass finds all errors.
//!
//! *Not here:* `http_config` (`http`).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::reading::Reading;
use super::trust::Trust;
use metrolith_config::http::Secret;
use metrolith_config::syntax::explain;
use metrolith_config::unknown_key_message;
use metrolith_config::yaml::{self, Dialect, Entry, Node, Use, YamlDecoder, YamlKind, YamlNode};
use metrolith_model::cold::CollectTree;
use metrolith_model::time::parse_duration_ms;

/// Estimated memory of one route, integration or time interval, besides its texts.
const ITEM_BYTES: usize = 4 << 10;
/// A longer unknown key is no misspelled one.
const MAX_KEY_BYTES: usize = 32;
/// Aliases may add this much to a document.
const MAX_ALIASED_BYTES: usize = 8 << 20;

/// A secret, or the file that holds it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum SecretSource {
    Text(Secret),
    File(PathBuf),
}

/// A mapping. Null counts as a missing value. Dropping a section reports the keys that nobody has asked for.
pub(crate) struct Section<'a> {
    node: Option<&'a Node>,
    line: usize,
    entries: BTreeMap<&'a str, Entry<'a>>,
    asked: RefCell<BTreeSet<String>>,
    trust: &'a Trust,
    reading: &'a RefCell<Reading>,
}

/// Passes the top level of a YAML text to `reader`, and returns its result unless an error was recorded.
pub(crate) fn read<T>(text: &str, trust: &Trust, reader: impl FnOnce(&Section<'_>) -> T) -> Result<T, String> {
    let documents = yaml::parse_bounded(text, Dialect::Go, MAX_ALIASED_BYTES)?;
    let reading = RefCell::<Reading>::default();
    if documents.has_more() {
        reading.borrow_mut().warnings.push("only the first YAML document is read: remove the `---` after it");
    }
    if let Some(warning) = documents.curly_quotes() {
        reading.borrow_mut().warnings.push(&warning);
    }
    let value = reader(&Section::new(documents.first(), 1, trust, &reading));
    reading.into_inner().error().map_or(Ok(value), |error| Err(yaml::with_false_space(text, error)))
}

/// Reads a YAML text as JSON.
pub fn to_json(text: &str) -> Result<Value, String> {
    Ok(yaml::parse_bounded(text, Dialect::Go, MAX_ALIASED_BYTES)?.first().map_or(Ok(Value::Null), yaml::from_node)?)
}

impl<'a> Section<'a> {
    fn new(node: Option<&'a Node>, line: usize, trust: &'a Trust, reading: &'a RefCell<Reading>) -> Self {
        let entries = node.map_or(Ok(Vec::new()), |node| node.merged_entries()).map_err(String::from);
        let entries = entries.inspect_err(|error| reading.borrow_mut().malformed.push(error)).unwrap_or_default();
        let entries = entries.into_iter().map(|entry| (entry.key, entry)).collect_tree();
        Self { node, line, entries, asked: RefCell::default(), trust, reading }
    }

    pub(crate) fn trust(&self) -> &'a Trust {
        self.trust
    }

    /// All keys, sorted. Listing them does not count as asking for them.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &'a str> {
        self.entries.keys().copied()
    }

    pub(crate) fn ignore_other_keys(&self) {
        self.asked.borrow_mut().extend(self.keys().map(str::to_owned));
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn is_mapping(&self, key: &str) -> bool {
        self.get(key).is_some_and(|node| matches!(node.kind, YamlKind::Map(_)))
    }

    pub(crate) fn text(&self, key: &str) -> Option<String> {
        self.text_of(key, self.get(key)?).map(str::to_owned)
    }

    pub(crate) fn boolean(&self, key: &str) -> Option<bool> {
        self.typed(key, YamlDecoder::boolean, "true or false")
    }

    pub(crate) fn int(&self, key: &str) -> Option<i64> {
        self.typed(key, YamlDecoder::int, "a whole number without quotes")
    }

    pub(crate) fn duration_ms(&self, key: &str) -> Option<i64> {
        // Go counts nanoseconds. Its limit also keeps sums of times and durations from overflowing.
        let duration = parse_duration_ms(&self.text(key)?).ok().filter(|ms| *ms <= i64::MAX / 1_000_000);
        duration.or_else(|| self.expected(key, "a duration such as 30s or 1h30m"))
    }

    pub(crate) fn texts(&self, key: &str) -> Vec<String> {
        self.parsed(key, |text| Ok(text.to_owned()))
    }

    /// Parses each text of a list. An error has the line of its item, and ends the list.
    pub(crate) fn parsed<T>(&self, key: &str, mut parse: impl FnMut(&str) -> Result<T, String>) -> Vec<T> {
        let items = self.items(key).iter().filter(|item| !item.is_null());
        let parse_item = |item: &'a Node| {
            parse(self.text_of(key, item)?).map_err(|error| self.fail_at(item.position.line, &error)).ok()
        };
        items.map_while(parse_item).collect()
    }

    pub(crate) fn text_map(&self, key: &str) -> BTreeMap<String, String> {
        self.map(key, |map, name| map.text(name).unwrap_or_default())
    }

    /// Reads a mapping whose keys the user chooses.
    pub(crate) fn map<T>(&self, key: &str, read: impl Fn(&Self, &str) -> T) -> BTreeMap<String, T> {
        let map = self.section_or_empty(key);
        map.keys().map(|name| (name.to_owned(), read(&map, name))).collect_tree()
    }

    pub(crate) fn json(&self, key: &str) -> Option<Value> {
        let value = yaml::from_node(self.get(key)?).map_err(String::from);
        value.map_err(|error| self.reading.borrow_mut().malformed.push(&error)).ok()
    }

    pub(crate) fn section(&self, key: &str) -> Option<Self> {
        self.has(key).then(|| self.section_or_empty(key))
    }

    pub(crate) fn section_or_empty(&self, key: &str) -> Self {
        Self::new(self.get(key), self.line_of(key), self.trust, self.reading)
    }

    /// The mappings of a list. An item that is only a dash is an error: read as empty, it would match or mute all.
    pub(crate) fn sections(&self, key: &str) -> Vec<Self> {
        let items = self.items(key);
        if let Some(empty) = items.iter().find(|item| item.is_null()) {
            self.fail_at(empty.position.line, &format_args!("{key} has an empty item: remove its dash"));
        }
        if !self.reserve(items.len() * ITEM_BYTES) {
            return Vec::new();
        }
        let items = items.iter().filter(|item| !item.is_null());
        items.map(|item| Self::new(Some(item), item.position.line, self.trust, self.reading)).collect()
    }

    /// The length of a list, without reading its items.
    pub(crate) fn count(&self, key: &str) -> usize {
        self.items(key).len()
    }

    /// The total length of the lists in this section.
    pub(crate) fn listed_items(&self) -> usize {
        let length = |node: &Node| if let YamlKind::List(items) = &node.kind { items.len() } else { 0 };
        self.entries.values().map(|entry| length(entry.value)).sum()
    }

    /// An empty secret counts as missing.
    pub(crate) fn secret(&self, key: &str) -> Option<Secret> {
        let text = self.text(key).filter(|text| !text.is_empty())?;
        self.hide(key, self.get(key)?);
        Some(Secret(text))
    }

    /// Reads a value of a type that `config` defines.
    pub(super) fn deserialize<T: DeserializeOwned>(&self, key: &str) -> Option<(T, Vec<Use<'a>>)> {
        let read = yaml::from_node_with_uses(self.get(key)?).map_err(|e| explain(e.at(self.line_of(key), key)));
        let (value, uses) = read.map_err(|error| self.reading.borrow_mut().malformed.push(&error)).ok()?;
        for &Use { key, node, type_name } in &uses {
            match type_name {
                "Secret" => self.hide(key, node),
                "bool" => {
                    let flag = yaml::from_node::<bool>(node).map(|flag| (Arc::as_ptr(node), flag.into()));
                    self.reading.borrow_mut().typed.extend(flag);
                }
                _ => {}
            }
        }
        Some((value, uses))
    }

    pub(crate) fn file(&self, key: &str) -> Option<PathBuf> {
        let path = self.text(key).filter(|path| !path.is_empty())?;
        self.resolve(Path::new(&path), || (key, self.line_of(key)))
    }

    /// `place` gives the key and the line for an error.
    pub(super) fn resolve<'k>(&self, path: &Path, place: impl Fn() -> (&'k str, usize)) -> Option<PathBuf> {
        let refuse = |advice| {
            let (key, line) = place();
            // As malformed, so that no error follows about the value that is then missing.
            self.reading.borrow_mut().malformed.push(&format!("line {line}: setting {key} is not allowed: {advice}"));
        };
        let path = self.trust.resolve(path).map_err(refuse).ok()?;
        self.reading.borrow_mut().files.insert(path.clone());
        Some(path)
    }

    /// The files that the whole document has named so far.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        self.reading.borrow().files.iter().cloned().collect()
    }

    /// Reads `key` and `key_file`.
    pub(crate) fn secret_or_file(&self, key: &str) -> Option<SecretSource> {
        let (text, file) = (self.secret(key), self.file(&format!("{key}_file")));
        if text.is_some() && file.is_some() {
            self.fail(key, format_args!("at most one of {key} & {key}_file must be configured"));
        }
        text.map(SecretSource::Text).or(file.map(SecretSource::File))
    }

    /// A text that [`Self::check_templates`] will check.
    pub(crate) fn template(&self, key: &str, default: &str) -> String {
        let Some((node, text)) = self.get(key).zip(self.text(key)) else { return default.to_owned() };
        self.reading.borrow_mut().templates.push((format!("line {}: {key}", self.line_of(key)), Arc::clone(node)));
        text
    }

    /// Records an error in the line of `key`, or else of the section.
    pub(crate) fn fail(&self, key: &str, message: impl Display) {
        self.fail_at(self.line_of(key), &message);
    }

    pub(crate) fn warn(&self, key: &str, message: impl Display) {
        self.warn_at(self.line_of(key), &message);
    }

    pub(super) fn warn_at(&self, line: usize, message: &dyn Display) {
        self.reading.borrow_mut().warnings.push(&format!("line {line}: {message}"));
    }

    /// Counts memory that the compiled configuration needs. If it is too much, records an error and returns false.
    pub(crate) fn reserve(&self, bytes: usize) -> bool {
        let mut reading = self.reading.borrow_mut();
        let fits = |bytes| bytes <= self.trust.max_bytes();
        let before = reading.reserved_bytes;
        reading.reserved_bytes = before.saturating_add(bytes);
        if fits(before) && !fits(reading.reserved_bytes) {
            reading.malformed.push(&format!(
                "line {}: the configuration needs more than {} MiB of memory: use fewer routes, \
                 receivers or complex regular expressions",
                self.line,
                self.trust.max_bytes() >> 20
            ));
        }
        fits(reading.reserved_bytes)
    }

    /// The memory that the whole document has reserved so far.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.reading.borrow().reserved_bytes
    }

    /// How many invalid settings the whole document has so far.
    pub(crate) fn failures(&self) -> usize {
        self.reading.borrow().invalid.0.len()
    }

    /// The approximate size of all settings in this section.
    pub(crate) fn bytes(&self) -> usize {
        self.node.and_then(|node| node.expanded_bytes(usize::MAX)).unwrap_or(0)
    }

    /// Warns of each templated setting, read so far in the whole document, that `check` refuses.
    pub(crate) fn check_templates(&self, check: &dyn Fn(&str) -> Result<(), String>) {
        let Reading { templates, warnings, .. } = &mut *self.reading.borrow_mut();
        for (place, node) in templates {
            if let Err(error) = check(node.text().unwrap_or_default()) {
                warnings.push(&format!("{place}: {error}"));
            }
        }
    }

    /// The warnings of the whole document so far.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.reading.borrow().warnings.0.clone()
    }

    /// The section without the secrets read so far. Omits the keys `unread`.
    pub(crate) fn redacted(&self, unread: &[&str]) -> Result<Value, String> {
        let reading = self.reading.borrow();
        let mut value =
            self.node.map_or(Ok(Value::Null), |node| node.json(&|node, text| reading.redacted(node, text)))?;
        if let Value::Object(entries) = &mut value {
            entries.retain(|key, _| !unread.contains(&key.as_str()));
        }
        Ok(value)
    }

    fn get(&self, key: &str) -> Option<&'a Node> {
        self.asked.borrow_mut().insert(key.to_owned());
        self.entries.get(key).map(|entry| entry.value).filter(|node| !node.is_null())
    }

    pub(super) fn line_of(&self, key: &str) -> usize {
        self.entries.get(key).map_or(self.line, |entry| entry.line)
    }

    fn items(&self, key: &str) -> &'a [Node] {
        let items = self.get(key).map_or(Ok(&[][..]), |node| node.items());
        items.map_err(|e| self.malformed(key, &format!("{key}: {}", e.reason))).unwrap_or_default()
    }

    fn text_of(&self, key: &str, node: &'a YamlNode) -> Option<&'a str> {
        node.text().map_err(|e| self.malformed(key, &format!("{key}: {}", e.reason))).ok()
    }

    fn typed<T>(&self, key: &str, decode: fn(&mut YamlDecoder, Option<&Node>) -> T, expected: &str) -> Option<T>
    where
        T: Copy + Into<Value>,
    {
        let (node, mut decoder) = (self.get(key)?, YamlDecoder::default());
        let value = decode(&mut decoder, Some(node));
        // The decoder's error quotes the value.
        decoder.finish().ok().or_else(|| self.expected(key, expected))?;
        self.reading.borrow_mut().typed.insert(Arc::as_ptr(node), value.into());
        Some(value)
    }

    fn hide(&self, key: &str, node: &Node) {
        let (line, text) = (node.position.line, node.text().unwrap_or_default());
        if text == "<secret>" {
            self.fail_at(line, &format_args!("{key} is <secret>, as the status shows it: put the real value back"));
        }
        if text.contains("${") {
            self.warn_at(
                line,
                &format_args!("{key}: ${{NAME}} is not expanded: give the value, or use a *_file setting"),
            );
        }
        self.reading.borrow_mut().secrets.extend((!text.is_empty()).then_some(Arc::as_ptr(node)));
    }

    fn expected<T>(&self, key: &str, what: &str) -> Option<T> {
        self.malformed(key, &format!("{key}: expected {what}"));
        None
    }

    fn malformed(&self, key: &str, message: &str) {
        self.reading.borrow_mut().malformed.push(&format!("line {}: {message}", self.line_of(key)));
    }

    pub(super) fn fail_at(&self, line: usize, message: &dyn Display) {
        self.reading.borrow_mut().invalid.push(&format!("line {line}: {message}"));
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        let asked = self.asked.take();
        for Entry { key, value, .. } in self.entries.values().filter(|entry| !asked.contains(entry.key)) {
            if self.reading.borrow().malformed.is_full() {
                break;
            }
            // In `{password:abc}` and `{password: a,bc}`, the key holds a secret.
            let is_name = key.len() <= MAX_KEY_BYTES && !key.contains([':', '=', ' ']) && !value.is_null();
            match is_name {
                true => self.malformed(key, &unknown_key_message(key, &Vec::from_iter(&asked))),
                false => self.malformed(key, "unknown key: check its spelling, and the colon and space after it"),
            }
        }
    }
}
