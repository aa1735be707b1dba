//! Parses test scripts into commands.
//!
//! *Invariants:* the entire script is parsed before anything runs; an error names its line.
//!
//! *Not here:* sample notation (`promql::series_values`), running (`run`).
//!
//! The language is that of Prometheus' `promqltest`.

use regex::Regex;

use metrolith_model::time::parse_duration_ms;
use metrolith_model::{Labels, StepGrid};
use metrolith_promql::parse_metric;
use metrolith_promql::series_values::{ParsedValue, parse_starts, parse_values};

/// A command and the 1-based line it begins on.
#[derive(Debug, Clone)]
pub(crate) struct Command {
    pub line: usize,
    pub kind: CommandKind,
}

#[derive(Debug, Clone)]
pub(crate) enum CommandKind {
    /// Deletes all series.
    Clear,
    Load(Load),
    /// Evaluates a query and checks the result.
    Eval(Box<Eval>),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Load {
    /// The sample interval in milliseconds.
    pub step: i64,
    /// Also store classic histograms as native ones with custom buckets.
    pub with_nhcb: bool,
    /// A later series with the same labels replaces an earlier one.
    pub series: Vec<LoadSeries>,
}

#[derive(Debug, Clone)]
pub(crate) struct LoadSeries {
    pub labels: Labels,
    /// One entry per step; `None` is a gap.
    pub points: Vec<Option<ParsedValue>>,
    /// Start timestamps in milliseconds relative to the samples; empty if the script gives none.
    pub starts: Vec<Option<i64>>,
}

/// A pattern for an annotation or error message.
#[derive(Debug, Clone)]
pub enum Pattern {
    /// Matches any text of one line.
    Any,
    /// Matches exactly this text.
    Text(String),
    /// Matches anywhere in the text.
    Regex(Regex),
}

impl Pattern {
    pub fn matches(&self, text: &str) -> bool {
        match self {
            Self::Any => !text.contains('\n'),
            Self::Text(want) => want == text,
            Self::Regex(re) => re.is_match(text),
        }
    }
}

/// Expected annotations of one severity.
#[derive(Debug, Clone, Default)]
pub struct ExpectedAnnotations {
    /// Each pattern must match an annotation, and each annotation a pattern.
    pub patterns: Vec<Pattern>,
    /// No annotation is allowed.
    pub none: bool,
    /// At least one annotation is required (`eval_warn`).
    pub any: bool,
}

/// A series of an expected result.
#[derive(Debug, Clone)]
pub struct ExpectedSeries {
    pub labels: Labels,
    /// One entry per step; `None` is a gap.
    pub points: Vec<Option<ParsedValue>>,
}

/// When a query is evaluated.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum EvalTime {
    /// The evaluation time in milliseconds.
    Instant(i64),
    Range(StepGrid),
}

/// A query and its expected result.
#[derive(Debug, Clone)]
pub struct Eval {
    pub when: EvalTime,
    pub query: String,
    /// The order of series matters.
    pub ordered: bool,
    /// If not empty, the query must fail with a message that matches all of these.
    pub fail: Vec<Pattern>,
    pub warn: ExpectedAnnotations,
    pub info: ExpectedAnnotations,
    pub series: Vec<ExpectedSeries>,
    pub scalar: Option<f64>,
    pub string: Option<Vec<u8>>,
    /// The result is a range vector with these timestamps.
    pub matrix: Option<StepGrid>,
}

