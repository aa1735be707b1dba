//! The variables of a Grafana dashboard, and how they are filled into a query.
//!
//! *Invariants:* a variable never becomes a text that only looks like a value. Where several values cannot stand
//! together, each gets a query of its own, and a variable without a value matches every series or is an error.
//!
//! *Not here:* finding the queries (`dashboard`).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use regex::{Captures, Regex};
use serde_json::Value;

use super::Window;
use super::syntax::{Place, places};
use metrolith_model::cold::{CollectTree, Tree};
use metrolith_model::time::format_duration_ms;
use metrolith_model::{MatchOp, Matcher};
use metrolith_promql::ast::{Ast, Expr};
use metrolith_promql::{ParseOptions, parse};

/// `$name`, `${name.field:format}` or `[[name:format]]`. `$1` belongs to `label_replace`.
const REFERENCE: &str = r"\$([A-Za-z_]\w*)|\$\{([A-Za-z_][\w.-]*)(?::([^}]*))?\}|\[\[([A-Za-z_]\w*)(?::(\w*))?\]\]";
/// Stands for all values of a variable until the expression is parsed.
const ANY: &str = "__any_value__";
/// The saved value of "All".
const ALL: &str = "$__all";
/// Grafana's default, from which it derives `$__rate_interval`.
const SCRAPE_INTERVAL_MS: i64 = 15_000;
/// Global variables that depend on who looks at the dashboard.
const OF_VIEWER: [&str; 7] = ["__org", "__org.id", "__org.name", "__user", "__user.id", "__user.login", "__user.email"];
/// How many variables may name each other in a row. They may also form a circle.
const MAX_NESTING: usize = 4;
/// How many queries one query may turn into.
const MAX_COMBINATIONS: usize = 1000;

#[derive(Clone)]
pub(super) struct Variables {
    saved: BTreeMap<String, Variable>,
    /// From `--var`. They replace the saved ones.
    given: BTreeMap<String, Variable>,
    /// The names in `given` that no query has used. Clones share them.
    unused: Rc<RefCell<BTreeSet<String>>>,
    reference: Regex,
}

#[derive(Clone, Default)]
struct Variable {
    /// Empty if any value is possible.
    values: Vec<String>,
    /// What Grafana shows for each value, if known.
    texts: Vec<String>,
    /// Whether several values may be chosen. Grafana then escapes even a single one in a pattern.
    is_multi: bool,
    /// The dashboard's own text for "All", if that is chosen.
    all_value: Option<String>,
}

/// One use of a variable.
struct Reference<'a> {
    range: Range<usize>,
    name: &'a str,
    format: &'a str,
    place: Place,
    variable: &'a Variable,
}

impl Variables {
    /// Grafana's global variables, and those of `--var`.
    pub(super) fn new(window: Window, step_ms: i64, pairs: &[(String, String)]) -> anyhow::Result<Self> {
        let mut saved = BTreeMap::of(OF_VIEWER.map(|name| (name.to_owned(), Variable::default())));
        let rate_ms = (step_ms + SCRAPE_INTERVAL_MS).max(4 * SCRAPE_INTERVAL_MS);
        for (name, ms) in
            [("__range", window.end - window.start), ("__interval", step_ms), ("__rate_interval", rate_ms)]
        {
            let forms = [("", format_duration_ms(ms)), ("_ms", ms.to_string()), ("_s", (ms / 1000).to_string())];
            saved.extend(forms.map(|(unit, text)| (format!("{name}{unit}"), Variable::single(&text))));
        }
        let others = [("__from", window.start.to_string()), ("__to", window.end.to_string())];
        saved.extend(others.map(|(name, text)| (name.to_owned(), Variable::single(&text))));
        saved.insert("__timezone".to_owned(), Variable::single("UTC"));
        let mut given = BTreeMap::<String, Variable>::new();
        for (name, value) in pairs {
            let variable = given.entry(name.clone()).or_default();
            variable.is_multi = !variable.values.is_empty();
            variable.values.push(value.clone());
        }
        let unused = Rc::new(RefCell::new(given.keys().cloned().collect_tree()));
        Ok(Self { saved, given, unused, reference: Regex::new(REFERENCE)? })
    }

