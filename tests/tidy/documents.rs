//! Links between Markdown files, their anchors, and the manual's table of contents.

use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

use crate::source;

#[test]
fn links_and_anchors_resolve() {
    let root = source::root();
    let mut documents = Vec::new();
    for dir in ["docs", "src", "deploy", "chaos", "examples", "tests/manual"] {
        source::walk(&root.join(dir), "md", &mut documents);
    }
    // Their subdirectories may hold builds and the packages of others.
    for dir in ["", "ui", "fuzz", "tests", "scripts", "benches"] {
        let files = std::fs::read_dir(root.join(dir)).unwrap().map(|entry| entry.unwrap().path());
        documents.extend(files.filter(|path| is_markdown(path)));
    }
    let mut problems = Vec::new();
    for document in &documents {
        for link in links(&read_to_string(document).unwrap()).iter().filter(|link| !resolves(document, link)) {
            problems.push(format!("{}: {link}", document.strip_prefix(root).unwrap().display()));
        }
    }
    assert!(problems.is_empty(), "broken links:\n{}", problems.join("\n"));
}

#[test]
fn the_summary_lists_every_page() {
    let docs = source::root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let listed: Vec<PathBuf> = links(&read_to_string(&summary).unwrap()).iter().map(|link| docs.join(link)).collect();
    let mut pages = Vec::new();
    source::walk(&docs, "md", &mut pages);
    pages.retain(|page| *page != summary && !listed.contains(page));
    assert!(pages.is_empty(), "add these pages to docs/SUMMARY.md, or the book lacks them: {pages:#?}");
}

#[test]
fn finds_links_and_anchors_outside_code() {
    let text = "# 1. A `b_c`, [d](e.md)\n```sh\n# no [f](g)\n```\n## Undo\n## Undo\n\
                `[h](i)` [`j`](#k) <a id=\"Old\"></a>\n[l]: m.md\n";
    assert_eq!(links(text), ["e.md", "#k", "m.md"]);
    assert_eq!(Vec::from_iter(anchors(text)), ["1-a-b_c-d", "Old", "undo", "undo-1"]);
}

#[test]
fn rejects_missing_files_and_anchors() {
    let summary = source::root().join("docs/SUMMARY.md");
    for (link, exists) in [("#summary", true), ("#absent", false), ("start.md#summary", false), ("absent.md", false)] {
        assert_eq!(resolves(&summary, link), exists, "{link}");
    }
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

fn resolves(document: &Path, link: &str) -> bool {
    if link.contains("://") || link.starts_with("mailto:") {
        return true;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { document.to_owned() } else { document.parent().unwrap().join(file) };
    target.exists()
        && (anchor.is_empty() || is_markdown(&target) && anchors(&read_to_string(&target).unwrap()).contains(anchor))
}

/// The lines outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut fenced = false;
    text.lines().filter(move |line| {
        fenced ^= line.trim_start().starts_with("```");
        !fenced
    })
}

/// The targets of `[text](target)` and `[label]: target`.
fn links(text: &str) -> Vec<String> {
    // The first alternative skips inline code.
    static LINK: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"`[^`]*`|\]\(([^)]*)\)|^\[[^\]]+\]: (\S+)$").unwrap());
    let found = prose(text).flat_map(|line| LINK.captures_iter(line));
    found.filter_map(|link| link.get(1).or(link.get(2))).map(|target| target.as_str().to_owned()).collect()
}

/// The anchors that GitHub and mdBook give to headings, and those of `<a id="…">`.
fn anchors(text: &str) -> BTreeSet<String> {
    static DROPPED: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\]\([^)]*\)|[^\w -]").unwrap());
    let mut found = BTreeSet::new();
    for line in prose(text) {
        if let Some(title) = line.strip_prefix('#').and_then(|rest| rest.trim_start_matches('#').strip_prefix(' ')) {
            let name = DROPPED.replace_all(title.trim(), "").to_lowercase().replace(' ', "-");
            let mut anchor = name.clone();
            let mut repeats = 0;
            while !found.insert(anchor) {
                repeats += 1;
                anchor = format!("{name}-{repeats}");
            }
        }
        found.extend(line.split("<a id=\"").skip(1).filter_map(|rest| rest.split('"').next()).map(str::to_owned));
    }
    found
}
