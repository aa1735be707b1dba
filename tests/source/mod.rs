//! Reads the project's Rust sources for the tests that check its structure.

#![allow(dead_code, clippy::unwrap_used, reason = "test code, of which each binary uses its own part")]

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Root of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(|dir| dir.join("Cargo.lock").exists()).unwrap()
}

/// One file below `src/`.
pub(crate) struct Source {
    /// Path below the repository, with `/`.
    pub path: String,
    pub text: String,
    /// The text with comments and string and character literals blanked; as many lines as `text`.
    pub code: String,
}

impl Source {
    fn read(path: &Path) -> Self {
        let text = std::fs::read_to_string(path).unwrap();
        let path = path.strip_prefix(root()).unwrap().to_str().unwrap().replace('\\', "/");
        let code = code_of(&text);
        Self { path, text, code }
    }

    /// Whether the file holds nothing but tests.
    pub(crate) fn is_test_file(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }

    /// Returns the number of lines before the inline tests: all lines if there are no tests, and 0 for a test file.
    pub(crate) fn lines_before_tests(&self) -> usize {
        if self.is_test_file() {
            return 0;
        }
        let lines: Vec<&str> = self.code.lines().collect();
        let starts_tests = |at: usize| {
            lines[at].trim() == "#[cfg(test)]"
                && lines[at + 1..].iter().find(|l| !l.trim_start().starts_with("#[")).is_some_and(|l| {
                    let l = l.trim_start();
                    ["mod ", "pub mod ", "pub(crate) mod "].iter().any(|start| l.starts_with(start))
                        && l.trim_end().ends_with('{')
                })
        };
        (0..lines.len()).find(|at| starts_tests(*at)).unwrap_or(lines.len())
    }

    /// The directory of its crate below `src/`; empty for the crate `metrolith`.
    pub(crate) fn crate_name(&self) -> &str {
        let first = self.path.split('/').nth(1).unwrap();
        if crates().iter().any(|name| name == first) { first } else { "" }
    }

    /// Modules from the crate's root to this file: `src/catalog/meta/state.rs` is `["meta", "state"]`.
    pub(crate) fn module(&self) -> Vec<&str> {
        let inside = self.path.strip_prefix("src/").unwrap().strip_suffix(".rs").unwrap();
        let parts = inside.split('/').skip(usize::from(!self.crate_name().is_empty()));
        parts.filter(|part| *part != "mod").collect()
    }
}

/// The directories of the crates below `src/`, in the order of the workspace's members.
pub(crate) fn crates() -> &'static [String] {
    static CRATES: LazyLock<Vec<String>> = LazyLock::new(|| {
        let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
        let members = manifest.split_once("\nmembers = [").unwrap().1.split_once(']').unwrap().0;
        members.split('"').filter_map(|member| member.strip_prefix("src/")).map(str::to_owned).collect()
    });
    &CRATES
}

/// All files below `src/`, sorted.
pub(crate) fn all() -> &'static [Source] {
    static ALL: LazyLock<Vec<Source>> = LazyLock::new(|| {
        let mut paths = Vec::new();
        walk(&root().join("src"), "rs", &mut paths);
        paths.sort();
        paths.iter().map(|path| Source::read(path)).collect()
    });
    &ALL
}

/// Adds all files below `dir` whose name ends in `.ext`. It follows no links.
pub(crate) fn walk(dir: &Path, ext: &str, out: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_symlink() {
            continue;
        }
        if path.is_dir() {
            walk(&path, ext, out);
        } else if path.extension().is_some_and(|e| e == ext) {
            out.push(path);
        }
    }
}

/// Blanks comments and string and character literals, including their quotes, keeping every newline.
pub(crate) fn code_of(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let end = end_of_comment_or_literal(&chars, at);
        if end == at {
            out.push(chars[at]);
            at += 1;
        } else {
            out.extend(chars[at..end].iter().map(|c| if *c == '\n' { '\n' } else { ' ' }));
            at = end;
        }
    }
    out
}

/// End of the comment or literal that begins at `at`; `at` itself if none does.
fn end_of_comment_or_literal(chars: &[char], at: usize) -> usize {
    let next = |ahead: usize| chars.get(at + ahead).copied().unwrap_or('\0');
    let word_before = at > 0 && (chars[at - 1].is_alphanumeric() || chars[at - 1] == '_');
    match chars[at] {
        '/' if next(1) == '/' => at + chars[at..].iter().take_while(|c| **c != '\n').count(),
        '/' if next(1) == '*' => {
            let (mut depth, mut i) = (0, at);
            while i < chars.len() {
                match (chars[i], chars.get(i + 1)) {
                    ('/', Some('*')) => (depth, i) = (depth + 1, i + 2),
                    ('*', Some('/')) => (depth, i) = (depth - 1, i + 2),
                    _ => i += 1,
                }
                if depth == 0 {
                    break;
                }
            }
            i
        }
        '"' => end_of_quoted(chars, at, '"'),
        'r' if !word_before && (next(1) == '"' || next(1) == '#') => end_of_raw_string(chars, at + 1).unwrap_or(at),
        'b' if !word_before && next(1) == 'r' => end_of_raw_string(chars, at + 2).unwrap_or(at),
        // A quote opens a character literal if it closes after one character or an escape; otherwise, a lifetime.
        '\'' if next(1) == '\\' => end_of_quoted(chars, at, '\''),
        '\'' if next(2) == '\'' => at + 3,
        _ => at,
    }
}

fn end_of_quoted(chars: &[char], at: usize, quote: char) -> usize {
    let mut i = at + 1;
    while i < chars.len() && chars[i] != quote {
        i += if chars[i] == '\\' { 2 } else { 1 };
    }
    (i + 1).min(chars.len())
}

/// End of a raw string whose hashes begin at `at`.
fn end_of_raw_string(chars: &[char], at: usize) -> Option<usize> {
    let hashes = chars[at..].iter().take_while(|c| **c == '#').count();
    if chars.get(at + hashes) != Some(&'"') {
        return None;
    }
    let mut i = at + hashes + 1;
    while i < chars.len() {
        if chars[i] == '"' && chars[i + 1..].iter().take_while(|c| **c == '#').take(hashes).count() == hashes {
            return Some(i + 1 + hashes);
        }
        i += 1;
    }
    Some(chars.len())
}