    pub(super) fn unused(&self) -> BTreeSet<String> {
        self.unused.borrow().clone()
    }

    /// Why the panels that are `repeated` cannot be told apart, if `text` has such a variable without values.
    pub(super) fn open_repeats(&self, text: &str, repeated: &[&str]) -> Option<String> {
        let references = self.references(text).ok()?;
        let open = references.iter().filter(|r| repeated.contains(&r.name) && r.variable.values.is_empty());
        let names = Vec::from_iter(open.map(|r| r.name));
        let reason = "it is repeated for values that the file lacks, and only their aggregate was compared";
        (!names.is_empty()).then(|| with_advice(reason.to_owned(), names))
    }

    /// Adds the variables of `dashboard`, and the constants that Grafana asks for when it is imported.
    pub(super) fn with_those_of(&self, dashboard: &Value) -> Self {
        let inputs = items(&dashboard["__inputs"]).filter(|input| input["type"] == "constant");
        let inputs = inputs.filter_map(|input| Some((input["name"].as_str()?, &input["value"])));
        let (title, uid) = (&dashboard["title"], &dashboard["uid"]);
        let own = [("__dashboard", title), ("__dashboard.name", title), ("__dashboard.uid", uid)];
        let mut all = self.clone();
        for (name, value) in inputs.chain(own) {
            all.saved.insert(name.to_owned(), value.as_str().map(Variable::single).unwrap_or_default());
        }
        all.saved.extend(declared(dashboard).map(|(name, kind, json)| (name.to_owned(), Variable::saved(&kind, json))));
        all
    }

    /// The name of the first variable in `text`.
    pub(super) fn name_in<'a>(&self, text: &'a str) -> Option<&'a str> {
        self.reference.captures(text).map(|found| name_and_format(&found).0)
    }

    /// Replaces the variables whose saved value names another one.
    pub(super) fn unnest(&self, text: &str) -> String {
        let inner = |found: &Captures<'_>| {
            let name = name_and_format(found).0;
            let variable = self.saved.get(name).filter(|variable| !variable.is_multi && !self.given.contains_key(name));
            match variable.map(|variable| &variable.values[..]) {
                Some([value]) if self.reference.is_match(value) => value.clone(),
                _ => found[0].to_owned(),
            }
        };
        (0..MAX_NESTING).fold(text.to_owned(), |text, _| self.reference.replace_all(&text, &inner).into_owned())
    }

    /// The queries that `text` stands for, in a panel that is `repeated` for each value of some variables.
    pub(super) fn expand(&self, text: &str, repeated: &[&str]) -> Result<Vec<Ast>, String> {
        let references = self.references(text)?;
        let apart = references.iter().filter(|r| repeated.contains(&r.name) || !r.takes_all_values());
        let apart = BTreeMap::of(apart.map(|r| (r.name, r.variable.values.len().max(1))));
        let total = apart.values().fold(1usize, |total, count| total.saturating_mul(*count));
        if total > MAX_COMBINATIONS {
            let reason = format!("its variables have more than {MAX_COMBINATIONS} combinations");
            return Err(with_advice(reason, apart.into_keys()));
        }
        let query = |mut number: usize| {
            let mut chosen = BTreeMap::new();
            for (name, count) in &apart {
                chosen.insert(*name, number % count);
                number /= count;
            }
            let (mut filled, mut end) = (String::new(), 0);
            for reference in &references {
                filled += &text[end..reference.range.start];
                filled += &reference.fill(chosen.get(reference.name).copied())?;
                end = reference.range.end;
            }
            filled += &text[end..];
            parse(&filled, ParseOptions::all()).map_err(|e| format!("invalid PromQL: {e}")).and_then(with_any_value)
        };
        let open = references.iter().filter(|r| r.variable.values.is_empty()).map(|r| r.name);
        (0..total).map(query).collect::<Result<_, _>>().map_err(|reason| with_advice(reason, open))
    }

    fn references<'a>(&'a self, text: &'a str) -> Result<Vec<Reference<'a>>, String> {
        let (places, mut known, mut unknown) = (places(text), Vec::new(), Vec::new());
        for found in self.reference.captures_iter(text) {
            let (range, (name, format)) = (found.get_match().range(), name_and_format(&found));
            self.unused.borrow_mut().remove(name);
            match (places[range.start], self.given.get(name).or(self.saved.get(name))) {
                // `label_replace` names its groups in the same way.
                (Place::Comment, _) | (Place::Argument(_), None) => {}
                (_, None) => unknown.push(name),
                (place, Some(variable)) => known.push(Reference { range, name, format, place, variable }),
            }
        }
        if unknown.is_empty() { Ok(known) } else { Err(with_advice("a variable has no value".to_owned(), unknown)) }
    }
}

