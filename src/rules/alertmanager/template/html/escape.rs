//! Escapes and filters for text in HTML, URLs, styles and scripts.

use std::fmt::Write;

/// What Go writes in place of a value that no escaping makes safe. Users can search for it.
pub(super) const REFUSED: &str = "ZgotmplZ";

/// Appends text between tags or in an attribute's value. With `has_entities`, its `&` are kept.
pub(super) fn push_html(out: &mut String, text: &str, has_entities: bool, is_unquoted: bool) {
    // Otherwise the next attribute would become the value.
    if is_unquoted && text.is_empty() {
        out.push_str(REFUSED);
    }
    for c in text.chars() {
        match c {
            '\0' => out.push(char::REPLACEMENT_CHARACTER),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '&' if !has_entities => out.push_str("&amp;"),
            '"' | '\'' | '+' => _ = write!(out, "&#{};", u32::from(c)),
            '\t'..='\r' | ' ' | '=' | '`' if is_unquoted => _ = write!(out, "&#{};", u32::from(c)),
            c => out.push(c),
        }
    }
}

/// The text of a piece of HTML.
pub(super) fn strip_tags(html: &str) -> String {
    let mut pieces = html.split('<');
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '/' | '!')) {
            true => out.push_str(piece.split_once('>').map_or("", |(_, text)| text)),
            false => out.extend(["<", piece]),
        }
    }
    out
}

/// Whether a URL is relative or has a scheme that runs no code.
pub(super) fn has_safe_scheme(url: &str) -> bool {
    url.split_once(':').is_none_or(|(scheme, _)| {
        scheme.contains('/') || ["http", "https", "mailto"].iter().any(|safe| scheme.eq_ignore_ascii_case(safe))
    })
}

/// Percent-encodes text. With `is_url`, its delimiters and escapes are kept.
pub(super) fn url(text: &str, is_url: bool) -> String {
    let (bytes, mut out) = (text.as_bytes(), String::with_capacity(text.len()));
    for (at, &b) in bytes.iter().enumerate() {
        let is_kept = match b {
            b'%' => is_url && bytes.get(at + 1..at + 3).is_some_and(|code| code.iter().all(u8::is_ascii_hexdigit)),
            _ => b.is_ascii_alphanumeric() || b"-._~".contains(&b) || is_url && b"!#$&*+,/:;=?@[]".contains(&b),
        };
        if is_kept { out.push(char::from(b)) } else { _ = write!(out, "%{b:02x}") }
    }
    out
}

/// Whether text is a mere keyword, colour or quantity.
pub(super) fn is_safe_style_value(text: &str) -> bool {
    let letters: String = text.chars().filter(char::is_ascii_alphabetic).map(|c| c.to_ascii_lowercase()).collect();
    let has_syntax = text.contains(|c| "\0\"'()/;@[\\]`{}<>".contains(c)) || text.contains("--");
    !has_syntax && !letters.contains("expression") && !letters.contains("mozbinding")
}

pub(super) fn style_string(text: &str) -> String {
    let (mut out, mut rest) = (String::with_capacity(text.len()), text.chars().peekable());
    while let Some(c) = rest.next() {
        if c == '\\' {
            out.push_str(r"\\");
        } else if "\0\t\n\x0c\r\"&'()+/:;<>{}".contains(c) {
            // A space ends the number, where the next character could belong to it.
            let needs_end = rest.peek().is_none_or(|next| next.is_ascii_hexdigit() || next.is_ascii_whitespace());
            _ = write!(out, "\\{:x}{}", u32::from(c), if needs_end { " " } else { "" });
        } else {
            out.push(c);
        }
    }
    out
}

/// Escapes all but letters and digits, which is more than Go does. The result is then inert even in a comment or a
/// regular expression, so scripts need no parser.
pub(super) fn script_string(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(b) if b.is_ascii_alphanumeric() => out.push(char::from(b)),
            _ => _ = write!(out, "\\u{unit:04x}"),
        }
    }
    out
}
