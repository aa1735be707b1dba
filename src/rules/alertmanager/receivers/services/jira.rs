//! Jira: creates, updates, resolves and reopens the issue whose label stands for the group.
//!
//! *Invariants:* every attempt begins with a search for that label, so a retry opens no second issue.
//!
//! *Not here:* when an attempt is repeated (`alerting::alertmanager`).

use std::sync::Arc;

use hyper::Method;
use hyper::header::{ACCEPT_LANGUAGE, HeaderValue};
use serde_json::{Value, json};
use url::Url;

use crate::alertmanager::receivers::attempt::{Attempt, Verdict};
use crate::alertmanager::receivers::call::{Call, Service};
use crate::alertmanager::receivers::globals::Globals;
use crate::alertmanager::receivers::render::{Field, Fields, MAX_ITEMS, Object, Rendering, field};
use crate::alertmanager::receivers::settings::{endpoint, url};
use crate::alertmanager::receivers::structured::{TreeError, path_segment, read_tree, render_tree};
use crate::alertmanager::section::Section;
use metrolith_model::cold::ColdSort;

const MAX_NAME_CHARS: usize = 255;
const MAX_DESCRIPTION_CHARS: usize = 32_767;
const MAX_FIELDS_BYTES: usize = 1 << 20;
const NAMES: &[Field] = &[field("project"), field("issue_type"), field("priority").or("jira.default.priority")];

pub(crate) struct Jira {
    api_url: Arc<str>,
    search_url: String,
    names: Fields,
    summary: Text,
    description: Text,
    labels: Vec<String>,
    fields: Option<Value>,
    reopen_transition: String,
    resolve_transition: String,
    wont_fix_resolution: String,
    reopen_minutes: i64,
}

/// A field that people may edit, which an update would undo.
struct Text {
    key: &'static str,
    source: String,
    default: String,
    is_updated: bool,
}

impl Text {
    /// Reads a template, or a mapping with `template` and `enable_update`.
    fn read(section: &Section, key: &'static str) -> Self {
        let default = format!("{{{{ template \"jira.default.{key}\" . }}}}");
        if !section.is_mapping(key) {
            return Self { key, source: section.template(key, &default), default, is_updated: true };
        }
        let own = section.section_or_empty(key);
        let is_updated = own.boolean("enable_update").unwrap_or(true);
        Self { key, source: own.template("template", &default), default, is_updated }
    }

    fn render(&self, rendering: &Rendering, max_chars: usize) -> String {
        rendering.text(self.key, [&self.source, &self.default], max_chars)
    }
}

impl Jira {
    pub(crate) fn read(section: &Section, globals: &Globals) -> Self {
        let api_url = url(section, "api_url", &globals.jira_api_url);
        if api_url.is_empty() {
            section.fail("api_url", "no global Jira Cloud URL set: set api_url or jira_api_url");
        }
        let names = Fields::read(section, NAMES);
        if let Some(key) = ["project", "issue_type"].iter().find(|key| !names.has(key)) {
            section.fail(key, format!("missing {key} in jira_config"));
        }
        let labels = section.texts("labels");
        if labels.len() > MAX_ITEMS {
            section.fail("labels", format!("at most {MAX_ITEMS} labels are allowed"));
        }
        let fields = read_tree(section, "fields");
        if fields.as_ref().is_some_and(|fields| !fields.is_object()) {
            section.fail("fields", "fields: expected a mapping");
        }
        let text = |key| section.text(key).unwrap_or_default();
        Self {
            search_url: search_url(section, &api_url),
            api_url,
            names,
            summary: Text::read(section, "summary"),
            description: Text::read(section, "description"),
            labels,
            fields,
            reopen_transition: text("reopen_transition"),
            resolve_transition: text("resolve_transition"),
            wont_fix_resolution: text("wont_fix_resolution"),
            reopen_minutes: section.duration_ms("reopen_duration").unwrap_or(0) / 60_000,
        }
    }

    /// The query for the group's issue: an open one, or one that may be reopened.
    fn jql(&self, project: &str, label: &str, is_firing: bool) -> String {
        let mut terms = Vec::new();
        if !self.wont_fix_resolution.is_empty() {
            terms.push(format!("(resolution is EMPTY or resolution != {})", json!(self.wont_fix_resolution)));
        }
        terms.push(match is_firing && !self.reopen_transition.is_empty() && self.reopen_minutes > 0 {
            true => format!("(resolutiondate is EMPTY OR resolutiondate >= -{}m)", self.reopen_minutes),
            false => "statusCategory != Done".to_owned(),
        });
        terms.extend([format!("project={}", json!(project)), format!("labels={}", json!(label))]);
        format!("{} order by status ASC,resolutiondate DESC", terms.join(" and "))
    }

    /// The fields of the issue, without its summary and description.
    fn fixed_fields(&self, rendering: &Rendering, names: &Object, label: String) -> Object {
        let render_label = |source: &String| rendering.text("labels", [source, ""], MAX_NAME_CHARS);
        // The service rejects an empty label.
        let mut labels: Vec<_> = self.labels.iter().map(render_label).filter(|label| !label.is_empty()).collect();
        labels.push(label);
        labels.cold_sort();
        let mut fields = Object::default()
            .with("project", json!({"key": names.text("project")}))
            .with("issuetype", json!({"name": names.text("issue_type")}))
            .with("labels", labels);
        if !names.text("priority").is_empty() {
            fields.set("priority", json!({"name": names.text("priority")}));
        }
        match self.fields.as_ref().map(|tree| render_tree(&rendering.renderer, tree, MAX_FIELDS_BYTES)) {
            Some(Ok(Value::Object(custom))) => fields.0.extend(custom),
            Some(Err(TreeError::Template(error))) => rendering.note_error("fields", &error),
            Some(Err(TreeError::TooLarge)) => rendering.note_error("fields", "they are too large"),
            _ => {}
        }
        fields
    }

