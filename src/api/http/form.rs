//! Parses query strings and forms as Go's `net/http` does for Prometheus.
//!
//! *Invariants:* a malformed pair is skipped and the others are kept. The first error is recorded for handlers that
//! check it.
//!
//! *Not here:* the meaning of parameters (`api::http::params`).

use metrolith_model::labels::Quoted;

/// Maximum parameters per URL or form: a parameter as short as `a&` takes far more memory once decoded.
pub(super) const MAX_PAIRS: usize = 10_000;

/// Decoded name-value pairs, in order.
#[derive(Debug, Clone, Default)]
pub(super) struct Form {
    pub pairs: Vec<(String, String)>,
    /// The first parse error.
    pub problem: Option<String>,
}

/// The input has more than [`MAX_PAIRS`] parameters.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TooManyPairs;

impl Form {
    /// Adds the pairs of URL-encoded input such as `a=1&b=2`.
    pub(super) fn read(&mut self, encoded: &[u8]) -> Result<(), TooManyPairs> {
        let max_len = self.pairs.len() + MAX_PAIRS;
        for pair in encoded.split(|b| *b == b'&').filter(|pair| !pair.is_empty()) {
            let parsed = match pair.contains(&b';') {
                true => Err("invalid semicolon separator in query".to_owned()),
                false => {
                    let at = pair.iter().position(|b| *b == b'=');
                    let (name, value) = at.map_or((pair, &b""[..]), |at| (&pair[..at], &pair[at + 1..]));
                    unescape(name).and_then(|name| Ok((name, unescape(value)?)))
                }
            };
            match parsed {
                Ok(_) if self.pairs.len() == max_len => return Err(TooManyPairs),
                Ok(pair) => self.pairs.push(pair),
                Err(problem) => self.record_problem(problem),
            }
        }
        Ok(())
    }

    /// Records an error if it is the first.
    pub(super) fn record_problem(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }

    /// Adds the values of a `multipart/form-data` body, skipping files. A malformed body adds nothing, as in Go.
    pub(super) fn read_multipart(&mut self, body: &[u8], boundary: &str) -> Result<(), TooManyPairs> {
        let Some(parts) = parts(body, boundary) else { return Ok(()) };
        if parts.len() > MAX_PAIRS {
            return Err(TooManyPairs);
        }
        self.pairs.extend(parts);
        Ok(())
    }
}

/// Decodes percent escapes such as `%41`, and `+` as a space.
fn unescape(text: &[u8]) -> Result<String, String> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        out.push(match first {
            b'+' => b' ',
            b'%' => match hex_pair(tail) {
                Some(byte) => {
                    rest = &tail[2..];
                    byte
                }
                None => {
                    let escape = String::from_utf8_lossy(&tail[..tail.len().min(2)]);
                    return Err(format!("invalid URL escape {}", Quoted(&format!("%{escape}"))));
                }
            },
            other => *other,
        });
    }
    Ok(String::from_utf8(out).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

/// Decodes the first two hexadecimal digits as a byte.
pub(super) fn hex_pair(text: &[u8]) -> Option<u8> {
    let digit = |at: usize| char::from(*text.get(at)?).to_digit(16);
    Some((digit(0)? * 16 + digit(1)?) as u8)
}

/// Limits the search for duplicate parameters, which is quadratic.
const MAX_MEDIA_PARAMETERS: usize = 64;

/// The value of a `Content-Type` (or `Content-Disposition`) header.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MediaType {
    /// Type and subtype, in lower case.
    pub name: String,
    /// Parameters with lower-case names; empty if any is malformed.
    pub parameters: Vec<(String, String)>,
    /// The error from parsing the parameters.
    pub problem: Option<&'static str>,
}

impl MediaType {
    pub(super) fn parse(text: &str) -> Self {
        let (name, mut rest) = text.split_at(text.find(';').unwrap_or(text.len()));
        let mut media_type = Self { name: name.trim().to_ascii_lowercase(), ..Self::default() };
        while !rest.trim().is_empty() && rest.trim() != ";" {
            let next = parameter(rest).filter(|_| media_type.parameters.len() < MAX_MEDIA_PARAMETERS);
            let Some((name, value, tail)) = next else {
                return Self { parameters: Vec::new(), problem: Some("mime: invalid media parameter"), ..media_type };
            };
            if media_type.parameter(&name).is_some() {
                return Self { parameters: Vec::new(), problem: Some("mime: duplicate parameter name"), ..media_type };
            }
            media_type.parameters.push((name, value));
            rest = tail;
        }
        media_type
    }

    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }
}

/// Parses `; name=value` or `; name="value"`, and also returns the remaining input.
fn parameter(text: &str) -> Option<(String, String, &str)> {
    let rest = text.trim_start().strip_prefix(';')?.trim_start();
    let (name, rest) = token(rest);
    let rest = rest.trim_start().strip_prefix('=')?.trim_start();
    let (value, rest) = match rest.strip_prefix('"') {
        Some(quoted) => unquote(quoted)?,
        None => {
            let (value, rest) = token(rest);
            // An empty value must be quoted.
            (Some(value.to_owned()).filter(|value| !value.is_empty())?, rest)
        }
    };
    (!name.is_empty()).then(|| (name.to_ascii_lowercase(), value, rest))
}

