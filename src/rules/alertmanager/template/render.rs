//! The named templates of a configuration, and the rendering of a receiver's fields with them.
//!
//! *Invariants:* the fields of one notification share one budget, so a configuration cannot multiply its work or memory
//! by adding fields.
//!
//! *Not here:* functions (`functions`), escaping (`html`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock, OnceLock};

use super::data::Data;
use super::functions::{self, FunctionState};
use super::html::HtmlOutput;
use super::object::Object;
use crate::template::TemplateValue;
use crate::template::dialect::{Budget, Dialect, FunctionContext, FunctionError, TemplateOutput};
use crate::template::exec::Program;
use crate::template::library::TemplateLibrary;
use crate::template::parser::parse;
use metrolith_model::Labels;
use metrolith_model::cold::CollectTree;
use metrolith_model::labels::Quoted;

/// The default email for 10,000 alerts with 20 labels each would take 1.2 million steps and 13 MB.
const ALERTMANAGER: Dialect =
    Dialect { functions: functions::lookup, max_steps: 5_000_000, max_output_bytes: 16 << 20 };
const MAX_WORK_BYTES: usize = 256 << 20;
/// The work charged for parsing one byte of a field.
const PARSE_COST: usize = 16;
/// Errors quote expressions and values, which can be of any size.
const MAX_ERROR_CHARS: usize = 500;

static DEFAULTS: LazyLock<Templates> = LazyLock::new(|| {
    let mut library = TemplateLibrary::default();
    for (name, text) in [("default.tmpl", include_str!("default.tmpl")), ("email.tmpl", include_str!("email.tmpl"))] {
        assert_eq!(library.add(&ALERTMANAGER, name, text), Ok(()), "BUG: a default template is invalid");
    }
    Templates(Arc::new(library))
});

/// The default templates, and those of a configuration. Clones share them.
#[derive(Debug, Clone)]
pub struct Templates(Arc<TemplateLibrary>);

impl Default for Templates {
    fn default() -> Self {
        DEFAULTS.clone()
    }
}

impl Templates {
    /// Parses files, given by path and text. A later definition replaces an earlier one or a default.
    pub fn parse<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, String> {
        let mut templates = Self::default();
        for (path, text) in files {
            let name = path.rsplit_once('/').map_or(path, |(_, name)| name);
            let text = text.trim_start_matches('\u{feff}');
            Arc::make_mut(&mut templates.0).add(&ALERTMANAGER, name, text).map_err(shorten)?;
        }
        Ok(templates)
    }

    /// Checks the syntax of a field, and that the templates which it calls exist.
    pub fn check(&self, source: &str) -> Result<(), String> {
        match self.0.find_undefined(&parse(&ALERTMANAGER, "", source).map_err(shorten)?) {
            Some(name) => Err(shorten(format!("template {} not defined", Quoted(name)))),
            None => Ok(()),
        }
    }

    /// Starts rendering one notification.
    pub fn renderer(&self, data: &Data) -> Renderer {
        let mut state = FunctionState::default();
        state.route_labels.extend(data.group().route_labels.iter().map(|(n, v)| (n.to_owned(), Some(v.into()))));
        Renderer {
            library: Arc::clone(&self.0),
            root: Object::Data(data.clone(), OnceLock::new()).into(),
            now_ms: data.group().now_ms,
            budget: Budget::new(MAX_WORK_BYTES),
            state,
        }
    }

