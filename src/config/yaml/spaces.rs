//! Names the characters that look like a space, but are text to YAML. They come with snippets from web pages and chats.
//!
//! *Invariants:* no valid text is rejected, and no hint quotes the text, which may hold secrets.

fn name_of(c: char) -> Option<&'static str> {
    match c {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => Some("a non-breaking space"),
        '\u{2000}'..='\u{2006}' | '\u{2008}'..='\u{200b}' | '\u{3000}' => Some("a Unicode space"),
        _ => None,
    }
}

/// Describes the first such character that stands where YAML expects a space. Between words, it may be meant.
/// `first_line` is the number of the text's first line.
pub(crate) fn find_false_space(text: &str, first_line: usize) -> Option<String> {
    let mut lines = text.lines().zip(first_line..);
    let (number, (c, name)) = lines.find_map(|(line, number)| Some((number, in_line(line)?)))?;
    Some(format!("line {number} has {name} (U+{:04X}): replace each with an ordinary space", u32::from(c)))
}

fn in_line(line: &str) -> Option<(char, &'static str)> {
    let line = line.trim_start_matches(' ');
    let code = line.split(" #").next().filter(|code| !code.starts_with('#'))?;
    code.char_indices().find_map(|(at, c)| {
        let name = name_of(c)?;
        let before = code[..at].trim_end_matches(' ').chars().next_back();
        let after = code[at + c.len_utf8()..].trim_start_matches(' ').chars().next();
        (before.is_none_or(|c| ":-,[{".contains(c)) || after.is_none_or(|c| "#]}".contains(c))).then_some((c, name))
    })
}

/// Adds the finding of [`find_false_space`] to an error about `text`, once.
pub fn with_false_space(text: &str, error: String) -> String {
    match find_false_space(text, 1) {
        Some(hint) if !error.contains(&hint) => format!("{error} ({hint})"),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml::{YamlDecoder, parse};

    fn decode(text: &str) -> Result<(), String> {
        let (documents, mut decoder) = (parse(text)?, YamlDecoder::new(false));
        let fields = decoder.fields(&documents.roots[0], "file", &["a", "b"]);
        decoder.list(fields.get("a"), "list");
        decoder.finish()
    }

    #[test]
    fn errors_of_syntax_and_of_fields_name_the_space() {
        for text in ["a:\n~ - b: 1", "b: 1\na:~[]\nc: 1", "a:\n  -~x", "a:\n~~b: 1\n~~b: 2"] {
            let error = decode(&text.replace('~', "\u{a0}")).unwrap_err();
            assert_eq!(error.matches("has a non-breaking space (U+00A0)").count(), 1, "{text}: {error}");
        }
    }

    #[test]
    fn spaces_in_prose_and_comments_are_not_blamed() {
        assert_eq!(find_false_space("a: 5\u{a0}km\n  #\u{a0}\nb: 1 # c:\u{a0}d", 1), None);
        assert!(find_false_space("a: 5\u{a0}km\r\n\u{3000}b: 1", 1).unwrap().starts_with("line 2 has a Unicode space"));
    }
}