pub(crate) fn parse_script(text: &str) -> Result<Vec<Command>, String> {
    let lines: Vec<&str> = text.lines().map(str::trim).map(|l| if l.starts_with('#') { "" } else { l }).collect();
    let (mut out, mut at) = (Vec::new(), 0);
    while at < lines.len() {
        let line = lines[at];
        let end = (at..lines.len()).find(|i| lines[*i].is_empty()).unwrap_or(lines.len());
        let word = line.split_whitespace().next().unwrap_or("").to_ascii_lowercase();
        let line_number = at + 1;
        let with_line = |e: String| format!("line {line_number}: {e}");
        if word.is_empty() {
            at += 1;
        } else if word == "clear" {
            out.push(Command { line: line_number, kind: CommandKind::Clear });
            at += 1;
        } else if word.starts_with("load") {
            let load = parse_load(&lines[at..end]).map_err(with_line)?;
            out.push(Command { line: line_number, kind: CommandKind::Load(load) });
            at = end;
        } else if word.starts_with("eval") {
            let (eval, lines_read) = parse_eval(&lines[at..end]).map_err(with_line)?;
            out.push(Command { line: line_number, kind: CommandKind::Eval(Box::new(eval)) });
            at += lines_read;
        } else {
            return Err(with_line(format!("invalid command {line:?}")));
        }
    }
    Ok(out)
}

fn parse_load(lines: &[&str]) -> Result<Load, String> {
    let mut words = lines[0].split_whitespace();
    let with_nhcb = match words.next() {
        Some(w) if w.eq_ignore_ascii_case("load") => false,
        Some(w) if w.eq_ignore_ascii_case("load_with_nhcb") => true,
        other => return Err(format!("invalid load command {other:?}")),
    };
    let mut load = Load { step: parse_duration_ms(words.next().unwrap_or(""))?, with_nhcb, series: Vec::new() };
    let mut starts: Option<(Labels, Vec<Option<i64>>)> = None;
    for line in &lines[1..] {
        let (labels, end) = metric(line)?;
        if let Some(items) = line[end..].strip_prefix("@st") {
            starts = Some((labels, parse_starts(items)?));
            continue;
        }
        let points = parse_values(&line[end..])?;
        let starts = match starts.take() {
            Some((start_labels, starts)) if start_labels == labels && starts.len() == points.len() => starts,
            Some(_) => return Err(format!("start timestamps do not match the samples of {labels}")),
            None => Vec::new(),
        };
        load.series.retain(|s| s.labels != labels);
        load.series.push(LoadSeries { labels, points, starts });
    }
    Ok(load)
}

/// Parses the metric before a line's values, and returns it with the offset of its end. Stops at `{{` after a space,
/// which begins a histogram rather than a label list.
fn metric(line: &str) -> Result<(Labels, usize), String> {
    let follows_space = |at: &usize| line[..*at].ends_with(char::is_whitespace);
    let end = line.match_indices("{{").map(|(at, _)| at).find(follows_space).unwrap_or(line.len());
    parse_metric(&line[..end]).map_err(|e| e.to_string())
}

fn regex(pattern: &str) -> Result<Regex, String> {
    Regex::new(pattern).map_err(|e| e.to_string())
}

/// Parses an eval command, and returns it with the number of lines that it takes up.
fn parse_eval(lines: &[&str]) -> Result<(Eval, usize), String> {
    let instant = regex(r"^eval(?:_(fail|warn|ordered|info))?\s+instant\s+(?:at\s+(.+?))?\s+(.+)$")?;
    let range = regex(r"^eval(?:_(fail|warn|info))?\s+range\s+from\s+(.+)\s+to\s+(.+)\s+step\s+(.+?)\s+(.+)$")?;
    let (suffix, when, query) = if let Some(c) = instant.captures(lines[0]) {
        let at = c.get(2).map_or(Ok(0), |m| parse_duration_ms(m.as_str()))?;
        (c.get(1).map(|m| m.as_str().to_owned()), EvalTime::Instant(at), c[3].to_owned())
    } else if let Some(c) = range.captures(lines[0]) {
        let grid = StepGrid {
            start: parse_duration_ms(&c[2])?,
            end: parse_duration_ms(&c[3])?,
            step: parse_duration_ms(&c[4])?,
        };
        (c.get(1).map(|m| m.as_str().to_owned()), EvalTime::Range(grid), c[5].to_owned())
    } else {
        return Err(format!("invalid eval command {:?}", lines[0]));
    };
    let mut eval = Eval {
        when,
        query,
        ordered: suffix.as_deref() == Some("ordered"),
        fail: Vec::new(),
        warn: ExpectedAnnotations { any: suffix.as_deref() == Some("warn"), ..ExpectedAnnotations::default() },
        info: ExpectedAnnotations { any: suffix.as_deref() == Some("info"), ..ExpectedAnnotations::default() },
        series: Vec::new(),
        scalar: None,
        string: None,
        matrix: None,
    };
    let expects_failure = suffix.as_deref() == Some("fail");
    if expects_failure {
        eval.fail.push(Pattern::Any);
    }
    for (i, line) in lines.iter().enumerate().skip(1) {
        if parse_expectation(line, &mut eval, expects_failure)? {
            return Ok((eval, i + 1));
        }
    }
    Ok((eval, lines.len()))
}

