//! Shortens texts to the limits of services.
//!
//! *Invariants:* a text within the limit stays as it is. Any other ends in `…`, which counts towards the limit.
//!
//! *Not here:* the limits (`services`).

const ELLIPSIS: char = '…';
/// As in `&#x10FFFF;`.
const MAX_ENTITY_BYTES: usize = 10;

/// The size of a character in the unit of a limit.
type Measure = fn(char) -> usize;

/// Counts UTF-16 units. Most services do not say what a character is, and this count is never too low.
pub(super) fn cut(text: String, max_chars: usize) -> String {
    cut_by(text, max_chars, char::len_utf16)
}

pub(super) fn cut_by(mut text: String, max: usize, measure: Measure) -> String {
    let (mut used, mut end) = (0, 0);
    for c in text.chars() {
        used += measure(c);
        if used > max {
            break;
        }
        if used + measure(ELLIPSIS) <= max {
            end += c.len_utf8();
        }
    }
    if used > max {
        text.truncate(end);
        text.push(ELLIPSIS);
    }
    text
}

pub(super) fn size(text: &str, measure: Measure) -> usize {
    text.chars().map(measure).sum()
}

/// The bytes of a character in a JSON string, at most.
pub(super) fn json_bytes(c: char) -> usize {
    match c {
        '"' | '\\' | '\n' | '\r' | '\t' => 2,
        ..' ' => 6,
        _ => c.len_utf8(),
    }
}

/// Cuts outside tags and entities, and closes the open elements. `max_shown` limits the UTF-16 units that a reader
/// sees, `max_source` the whole text by `measure`.
pub(super) fn cut_html(html: String, max_shown: usize, max_source: usize, measure: Measure) -> String {
    if size(&html, measure) <= max_source && tokens(&html).map(shown_size).sum::<usize>() <= max_shown {
        return html;
    }
    let (mut kept, mut end_tags) = (String::new(), Vec::<String>::new());
    let (mut shown, mut source) = (1, measure(ELLIPSIS));
    for token in tokens(&html) {
        if let Some(end_tag) = end_tags.pop_if(|_| token.starts_with("</")) {
            // It was counted with its start tag.
            kept += &end_tag;
            continue;
        }
        let end_tag = end_tag_for(token);
        shown += shown_size(token);
        source += size(token, measure) + end_tag.as_ref().map_or(0, |tag| size(tag, measure));
        if shown > max_shown || source > max_source {
            break;
        }
        kept += token;
        end_tags.extend(end_tag);
    }
    kept.push(ELLIPSIS);
    kept.extend(end_tags.into_iter().rev());
    kept
}

/// Splits into tags, entities and characters.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let length = match rest.chars().next()? {
            '<' => rest.find('>').map_or(rest.len(), |at| at + 1),
            '&' => {
                let name = rest[1..].bytes().take_while(|b| b.is_ascii_alphanumeric() || *b == b'#').count();
                if name + 2 <= MAX_ENTITY_BYTES && rest[1 + name..].starts_with(';') { name + 2 } else { 1 }
            }
            c => c.len_utf8(),
        };
        let token;
        (token, rest) = rest.split_at(length);
        Some(token)
    })
}

fn shown_size(token: &str) -> usize {
    match token.as_bytes() {
        [b'<', ..] => 0,
        // Only a long number can stand for a character of two units.
        [b'&', b'#', ..] => 1 + usize::from(token.len() >= "&#65536;".len()),
        _ if matches!(token, "&lt;" | "&gt;" | "&amp;" | "&quot;") => 1,
        // Telegram shows other named entities as they are.
        _ => size(token, char::len_utf16),
    }
}

fn end_tag_for(token: &str) -> Option<String> {
    let name = token.strip_prefix('<')?.split(|c: char| c.is_whitespace() || c == '>' || c == '/').next()?;
    (!name.is_empty() && !name.eq_ignore_ascii_case("br")).then(|| format!("</{name}>"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_text_above_the_limit_is_cut() {
        for (text, expected) in [("äbcd", "äbcd"), ("äbcde", "äbc…"), ("🔥🔥", "🔥🔥"), ("🔥🔥a", "🔥…")]
        {
            assert_eq!(cut(text.into(), 4), expected);
        }
    }

    #[test]
    fn markup_is_not_counted_as_shown_text() {
        let html = "<b>a&lt;<a href=\"u\">bcd</a></b>";
        assert_eq!(cut_html(html.into(), 5, 99, char::len_utf8), html);
        assert_eq!(cut_html(html.into(), 4, 99, char::len_utf8), "<b>a&lt;<a href=\"u\">b…</a></b>");
    }

    #[test]
    fn html_stays_valid_wherever_it_is_cut() {
        let html = "ä<b>🔥&amp;<a href=\"u\">x&#43;<i>y</i></a></b> <i>&lt;z</i> end";
        for max in 3..=html.len() {
            let cut = cut_html(html.into(), 99, max, char::len_utf8);
            assert!(cut.len() <= max, "{cut}");
            for (start, end) in [("<", ">"), ("&", ";"), ("<b", "</b"), ("<a", "</a"), ("<i", "</i")] {
                assert_eq!(cut.matches(start).count(), cut.matches(end).count(), "{cut}");
            }
        }
    }
}
