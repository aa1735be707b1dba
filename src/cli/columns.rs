//! Column alignment, and escaping of untrusted text for terminals.
//!
//! *Invariants:* the first row is the heading; lines have no trailing blanks. A cell cannot break out of its row or
//! send control sequences to the terminal.
//!
//! *Not here:* cell contents.

use std::borrow::Cow;

/// Escapes line breaks, control characters, and characters that reorder or restyle the surrounding text.
pub(super) fn printable(text: &str) -> Cow<'_, str> {
    let needs_escape = |c: char| {
        // Invisible characters: direction marks, line separators and zero-width characters.
        let is_hidden = matches!(
            c,
            '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        );
        c.is_control() || is_hidden
    };
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if needs_escape(c) { out.extend(c.escape_default()) } else { out.push(c) }
    }
    Cow::Owned(out)
}

/// Formats rows with each column as wide as its widest cell. Numeric columns, with or without units, are right-aligned.
pub(super) fn aligned(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<Cow<'_, str>>> =
        rows.iter().map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();
    let columns = rows.first().map_or(0, Vec::len);
    let is_number = |cell: &str| cell == "–" || cell.split(' ').next().is_some_and(|word| word.parse::<f64>().is_ok());
    let layout: Vec<(usize, bool)> = (0..columns)
        .map(|c| {
            let width = rows.iter().map(|row| row[c].chars().count()).max().unwrap_or(0);
            (width, c > 0 && rows.iter().skip(1).all(|row| is_number(&row[c])))
        })
        .collect();
    let mut out = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, (width, is_right_aligned)) in row.iter().zip(&layout) {
            let pad = " ".repeat(width - cell.chars().count());
            line.push_str(&if *is_right_aligned { format!("{pad}{cell}  ") } else { format!("{cell}{pad}  ") });
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_cannot_inject_rows_or_control_sequences() {
        let cells =
            [["NAME", "N"], ["b 1\nup  forged\x1b[8m", "1"], ["\u{202e}\u{9b}2J\r\t", "2"], ["größe λ 🦀 C:\\n", "3"]];
        let rows: Vec<Vec<String>> = cells.iter().map(|row| row.map(str::to_owned).to_vec()).collect();
        let text = aligned(&rows);
        assert_eq!(text.lines().count(), 4, "{text}");
        assert!(!text.chars().any(|c| c != '\n' && c.is_control()), "{text:?}");
        assert!(text.contains("\nb 1\\nup  forged\\u{1b}[8m  1\n"), "{text}");
        assert!(text.contains("\n\\u{202e}\\u{9b}2J\\r\\t ") && text.contains("\ngröße λ 🦀 C:\\n "), "{text}");
    }
}