    /// Renders the `labels` of a route, which may read each other with the function `routeLabels`.
    pub fn route_labels(&self, sources: &[(String, String)], data: &Data) -> Result<Labels, String> {
        let mut unstarted: BTreeMap<_, _> = sources.iter().map(|(name, source)| (name.as_str(), source)).collect_tree();
        let mut renderer = self.renderer(data);
        renderer.state.route_labels = sources.iter().map(|(name, _)| (name.clone(), None)).collect_tree();
        // Each label on this stack waits for the one above it.
        let mut waiting = Vec::new();
        while let Some((name, source)) = waiting.pop().or_else(|| unstarted.pop_first()) {
            let mut value = String::new();
            match renderer.execute(source, None, &mut value) {
                Ok(()) => _ = renderer.state.route_labels.insert(name.to_owned(), Some(value.into())),
                Err(FunctionError::NeedsQuery(other)) => match unstarted.remove_entry(other.as_str()) {
                    Some(needed) => waiting.extend([(name, source), needed]),
                    None => return Err(shorten(format!("route label {} depends on itself", Quoted(&other)))),
                },
                Err(FunctionError::Failed(why)) => return Err(shorten(format!("route label {}: {why}", Quoted(name)))),
            }
        }
        Ok(Labels::from_pairs(renderer.state.route_labels.into_iter().filter_map(|(name, value)| Some((name, value?)))))
    }
}

/// Renders the fields of one notification.
pub struct Renderer {
    library: Arc<TemplateLibrary>,
    root: TemplateValue,
    now_ms: i64,
    budget: Budget,
    state: FunctionState,
}

impl Renderer {
    /// Renders a field. Stops early once the result is longer than `wanted_bytes`; the caller then cuts it.
    pub(crate) fn text(&self, source: &str, wanted_bytes: Option<usize>) -> Result<String, String> {
        let mut out = String::new();
        self.execute(source, wanted_bytes, &mut out).map_err(describe)?;
        Ok(out)
    }

    /// Like [`Self::text`], but escapes each value for its place in an HTML document.
    pub fn html(&self, source: &str, wanted_bytes: Option<usize>) -> Result<String, String> {
        let mut out = HtmlOutput::default();
        self.execute(source, wanted_bytes, &mut out).map_err(describe)?;
        Ok(out.finish())
    }

    /// Like [`Self::text`], but also returns where values were printed, so that the caller can escape them. Omits the
    /// results of the functions in `exempt`.
    pub(crate) fn text_with_spans(
        &self,
        source: &str,
        wanted_bytes: usize,
        exempt: &[&str],
    ) -> Result<(String, Vec<Range<usize>>), String> {
        let mut out = SpannedOutput { text: String::new(), spans: Vec::new(), exempt };
        self.execute(source, Some(wanted_bytes), &mut out).map_err(describe)?;
        Ok((out.text, out.spans))
    }

    fn execute(
        &self,
        source: &str,
        wanted_bytes: Option<usize>,
        out: &mut dyn TemplateOutput,
    ) -> Result<(), FunctionError> {
        self.budget.spend(source.len() * PARSE_COST)?;
        if !source.contains("{{") {
            out.literal(source);
            return Ok(());
        }
        let trees = parse(&ALERTMANAGER, "", source)?;
        let context = FunctionContext::new(&ALERTMANAGER, &self.budget, self.now_ms);
        let context = FunctionContext { wanted_bytes, extension: &self.state, ..context };
        Program { name: "", text: source, trees: &trees, library: Some(&self.library) }
            .execute(&self.root, &context, out)
    }
}

struct SpannedOutput<'a> {
    text: String,
    spans: Vec<Range<usize>>,
    exempt: &'a [&'a str],
}

impl TemplateOutput for SpannedOutput<'_> {
    fn literal(&mut self, text: &str) {
        self.text.push_str(text);
    }

    fn value(&mut self, value: &TemplateValue, last_function: &str) {
        let start = self.text.len();
        self.text.value(value, last_function);
        if self.text.len() > start && !self.exempt.contains(&last_function) {
            self.spans.push(start..self.text.len());
        }
    }

    fn written_bytes(&self) -> usize {
        self.text.len()
    }
}

fn describe(error: FunctionError) -> String {
    shorten(match error {
        FunctionError::Failed(reason) => reason,
        FunctionError::NeedsQuery(name) => format!("route label {} is not rendered yet", Quoted(&name)),
    })
}

fn shorten(error: String) -> String {
    if error.chars().nth(MAX_ERROR_CHARS).is_some() { format!("{error:.MAX_ERROR_CHARS$}…") } else { error }
}