    /// Version 3 of the API takes a document in place of a text.
    fn description(&self, rendering: &Rendering) -> Option<Value> {
        let text = self.description.render(rendering, MAX_DESCRIPTION_CHARS);
        if !self.api_url.trim_end_matches('/').ends_with("/3") {
            return (!text.is_empty()).then(|| text.into());
        }
        let text = Some(text.trim()).filter(|text| !text.is_empty())?;
        let paragraph = json!({"type": "paragraph", "content": [{"type": "text", "text": text}]});
        let document = serde_json::from_str(text).ok().filter(Value::is_object);
        Some(document.unwrap_or_else(|| json!({"type": "doc", "version": 1, "content": [paragraph]})))
    }
}

/// The cloud has given up the route of the data centre's version.
fn search_url(section: &Section, api_url: &str) -> String {
    let is_cloud = match section.text("api_type").as_deref().unwrap_or("auto") {
        "auto" => Url::parse(api_url).is_ok_and(|url| url.authority().ends_with("atlassian.net")),
        "cloud" => true,
        "datacenter" => false,
        _ => {
            section.fail("api_type", "unknown api_type on jira_config, must be auto, cloud or datacenter");
            false
        }
    };
    match is_cloud {
        true => endpoint(api_url, "search/jql").replacen("/rest/api/2/", "/rest/api/3/", 1),
        false => endpoint(api_url, "search"),
    }
}

impl Service for Jira {
    fn render(&self, rendering: &Rendering) -> Result<Vec<Call>, String> {
        let names = self.names.render(rendering);
        let label = format!("ALERT{{{}}}", rendering.incident_key());
        let is_firing = rendering.data.is_firing();
        let jql = self.jql(names.text("project"), &label, is_firing);
        let mut created = self.fixed_fields(rendering, &names, label);
        let mut updated = created.clone();
        let summary = Some(self.summary.render(rendering, MAX_NAME_CHARS).into());
        for (text, value) in [(&self.summary, summary), (&self.description, self.description(rendering))] {
            let Some(value) = value.filter(|_| !created.0.contains_key(text.key)) else { continue };
            if text.is_updated {
                updated.set(text.key, value.clone());
            }
            created.set(text.key, value);
        }
        let change = Change {
            issues_url: endpoint(&self.api_url, "issue"),
            is_firing,
            created: Object::default().with("fields", created).into_json(),
            updated: Object::default().with("fields", updated).into_json(),
            transition: if is_firing { &self.reopen_transition } else { &self.resolve_transition }.clone(),
        };
        let search = json!({"jql": jql, "maxResults": 2, "fields": ["status"]}).to_string();
        Ok(vec![call(Method::POST, &self.search_url, search).then(move |found| change.after_search(found))])
    }
}

/// What a notification does to the group's issue.
struct Change {
    issues_url: String,
    is_firing: bool,
    /// The bodies for a new issue, and for one that exists.
    created: String,
    updated: String,
    /// The name of the transition that brings the issue into the group's state. Empty for none.
    transition: String,
}

impl Change {
    fn after_search(&self, found: &Value) -> Result<Vec<Call>, Attempt> {
        let Some(issue) = list(found, "issues")?.first() else {
            let confirm = |created: &Value| created.get("key").map(|_| Vec::new()).ok_or_else(|| unexpected("key"));
            let create = || call(Method::POST, &self.issues_url, self.created.clone()).then(confirm);
            return Ok(self.is_firing.then(create).into_iter().collect());
        };
        let key = issue["key"].as_str().ok_or_else(|| unexpected("key"))?;
        let url = endpoint(&self.issues_url, &path_segment(key));
        let mut calls = vec![call(Method::PUT, &url, self.updated.clone())];
        let is_done = issue["fields"]["status"]["statusCategory"]["key"].as_str().map(|category| category == "done");
        if is_done == Some(self.is_firing) && !self.transition.is_empty() {
            let (url, name) = (endpoint(&url, "transitions"), self.transition.clone());
            calls.push(call(Method::GET, &url, String::new()).then(move |offered| transition(&url, &name, offered)));
        }
        Ok(calls)
    }
}

fn transition(url: &str, name: &str, offered: &Value) -> Result<Vec<Call>, Attempt> {
    let offered = list(offered, "transitions")?;
    let Some(found) = offered.iter().find(|transition| transition["name"] == name) else {
        let names = Vec::from_iter(offered.iter().filter_map(|transition| transition["name"].as_str()));
        let error = format!("the issue has no transition {name:?}, only {names:?}");
        return Err(Attempt::new(Verdict::Rejected, None, error));
    };
    Ok(vec![call(Method::POST, url, json!({"transition": {"id": found["id"]}}).to_string())])
}

fn list<'a>(answer: &'a Value, key: &str) -> Result<&'a Vec<Value>, Attempt> {
    answer[key].as_array().ok_or_else(|| unexpected(key))
}

fn unexpected(key: &str) -> Attempt {
    Attempt::new(Verdict::Retry, None, format!("the answer lacks {key:?}: check api_url, and any gateway before it"))
}

/// The names of transitions are translated into the language of the account, unless a request asks for one.
fn call(method: Method, url: &str, body: String) -> Call {
    let mut call = Call { method, ..Call::post(url, body) };
    call.headers.insert(ACCEPT_LANGUAGE, HeaderValue::from_static("en"));
    call
}
