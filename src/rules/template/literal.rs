//! Reads string and integer literals like Go's `strconv`.

/// Unquotes a literal in any kind of quotes. Returns `None` if an escape is invalid.
pub(super) fn unquote(quoted: &str) -> Option<String> {
    unquote_bytes(quoted).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Like [`unquote`], but keeps escaped bytes that are not UTF-8.
pub(crate) fn unquote_bytes(quoted: &str) -> Option<Vec<u8>> {
    let quote = quoted.chars().next()?;
    let inner = quoted.get(1..quoted.len().checked_sub(1)?)?;
    if quote == '`' {
        return Some(inner.replace('\r', "").into_bytes());
    }
    let (mut out, mut rest) = (Vec::with_capacity(inner.len()), inner);
    while let Some(at) = rest.find('\\') {
        out.extend_from_slice(&rest.as_bytes()[..at]);
        let escape = &rest[at + 1..];
        let first = escape.chars().next()?;
        let escaped_byte = match first {
            'a' => 0x07,
            'b' => 0x08,
            'f' => 0x0c,
            'n' => b'\n',
            'r' => b'\r',
            't' => b'\t',
            'v' => 0x0b,
            '\\' => b'\\',
            c if c == quote => c as u8,
            _ => 0,
        };
        if escaped_byte != 0 {
            out.push(escaped_byte);
            rest = &escape[1..];
            continue;
        }
        let (from, digits, radix) = match first {
            'x' => (1, 2, 16),
            'u' => (1, 4, 16),
            'U' => (1, 8, 16),
            '0'..='7' => (0, 3, 8),
            _ => return None,
        };
        let code = u32::from_str_radix(escape.get(from..from + digits)?, radix).ok()?;
        match first {
            'u' | 'U' => out.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes()),
            _ => out.push(u8::try_from(code).ok()?),
        }
        rest = &escape[from + digits..];
    }
    out.extend_from_slice(rest.as_bytes());
    Some(out)
}

/// Parses an integer whose prefix gives its base.
pub(super) fn parse_integer(text: &str) -> Option<i64> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let parse_radix = |digits: &str, radix| i64::from_str_radix(digits, radix).ok();
    let integer = match lower.split_at_checked(2) {
        Some(("0x", hex)) => parse_radix(hex, 16),
        Some(("0o", octal)) => parse_radix(octal, 8),
        Some(("0b", binary)) => parse_radix(binary, 2),
        _ if lower.len() > 1 && lower.starts_with('0') => parse_radix(&lower[1..], 8),
        _ => lower.parse().ok(),
    };
    Some(sign * integer?)
}