/// Parses one line of an eval's body. Returns `true` if the line ends the body.
fn parse_expectation(line: &str, eval: &mut Eval, expects_failure: bool) -> Result<bool, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    if expects_failure && words[0] == "expected_fail_message" {
        eval.fail = vec![Pattern::Text(line["expected_fail_message".len()..].trim().to_owned())];
        return Ok(true);
    }
    if expects_failure && words[0] == "expected_fail_regexp" {
        eval.fail = vec![Pattern::Regex(regex(line["expected_fail_regexp".len()..].trim())?)];
        return Ok(true);
    }
    if let ["expect", "range", "vector", "from", from, "to", to, "step", step] = words[..] {
        let (start, end) = (parse_duration_ms(from)?, parse_duration_ms(to)?);
        eval.matrix = Some(StepGrid { start, end, step: parse_duration_ms(step)? });
        return Ok(false);
    }
    if words[0] == "expect" && words.get(1) == Some(&"string") {
        eval.string = Some(unquote(line["expect string".len()..].trim())?);
        return Ok(false);
    }
    if words[0] == "expect" {
        parse_expect(line["expect".len()..].trim(), eval)?;
        return Ok(false);
    }
    if let Some(number) = bare_number(line) {
        eval.scalar = Some(number);
        return Ok(true);
    }
    let (labels, end) = metric(line)?;
    let points = parse_values(&line[end..])?;
    eval.series.retain(|s| s.labels != labels);
    eval.series.push(ExpectedSeries { labels, points });
    Ok(false)
}

fn parse_expect(text: &str, eval: &mut Eval) -> Result<(), String> {
    let (kind, rest) = text.split_once(' ').unwrap_or((text, ""));
    let pattern = match rest.trim().split_once(':') {
        None if rest.trim().is_empty() => Pattern::Any,
        Some(("msg", text)) => Pattern::Text(text.trim().to_owned()),
        Some(("regex", text)) => Pattern::Regex(regex(text.trim())?),
        _ => return Err(format!("invalid expectation {text:?}")),
    };
    match kind {
        "ordered" => eval.ordered = true,
        "fail" => eval.fail.push(pattern),
        "warn" => eval.warn.patterns.push(pattern),
        "no_warn" => eval.warn.none = true,
        "info" => eval.info.patterns.push(pattern),
        "no_info" => eval.info.none = true,
        _ => return Err(format!("invalid expectation {text:?}")),
    }
    Ok(())
}

fn bare_number(line: &str) -> Option<f64> {
    let plain = line.trim_start_matches(['+', '-']);
    let is_number = plain.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        || plain.eq_ignore_ascii_case("nan")
        || plain.eq_ignore_ascii_case("inf");
    if let Some(hex) = plain.strip_prefix("0x") {
        return u64::from_str_radix(hex, 16).ok().map(|v| v as f64);
    }
    is_number.then(|| line.parse().ok()).flatten()
}

/// Returns the bytes that a Go string literal denotes.
fn unquote(text: &str) -> Result<Vec<u8>, String> {
    use metrolith_promql::ast::Expr;
    // A string literal is itself a valid query.
    let ast = metrolith_promql::parse(text, metrolith_promql::ParseOptions::all()).map_err(|e| e.to_string())?;
    match ast.expr(ast.root) {
        Expr::String(bytes) => Ok(bytes.to_vec()),
        _ => Err(format!("not a string: {text}")),
    }
}