fn token(text: &str) -> (&str, &str) {
    let is_token = |c: char| c.is_ascii_graphic() && !"()<>@,;:\\\"/[]?=".contains(c);
    text.split_at(text.find(|c| !is_token(c)).unwrap_or(text.len()))
}

/// Returns the unescaped text before the closing quote, and the remaining input.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut out = String::new();
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some((out, &text[at + 1..])),
            // A backslash escapes only quotes and backslashes: browsers send Windows paths unescaped.
            '\\' if text[at + 1..].starts_with(['"', '\\']) => out.extend(chars.next().map(|(_, c)| c)),
            c => out.push(c),
        }
    }
    None
}

/// Names and values of a multipart body; `None` if it is malformed or truncated.
fn parts(body: &[u8], boundary: &str) -> Option<Vec<(String, String)>> {
    let line = format!("\r\n--{boundary}");
    // The first boundary needs no preceding line break.
    let mut rest = match body.strip_prefix(&line.as_bytes()[2..]) {
        Some(rest) => rest,
        None => split_around(body, line.as_bytes())?.1,
    };
    let mut pairs = Vec::new();
    while !rest.starts_with(b"--") {
        let (padding, part) = split_around(rest, b"\r\n")?;
        if !padding.trim_ascii().is_empty() {
            return None;
        }
        let (part, next) = split_around(part, line.as_bytes())?;
        let (headers, value) = split_around(part, b"\r\n\r\n")?;
        let headers = String::from_utf8_lossy(headers);
        let disposition = headers.lines().find_map(|line| {
            let (name, value) = line.split_once(':')?;
            name.trim().eq_ignore_ascii_case("content-disposition").then(|| MediaType::parse(value))
        });
        if let Some(header) = disposition.filter(|d| d.name == "form-data" && d.parameter("filename").is_none())
            && let Some(name) = header.parameter("name").filter(|name| !name.is_empty())
        {
            pairs.push((name.to_owned(), String::from_utf8_lossy(value).into_owned()));
        }
        rest = next;
    }
    Some(pairs)
}

/// Splits `text` around the first `separator`.
fn split_around<'a>(text: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = text.windows(separator.len()).position(|w| w == separator)?;
    Some((&text[..at], &text[at + separator.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> (Vec<(String, String)>, Option<String>) {
        let mut form = Form::default();
        form.read(text.as_bytes()).unwrap();
        (form.pairs, form.problem)
    }

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn malformed_pairs_are_skipped() {
        assert_eq!(read("a=1+2&&b=%41=&c"), (vec![pair("a", "1 2"), pair("b", "A="), pair("c", "")], None));
        assert_eq!(read("a=5%&b=1"), (vec![pair("b", "1")], Some("invalid URL escape \"%\"".into())));
        assert_eq!(read("a=%zz&b=%2&c=1").1.as_deref(), Some("invalid URL escape \"%zz\""));
        assert_eq!(read("a=1;b=2&c=3"), (vec![pair("c", "3")], Some("invalid semicolon separator in query".into())));
    }

    #[test]
    fn the_number_of_pairs_is_bounded() {
        assert_eq!(Form::default().read(&b"a&".repeat(MAX_PAIRS)), Ok(()));
        assert_eq!(Form::default().read(&b"a&".repeat(MAX_PAIRS + 1)), Err(TooManyPairs));
    }

    #[test]
    fn media_types_are_case_insensitive_and_validated() {
        let parsed = MediaType::parse(" Multipart/Form-Data; Boundary=\"a\\\"b\" ;");
        assert_eq!((parsed.name.as_str(), parsed.parameter("boundary")), ("multipart/form-data", Some("a\"b")));
        for invalid in ["a/b; charset", "a/b; charset=\"x", "a/b; boundary=", "a/b; x=1 y"] {
            let parsed = MediaType::parse(invalid);
            assert_eq!(
                (parsed.name.as_str(), parsed.problem),
                ("a/b", Some("mime: invalid media parameter")),
                "{invalid}"
            );
        }
        assert_eq!(MediaType::parse("a/b; x=1; X=2").problem, Some("mime: duplicate parameter name"));
        assert_eq!(MediaType::parse("a/b; x=\"\"").parameter("x"), Some(""));
    }

    #[test]
    fn multipart_bodies_yield_values_but_not_files() {
        let part = |parameters: &str, value: &str| {
            format!("--Zz\r\nContent-Disposition: form-data; {parameters}\r\n\r\n{value}\r\n")
        };
        let file = part("name=\"f\"; filename=\"x\"", "no");
        let body = format!("before\r\n{}{file}{}--Zz--\r\nafter", part("name=\"a\"", "1\r\n2"), part("name=b", ""));
        let mut form = Form::default();
        form.read_multipart(body.as_bytes(), "Zz").unwrap();
        assert_eq!(form.pairs, [pair("a", "1\r\n2"), pair("b", "")]);
        for invalid in [&body[..body.len() - 12], "", "--Zz", "--Zz--"] {
            let mut form = Form::default();
            form.read_multipart(invalid.as_bytes(), "Zz").unwrap();
            assert_eq!(form.pairs, [], "{invalid}");
        }
    }
}