impl Variable {
    fn single(value: &str) -> Self {
        Self { values: vec![value.to_owned()], ..Self::default() }
    }

    fn saved(kind: &str, json: &Value) -> Self {
        let strings = |json: &Value| -> Vec<String> {
            let scalar = |json: &Value| json.as_str().map(str::to_owned).or(json.as_number().map(ToString::to_string));
            items(json).chain([json]).filter_map(scalar).collect()
        };
        let (values, query) = (strings(&json["current"]["value"]), json["query"].as_str().unwrap_or_default());
        // An option is `value` or `text : value`.
        let options = query.split(',').filter_map(|option| option.rsplit(" : ").next()).map(str::trim);
        let options = options.filter(|option| !option.is_empty()).map(str::to_owned);
        let is_multi = json["multi"] == true || json["includeAll"] == true || values.len() > 1;
        let all_value = json["allValue"].as_str().filter(|all| !all.is_empty()).map(str::to_owned);
        let open = Self { is_multi, all_value, ..Self::default() };
        match (&values[..], kind) {
            (values, "custom") if values.iter().any(|value| value == ALL) => {
                Self { values: options.collect(), is_multi: true, ..open }
            }
            (values, _) if values.iter().any(|value| value == ALL) => open,
            ([], "constant" | "textbox" | "text") => Self::single(query),
            ([], "interval" | "custom") => Self { values: options.take(1).collect(), is_multi, ..Self::default() },
            ([value], _) if value.starts_with("$__auto") => Self::single("$__interval"),
            ([value], "textbox" | "text" | "custom") if value.is_empty() => Self::single(""),
            (values, _) if values.iter().all(String::is_empty) => open,
            _ => Self { values: values.clone(), texts: strings(&json["current"]["text"]), is_multi, all_value: None },
        }
    }
}

impl Reference<'_> {
    /// Whether several values together mean something in this place and format.
    fn takes_all_values(&self) -> bool {
        let format = self.format.split(':').next().unwrap_or_default();
        match (self.place, &self.variable.all_value) {
            (Place::Literal(_), all) => all.as_deref().is_some_and(|all| escape_pattern(all) == all),
            (_, Some(_)) => true,
            (Place::Bare, None) => matches!(format, "csv" | "raw" | "doublequote" | "singlequote" | "join"),
            (_, None) => matches!(format, "" | "regex" | "pipe" | "join"),
        }
    }

    /// The text for the `chosen` value, or else for all values.
    fn fill(&self, chosen: Option<usize>) -> Result<String, String> {
        let Variable { values, texts, is_multi, all_value } = self.variable;
        if let (None, Some(all)) = (chosen, all_value) {
            return Ok(all.clone());
        }
        let values = if self.format == "text" && texts.len() == values.len() { texts } else { values };
        let values = chosen.and_then(|at| values.get(at..=at)).unwrap_or(values);
        let values = if values.is_empty() { vec![ANY] } else { Vec::from_iter(values.iter().map(String::as_str)) };
        let each = |write: &dyn Fn(&str) -> String, separator: &str| {
            Vec::from_iter(values.iter().map(|value| write(value))).join(separator)
        };
        let grouped = |text: String| if values.len() > 1 { format!("({text})") } else { text };
        let is_pattern = matches!(self.place, Place::Pattern(_) | Place::Argument(_));
        Ok(match self.format.split_once(':').unwrap_or((self.format, "")) {
            ("date", layout) => format_date(values[0], layout)?,
            ("" | "regex", _) if is_pattern && (*is_multi || self.format == "regex") => {
                self.place.escape(&grouped(each(&escape_pattern, "|")))
            }
            ("pipe", _) => values.join("|"),
            ("csv" | "raw", _) | ("join", "") => values.join(","),
            ("join", separator) => values.join(separator),
            ("doublequote" | "json", _) => each(&|value| format!("\"{}\"", Place::Literal('"').escape(value)), ","),
            ("singlequote" | "sqlstring", _) => each(&|value| format!("'{}'", Place::Literal('\'').escape(value)), ","),
            // The remaining formats are for other languages and URLs, or unknown to Grafana too.
            _ => self.place.escape(values[0]),
        })
    }
}

