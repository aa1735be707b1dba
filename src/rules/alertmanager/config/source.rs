//! The texts of a configuration, from the operator's files or from a tenant's upload in Mimir's format.
//!
//! *Invariants:* a source does not depend on the directory that it was read from, so nodes with equal files agree.
//!
//! *Not here:* checking the settings (`compiled`).

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use glob::Pattern;
use serde_json::json;

use crate::alertmanager::section::{self, Section, Trust};
use metrolith_config::Limits;
use metrolith_config::yaml::{read_text, to_yaml};
use metrolith_model::cold::CollectTree;

const MAX_NAME_BYTES: usize = 255;

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Source {
    pub text: String,
    /// The name and the text of each template file. Later definitions replace earlier ones.
    pub templates: Vec<(String, String)>,
}

impl Source {
    /// Reads the operator's file, and the template files that it names. Blocks. The caller adds `path` to errors.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = File::open(path).and_then(read_text).map_err(|error| error.to_string())?;
        let patterns = section::read(&text, &Trust::operator(None), |top| {
            top.ignore_other_keys();
            top.parsed("templates", glob)
        });
        let directory = Pattern::escape(&path.parent().unwrap_or(path).to_string_lossy());
        let mut templates = Vec::new();
        for pattern in patterns? {
            let found = glob::glob(&Path::new(&directory).join(pattern.as_str()).to_string_lossy());
            for file in found.map_err(|error| format!("templates: {pattern}: {error}"))? {
                match file {
                    // A volume of Kubernetes also holds directories such as `..data`.
                    Ok(file) if file.is_dir() => {}
                    Ok(file) => {
                        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
                        templates.push((name, read_file(&file)?));
                    }
                    Err(error) if error.error().kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(format!("templates: {error}")),
                }
            }
        }
        Ok(Self { text, templates })
    }

    /// Reads the body of an upload, and checks it against the tenant's limits.
    pub fn from_upload(body: &[u8], limits: &Limits) -> Result<Self, String> {
        let check_size = |bytes| match limits.alertmanager_max_config_size_bytes.0 {
            limit if exceeds(bytes, limit) => {
                Err(format!("Alertmanager configuration is too big, limit: {limit} bytes"))
            }
            _ => Ok(()),
        };
        check_size(body.len())?;
        let source = read_text(body).map_err(|error| error.to_string()).and_then(|body| Self::parse_upload(&body));
        let source = source.map_err(|error| format!("error marshalling YAML Alertmanager config: {error}"))?;
        // Aliases can make the texts larger than the body.
        check_size(source.text.len() + source.templates.iter().map(|(_, text)| text.len()).sum::<usize>())?;
        source.check_upload(limits).map_err(|error| format!("error validating Alertmanager config: {error}"))?;
        Ok(source)
    }

    /// The body that uploads this source. It includes the secrets.
    pub fn to_upload(&self) -> Result<String, String> {
        let templates: BTreeMap<_, _> = self.templates.iter().cloned().collect_tree();
        to_yaml(&json!({"template_files": templates, "alertmanager_config": self.text})).map_err(|e| e.to_string())
    }

    /// The template files in the order in which they are parsed. An upload's `templates` only order its own files:
    /// those that it does not name come first.
    pub(super) fn templates_in_use(&self, top: &Section<'_>) -> Vec<(&str, &str)> {
        let mut files: Vec<_> = self.templates.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
        top.parsed("templates", |pattern| {
            if !top.trust().is_operator() {
                let name = pattern.trim_start_matches("./");
                check_file_name(name)?;
                let pattern = glob(name)?;
                files.sort_by_cached_key(|(name, _)| pattern.matches(name));
            }
            // Charts name a directory of templates that is often empty.
            if !pattern.contains(['*', '?', '[']) && !files.iter().any(|(name, _)| Path::new(pattern).ends_with(name)) {
                top.warn("templates", format_args!("templates: {pattern} does not exist"));
            }
            Ok(())
        });
        files
    }

    fn parse_upload(body: &str) -> Result<Self, String> {
        // The envelope names no files, so the trust has no effect.
        section::read(body, &Trust::operator(None), |top| {
            if top.keys().any(|key| key == "route") {
                top.ignore_other_keys();
                top.fail("route", "indent the configuration below a first line `alertmanager_config: |`");
            }
            let templates = top.text_map("template_files").into_iter().collect();
            Self { text: top.text("alertmanager_config").unwrap_or_default(), templates }
        })
    }

    fn check_upload(&self, limits: &Limits) -> Result<(), String> {
        if self.text.is_empty() {
            return Err("configuration provided is empty, if you'd like to remove your configuration please use the \
                        delete configuration endpoint"
                .into());
        }
        let (count, limit) = (self.templates.len(), limits.alertmanager_max_templates_count);
        if exceeds(count, limit) {
            return Err(format!("too many templates in the configuration: {count} (limit: {limit})"));
        }
        let limit = limits.alertmanager_max_template_size_bytes.0;
        for (name, text) in &self.templates {
            check_file_name(name)?;
            if exceeds(text.len(), limit) {
                return Err(format!("template {name} is too big: {} bytes (limit: {limit} bytes)", text.len()));
            }
        }
        Ok(())
    }
}

/// Omits the text, which holds secrets.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").finish_non_exhaustive()
    }
}

fn read_file(path: &Path) -> Result<String, String> {
    File::open(path).and_then(read_text).map_err(|error| format!("reading {}: {error}", path.display()))
}

/// Reads a pattern as Go does, where `**` means `*`, and `^` negates a class.
fn glob(pattern: &str) -> Result<Pattern, String> {
    let mut chars: Vec<char> = pattern.replace("[^", "[!").chars().collect();
    chars.dedup_by(|a, b| (*a, *b) == ('*', '*'));
    Pattern::new(&String::from_iter(chars))
        .map_err(|error| format!("templates: {pattern:?} is not a valid pattern: {}", error.msg))
}

fn check_file_name(name: &str) -> Result<(), String> {
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("a template name has more than {MAX_NAME_BYTES} bytes"));
    }
    if matches!(name, "" | "." | "..") || name.contains(['/', '\\']) {
        return Err(format!("invalid template name {name:?}: the template name cannot contain any path"));
    }
    Ok(())
}

/// A limit of 0 is none.
fn exceeds(amount: usize, limit: u64) -> bool {
    limit != 0 && amount as u64 > limit
}
