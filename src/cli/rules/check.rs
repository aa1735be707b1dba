//! `rules check`: validates and lints rule files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::process::ExitCode;

use super::super::columns::printable;
use super::{CheckArgs, Lint};
use metrolith_config::telemetry::upstream;
use metrolith_config::yaml::read_text;
use metrolith_model::cold::Tree;
use metrolith_model::{METRIC_NAME, MatchOp};
use metrolith_promql::parser::parse;
use metrolith_rules::file::{FileOptions, Rule, RuleFile, read};

/// Exit code for lint findings with `--lint-fatal`.
const LINT_FAILED: u8 = 3;

pub(super) fn run(args: &CheckArgs) -> ExitCode {
    let (mut has_errors, mut has_findings) = (false, false);
    let files: Vec<(String, std::io::Result<String>)> = match args.files.is_empty() {
        true => vec![("standard input".into(), read_text(std::io::stdin()))],
        false => {
            args.files.iter().map(|path| (path.display().to_string(), File::open(path).and_then(read_text))).collect()
        }
    };
    for (name, text) in files {
        println!("Checking {}", printable(&name));
        let options = FileOptions {
            ignores_unknown: args.parsing.ignore_unknown_fields,
            allows_extensions: args.parsing.extensions,
            parse: args.parsing.options(),
            ..FileOptions::default()
        };
        let result = text.map_err(|e| e.to_string()).and_then(|text| read_with_hint(&text, options));
        match result {
            Err(error) => {
                has_errors = true;
                eprintln!("  FAILED:");
                error.lines().for_each(|line| eprintln!("{}: {}", printable(&name), printable(line)));
            }
            Ok(file) => {
                file.warnings
                    .iter()
                    .chain(&missing_metrics(&file, options))
                    .for_each(|warning| eprintln!("  warning: {}", printable(warning)));
                let duplicate_rules = if args.lint == Lint::None { Vec::new() } else { duplicates(&file) };
                if duplicate_rules.is_empty() {
                    let rules: usize = file.all_groups().map(|(_, group)| group.rules.len()).sum();
                    println!("  SUCCESS: {rules} rules found");
                } else {
                    has_findings = true;
                    eprintln!("  FAILED:\nlint error {}", format_duplicates(&duplicate_rules));
                }
            }
        }
        println!();
    }
    match (has_errors, has_findings && args.lint_fatal) {
        (true, _) => ExitCode::FAILURE,
        (_, true) => ExitCode::from(LINT_FAILED),
        _ => ExitCode::SUCCESS,
    }
}

fn read_with_hint(text: &str, options: FileOptions) -> Result<RuleFile, String> {
    read(text, options).map_err(|error| match read(text, FileOptions { allows_extensions: true, ..options }) {
        Ok(_) => format!(
            "{}\nMetrolith loads this file, but Prometheus does not: check it with --extensions",
            error.trim_end()
        ),
        Err(_) => error,
    })
}

/// Such a rule falls silent once Metrolith has replaced the program that it watches.
fn missing_metrics(file: &RuleFile, options: FileOptions) -> Vec<String> {
    let warning = |rule: &Rule| {
        let query = parse(&rule.expr, options.parse).ok()?;
        let matchers = query
            .post_order(query.root)
            .into_iter()
            .filter_map(|id| query.selector(id))
            .flat_map(|selector| &selector.matchers);
        let names = matchers
            .filter(|matcher| &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal)
            .map(|matcher| &*matcher.value);
        let missing = Vec::from_iter(BTreeSet::of(names.filter(|name| upstream::is_missing(name)))).join(", ");
        (!missing.is_empty()).then(|| format!("{} reads {missing}, which Metrolith does not export", rule.name()))
    };
    file.all_groups().flat_map(|(_, group)| &group.rules).filter_map(warning).collect()
}

type NameAndLabels = (String, BTreeMap<String, String>);

/// Returns the name and labels of each rule that duplicates another.
fn duplicates(file: &RuleFile) -> Vec<NameAndLabels> {
    let mut seen: BTreeMap<NameAndLabels, usize> = BTreeMap::new();
    for (group, rule) in file.all_groups().flat_map(|(_, group)| group.rules.iter().map(move |rule| (group, rule))) {
        let mut labels = group.labels.clone();
        labels.extend(rule.labels.clone());
        *seen.entry((rule.name().to_owned(), labels)).or_default() += 1;
    }
    seen.into_iter().flat_map(|(identity, count)| std::iter::repeat_n(identity, count - 1)).collect()
}

fn format_duplicates(duplicate_rules: &[NameAndLabels]) -> String {
    let mut text = format!("{} duplicate rule(s) found.\n", duplicate_rules.len());
    for (name, labels) in duplicate_rules {
        text += &format!("Metric: {}\nLabel(s):\n", printable(name));
        labels.iter().for_each(|(name, value)| text += &format!("\t{}: {}\n", printable(name), printable(value)));
    }
    text + "Might cause inconsistency while recording expressions"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_needs_extensions_gets_the_hint() {
        let has_hint = |field| {
            let text = format!("groups: [{{name: g, {field}: 1m, rules: []}}]");
            read_with_hint(&text, FileOptions::default()).unwrap_err().contains("--extensions")
        };
        assert_eq!(["evaluation_delay", "evaluation_dealy"].map(has_hint), [true, false]);
    }
}
