//! Scans plain, quoted and block scalars.
//!
//! *Invariants:* `indent` is the column of the enclosing block collection, or 0 outside any. Quoted scalars ignore it.
//!
//! *Not here:* the type of a scalar (`document`).

use super::cursor::{Cursor, is_blank};

/// Scans an unquoted scalar, and stops right after its last word. `flow` is the innermost open bracket.
pub(super) fn plain(cursor: &mut Cursor<'_>, indent: usize, flow: Option<char>) -> String {
    let is_in_flow = flow.is_some();
    let is_at_end = |cursor: &Cursor<'_>| match cursor.peek() {
        Some(':') if cursor.is_standard() && flow == Some('{') && cursor.rest[1..].starts_with([',', '}']) => true,
        Some(':') => cursor.is_space_after(1),
        Some(',' | '[' | ']' | '{' | '}') => is_in_flow,
        _ => cursor.is_space_after(0),
    };
    let mut text = String::new();
    loop {
        while !is_at_end(cursor) {
            text.extend(cursor.take());
        }
        let (mut next, length) = (*cursor, text.len());
        let is_outdented = fold(&mut next, &mut text).is_some_and(|column| !is_in_flow && column <= indent);
        if is_outdented || is_at_end(&next) || next.peek() == Some('#') || next.is_at_document_marker() {
            text.truncate(length);
            return text;
        }
        *cursor = next;
    }
}

/// Consumes the white space between two words and appends what it stands for. If the second word starts a line, returns
/// the column after that line's leading spaces.
fn fold(cursor: &mut Cursor<'_>, text: &mut String) -> Option<usize> {
    let blanks = cursor.take_while(is_blank);
    let Some(line_break) = cursor.take_break() else {
        text.push_str(blanks);
        return None;
    };
    let length = text.len();
    if line_break != '\n' {
        text.push(line_break);
    }
    let column = empty_lines(cursor, text);
    if text.len() == length {
        text.push(' ');
    }
    Some(column)
}

/// Appends the breaks of empty lines, and returns the column after the leading spaces of the next line.
fn empty_lines(cursor: &mut Cursor<'_>, text: &mut String) -> usize {
    loop {
        let spaces = cursor.take_while(|c| c == ' ');
        cursor.take_while(is_blank);
        let Some(line_break) = cursor.take_break() else { return spaces.len() + 1 };
        text.push(line_break);
    }
}

pub(super) fn quoted(cursor: &mut Cursor<'_>, quote: char) -> Result<String, String> {
    let (start, mut text) = (cursor.position, String::new());
    cursor.take();
    loop {
        fold(cursor, &mut text);
        if cursor.is_at_document_marker() {
            return Err(start.error("found unexpected document indicator"));
        }
        match cursor.take().ok_or_else(|| start.error("found unexpected end of stream"))? {
            '\'' if quote == '\'' && cursor.skip('\'') => text.push('\''),
            c if c == quote => return Ok(text),
            '\\' if quote == '"' && cursor.take_break().is_some() => {
                empty_lines(cursor, &mut text);
            }
            '\\' if quote == '"' => text.push(escape(cursor).map_err(|reason| cursor.position.error(reason))?),
            c => text.push(c),
        }
    }
}

fn escape(cursor: &mut Cursor<'_>) -> Result<char, &'static str> {
    Ok(match cursor.take() {
        Some(c @ (' ' | '\t' | '"' | '\'' | '/' | '\\')) => c,
        Some('0') => '\0',
        Some('a') => '\x07',
        Some('b') => '\x08',
        Some('t') => '\t',
        Some('n') => '\n',
        Some('v') => '\x0b',
        Some('f') => '\x0c',
        Some('r') => '\r',
        Some('e') => '\x1b',
        Some('N') => '\u{85}',
        Some('_') => '\u{a0}',
        Some('L') => '\u{2028}',
        Some('P') => '\u{2029}',
        Some('x') => code_point(cursor, 2)?,
        Some('u') => code_point(cursor, 4)?,
        Some('U') => code_point(cursor, 8)?,
        _ => return Err("found unknown escape character"),
    })
}

fn code_point(cursor: &mut Cursor<'_>, digits: usize) -> Result<char, &'static str> {
    let hex = |cursor: &mut Cursor<'_>| {
        let code = (0..digits).try_fold(0, |code, _| Some(code * 16 + cursor.take()?.to_digit(16)?));
        code.ok_or("did not find expected hexadecimal number")
    };
    let code = hex(cursor)?;
    let mut found = char::from_u32(code);
    // JSON writes a character above U+FFFF as a surrogate pair.
    if found.is_none() && digits == 4 && cursor.skip('\\') && cursor.skip('u') {
        found = char::decode_utf16([code as u16, hex(cursor)? as u16]).next().and_then(Result::ok);
    }
    found.ok_or("found invalid Unicode character escape code")
}

/// Scans a scalar that starts with `|` or `>`, and stops in the indentation of the line after it.
pub(super) fn block(cursor: &mut Cursor<'_>, indent: usize) -> Result<String, String> {
    let is_folded = cursor.take() == Some('>');
    let is_chomping = |c: char| matches!(c, '+' | '-');
    let chomping = cursor.take_if(is_chomping);
    let increment = cursor.take_if(|c| matches!(c, '1'..='9')).and_then(|digit| digit.to_digit(10));
    let chomping = chomping.or_else(|| cursor.take_if(is_chomping));
    cursor.skip_blanks_and_comment();
    if !cursor.is_at_line_end() {
        return Err(cursor.position.error("did not find expected comment or line break"));
    }
    cursor.take_break();

    let explicit_column = increment.map(|increment| indent.max(1) + increment as usize);
    let (mut breaks, deepest) = block_indentation(cursor, explicit_column.unwrap_or(usize::MAX));
    let column = explicit_column.unwrap_or(deepest.max(indent.max(1) + 1));
    let (mut text, mut line_break, mut was_indented) = (String::new(), None, false);
    while cursor.position.column == column && !cursor.rest.is_empty() {
        let is_indented = cursor.peek().is_some_and(is_blank);
        if !is_folded || line_break != Some('\n') || was_indented || is_indented {
            text.extend(line_break);
        } else if breaks.is_empty() {
            text.push(' ');
        }
        text.extend([&breaks, cursor.take_line()]);
        (line_break, was_indented) = (cursor.take_break().or(cursor.is_standard().then_some('\n')), is_indented);
        (breaks, _) = block_indentation(cursor, column);
    }
    if chomping != Some('-') {
        text.extend(line_break);
    }
    if chomping == Some('+') {
        text.push_str(&breaks);
    }
    Ok(text)
}

/// Skips empty lines, and spaces before `column`. Returns the line breaks and the highest column reached.
fn block_indentation(cursor: &mut Cursor<'_>, column: usize) -> (String, usize) {
    let (mut breaks, mut deepest) = (String::new(), 0);
    loop {
        while cursor.position.column < column && cursor.skip(' ') {}
        deepest = deepest.max(cursor.position.column);
        let Some(line_break) = cursor.take_break() else { return (breaks, deepest) };
        breaks.push(line_break);
    }
}
