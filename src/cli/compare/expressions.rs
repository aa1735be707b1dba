//! Collects the expressions of the files that `--rules` and `--dashboards` name.
//!
//! *Invariants:* a file or an expression that cannot be evaluated is kept with the reason, so that the report names it.
//!
//! *Not here:* the formats of files (`contents`).

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::variables::Variables;
use super::{Args, contents};
use metrolith_config::yaml::read_text;
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_promql::ast::Ast;

pub(super) struct Expression {
    /// The file, and the rule or panel.
    pub source: String,
    pub ast: Result<Ast, Gap>,
    /// Whether only the last step is evaluated.
    pub is_instant: bool,
    /// Whether Grafana never runs it, so that it need not work.
    pub is_hidden: bool,
}

/// Why something is not compared.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    /// It may hide a difference, so the comparison is incomplete.
    Omitted(String),
    /// It is certainly no PromQL that anyone runs, or the user has accepted the gap.
    Skipped(String),
}

impl Expression {
    pub(super) fn gap(source: &str, gap: Gap) -> Self {
        Self { source: source.to_owned(), ast: Err(gap), is_instant: false, is_hidden: false }
    }
}

impl Gap {
    pub(super) fn not_promql() -> Self {
        Self::Skipped("not PromQL".to_owned())
    }

    pub(super) fn no_queries() -> Self {
        Self::Skipped("no rules or queries".to_owned())
    }

    pub(super) fn hidden(reason: &str) -> Self {
        Self::Skipped(format!("hidden, and does not work: {reason}"))
    }
}

/// Reads the files of `--rules` and `--dashboards`. What repeats is returned once.
pub(super) fn load(args: &Args, globals: &Variables) -> anyhow::Result<Vec<Expression>> {
    let mut all = read_all(&args.rules, globals)?;
    all.extend(read_all(&args.dashboards, globals)?);
    ensure!(!args.skip_counts || !all.is_empty(), "--skip-counts needs --rules or --dashboards");
    for found in all.iter_mut().filter(|found| args.skipped.iter().any(|text| found.source.contains(text))) {
        found.ast = Err(Gap::Skipped("--skip".to_owned()));
    }
    let unused =
        |name| Expression::gap(&format!("--var {name}"), Gap::Skipped("no query has this variable".to_owned()));
    all.extend(globals.unused().into_iter().map(unused));
    // Of equal expressions the first is kept, and one that is shown must work.
    all.cold_sort_by_key(|found| found.is_hidden);
    let (mut queries, mut gaps) = (BTreeSet::new(), BTreeSet::new());
    all.retain(|found| match &found.ast {
        Ok(ast) => queries.insert((ast.to_string(), found.is_instant)),
        Err(gap) => gaps.insert((found.source.clone(), gap.clone())),
    });
    Ok(all)
}

fn read_all(paths: &[PathBuf], globals: &Variables) -> anyhow::Result<Vec<Expression>> {
    let mut all = Vec::new();
    for path in paths {
        let found = if path.is_dir() { read_directory(path, &[], globals) } else { read_file(path, globals) };
        all.extend(found.with_context(|| format!("reading {}", path.display()))?);
    }
    let has_any = all.iter().any(|found| !matches!(found.ast, Err(Gap::Skipped(_))));
    ensure!(paths.is_empty() || has_any, "found no PromQL expression in {paths:?}");
    Ok(all)
}

fn read_file(path: &Path, globals: &Variables) -> std::io::Result<Vec<Expression>> {
    Ok(contents::expressions(&path.display().to_string(), &read_text(File::open(path)?)?, globals))
}

/// `parents` are the real paths of the directories that led here, because a link may lead back to one.
fn read_directory(dir: &Path, parents: &[PathBuf], globals: &Variables) -> std::io::Result<Vec<Expression>> {
    let (real, mut all) = (dir.canonicalize()?, Vec::new());
    if parents.contains(&real) {
        return Ok(all);
    }
    let parents = Vec::from_iter(parents.iter().cloned().chain([real]));
    for path in dir.read_dir()?.map(|entry| Ok(entry?.path())).collect_tree::<std::io::Result<BTreeSet<_>>>()? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Prometheus' `*.yml` matches hidden files too.
        let is_hidden =
            name.starts_with('.') && ![".yml", ".yaml", ".json", ".rules"].iter().any(|e| name.ends_with(e));
        let gap = |gap| vec![Expression::gap(&path.display().to_string(), gap)];
        let found = match contents::gap_by_name(&path) {
            // A mounted ConfigMap has its files again in these directories.
            _ if name.starts_with("..") && path.is_dir() => continue,
            _ if is_hidden => Ok(gap(Gap::Skipped("hidden".to_owned()))),
            _ if path.is_dir() => read_directory(&path, &parents, globals),
            Some(reason) => Ok(gap(reason)),
            None if path.is_file() => read_file(&path, globals),
            None => Err(std::io::Error::other("not a file")),
        };
        all.extend(found.unwrap_or_else(|e| gap(Gap::Omitted(e.to_string()))));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::compare::Window;

    impl Expression {
        pub(in crate::cli::compare) fn outcome(&self) -> String {
            match &self.ast {
                Ok(ast) => ast.to_string(),
                Err(Gap::Omitted(reason)) => format!("omitted: {reason}"),
                Err(Gap::Skipped(reason)) => format!("skipped: {reason}"),
            }
        }
    }

    #[test]
    fn every_file_of_a_directory_is_read_or_named() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("..data")).unwrap();
        std::os::unix::fs::symlink(".", dir.path().join("again")).unwrap();
        std::fs::write(dir.path().join("z.gz"), [0x1f, 0x8b]).unwrap();
        for (name, expr) in [("..data/x", "a"), (".b.yml", "b"), (".b.swp", "c"), ("README.md", "d"), ("alerts", "e")] {
            std::fs::write(dir.path().join(name), format!("groups: [{{rules: [{{expr: {expr}}}]}}]")).unwrap();
        }
        let globals = Variables::new(Window { start: 0, end: 60_000 }, 1000, &[]).unwrap();
        let found = Vec::from_iter(read_all(&[dir.path().into()], &globals).unwrap().iter().map(Expression::outcome));
        let kinds = Vec::from_iter(found.iter().map(|outcome| outcome.split(':').next().unwrap()));
        assert_eq!(kinds, ["skipped", "b", "skipped", "e", "omitted"]);
    }
}
