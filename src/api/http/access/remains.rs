//! Tells which callers a file still has when it is invalid, perhaps not even YAML.
//!
//! *Invariants:* it is only used to revoke. A caller that is commented out counts as removed.
//!
//! *Not here:* reading a valid file (`file`).

use std::collections::HashMap;

/// The words of a file, without comments and punctuation.
pub(super) struct Remains<'a> {
    words: Vec<&'a str>,
    /// Where each word stands.
    places: HashMap<&'a str, Vec<usize>>,
}

impl<'a> Remains<'a> {
    pub(super) fn of(text: &'a str) -> Self {
        let code = text.split(['\n', '\r']).map(without_comment);
        let words = Vec::from_iter(code.flat_map(words));
        let mut places = HashMap::<_, Vec<_>>::new();
        for (at, word) in words.iter().enumerate() {
            places.entry(*word).or_default().push(at);
        }
        Self { words, places }
    }

    /// Whether `key` stands before `value`.
    pub(super) fn has(&self, key: &str, value: &str) -> bool {
        let pair = Vec::from_iter(words(key).chain(words(value)));
        // The last word is the rarest: a hash, or the end of a group's name.
        let ends = pair.last().and_then(|last| self.places.get(last));
        ends.into_iter().flatten().any(|end| self.words[..=*end].ends_with(&pair))
    }
}

fn without_comment(line: &str) -> &str {
    let begins_comment = |at: &usize| line[..*at].chars().next_back().is_none_or(char::is_whitespace);
    let comment = line.match_indices('#').map(|(at, _)| at).find(begins_comment);
    &line[..comment.unwrap_or(line.len())]
}

/// Leaves out what YAML allows between a key and its value: anchors, tags and the headers of block scalars.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let all = text.split(|c: char| c.is_whitespace() || "\"':,{}[]\u{feff}".contains(c));
    all.filter(|word| !word.is_empty() && !word.starts_with(['&', '!', '>', '|']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_remains_in_any_style_but_not_in_a_comment_or_under_another_name() {
        let has = |text| Remains::of(text).has("ada l", "$2y$1/a");
        let kept = ["ada l: $2y$1/a # x", "{\"ada l\":\"$2y$1/a\"", "x: {\r\n 'ada l': &a >-\r\n  $2y$1/a"];
        assert_eq!(kept.map(has), [true; 3]);
        let gone = ["# ada l: $2y$1/a", "ada l: # $2y$1/a", "bob: $2y$1/a\nada l:", "ada l: $2y$1/ab", ""];
        assert_eq!(gone.map(has), [false; 5]);
    }
}