/// The name, kind and fields of each variable, in Grafana's first and second schema.
pub(super) fn declared(dashboard: &Value) -> impl Iterator<Item = (&str, String, &Value)> {
    items(&dashboard["templating"]["list"]).chain(items(&dashboard["variables"])).filter_map(|json| {
        let kind = json["type"].as_str().or(json["kind"].as_str()).unwrap_or_default();
        let json = json.get("spec").unwrap_or(json);
        Some((json["name"].as_str()?, kind.trim_end_matches("Variable").to_lowercase(), json))
    })
}

/// The items of a list. Anything else has none.
pub(super) fn items(json: &Value) -> impl Iterator<Item = &Value> {
    json.as_array().into_iter().flatten()
}

fn name_and_format<'a>(found: &Captures<'a>) -> (&'a str, &'a str) {
    let mut parts = found.iter().skip(1).flatten().map(|part| part.as_str());
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

fn with_advice<'a>(reason: String, names: impl IntoIterator<Item = &'a str>) -> String {
    let flags = BTreeSet::of(names.into_iter().map(|name| format!(" --var {name}=VALUE")));
    if flags.is_empty() { reason } else { format!("{reason}; try{}", String::from_iter(flags)) }
}

fn escape_pattern(value: &str) -> String {
    regex::escape(value).replace("\\-", "-")
}

/// Writes a time in milliseconds as `${__from:date:layout}` does, in UTC.
fn format_date(ms: &str, layout: &str) -> Result<String, String> {
    let time = ms.parse().ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let time = time.ok_or_else(|| format!("{ms:?} is not a time in milliseconds"))?;
    match layout {
        "" | "iso" => return Ok(format!("{time:.3}")),
        "seconds" | "X" => return Ok(time.as_second().to_string()),
        "ms" | "x" => return Ok(ms.to_owned()),
        _ => {}
    }
    let field = |run: &[char]| {
        let run = String::from_iter(run);
        let directive = match run.as_str() {
            "YYYY" => "%Y",
            "YY" => "%y",
            "MMMM" => "%B",
            "MMM" => "%b",
            "MM" => "%m",
            "M" => "%-m",
            "DD" => "%d",
            "D" => "%-d",
            "HH" => "%H",
            "H" => "%-H",
            "mm" => "%M",
            "ss" => "%S",
            _ if run == "T" || !run.contains(char::is_alphabetic) => return Ok(run),
            _ => return Err(format!("{run} in the date format {layout} is not supported")),
        };
        Ok(time.strftime(directive).to_string())
    };
    Vec::from_iter(layout.chars()).chunk_by(|a, b| a == b).map(field).collect()
}

/// Makes the matchers that hold [`ANY`] accept all values. Fails if it stands anywhere else.
fn with_any_value(mut ast: Ast) -> Result<Ast, String> {
    for node in &mut ast.nodes {
        let Expr::Vector(selector) = &mut node.expr else { continue };
        for matcher in &mut selector.matchers {
            if matcher.value.contains(ANY) && !matcher.op.is_negative() {
                let is_pattern = matcher.op == MatchOp::Regex;
                let pattern = if is_pattern { matcher.value.to_string() } else { regex::escape(&matcher.value) };
                *matcher = Matcher::new(&matcher.name, MatchOp::Regex, &pattern.replace(ANY, ".*"))?;
            }
        }
    }
    if ast.to_string().contains(ANY) { Err("a variable has no value".to_owned()) } else { Ok(ast) }
}
