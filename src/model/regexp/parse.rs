//! Parses a pattern into a syntax tree.
//!
//! *Invariants:* the parser accepts the same syntax as Go's `regexp/syntax` with its `Perl` flags, and returns the same
//! error messages, but its nesting limit is lower. It does not recurse: open groups are on an explicit stack.
//!
//! *Not here:* brackets (`bracket`), escapes (`escape`), named classes (`class`).

use regex_syntax::hir::{Capture, Class, ClassUnicode, ClassUnicodeRange, Dot, Hir, Look, Repetition};

use super::bracket::bracket;
use super::escape::{Rune, escape};
use super::{SyntaxError, class};

/// Maximum repeat count. The counts of nested repetitions are multiplied.
const MAX_REPEAT: i64 = 1000;
/// Maximum nesting depth. Go allows 1000, but the regex compiler recurses and must fit in the stack of any thread.
const MAX_HEIGHT: u32 = 250;

/// The flags in effect for a part of a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Flags {
    /// `i`
    pub fold_case: bool,
    /// `m`
    pub multi_line: bool,
    /// `s`
    pub dot_matches_newline: bool,
    /// `U`
    pub non_greedy: bool,
}

pub(super) struct ParsedRegex {
    pub hir: Hir,
    /// Capture group names by index. Group 0 is the entire match.
    pub names: Vec<Option<Box<str>>>,
}

/// A subtree, with the measurements needed to enforce the limits.
struct RegexSubtree {
    hir: Hir,
    height: u32,
    /// The largest product of nested repeat counts in the subtree.
    copies: i64,
}

impl RegexSubtree {
    fn leaf(hir: Hir) -> Self {
        Self { hir, height: 1, copies: 1 }
    }
}

/// A group that is not closed yet. The outermost group is the entire pattern.
#[derive(Default)]
struct OpenGroup {
    /// The flags to restore when the group closes.
    outer_flags: Flags,
    capture: Option<u32>,
    /// Alternatives before the last `|`.
    alternatives: Vec<RegexSubtree>,
    /// Subtrees of the current alternative.
    items: Vec<RegexSubtree>,
    /// Literal characters after `items`. They become one subtree, unless a repetition splits off the last character.
    text: String,
}

impl OpenGroup {
    /// Moves the pending literal characters into `items`.
    fn flush_literal(&mut self) {
        if !self.text.is_empty() {
            self.items.push(RegexSubtree::leaf(Hir::literal(std::mem::take(&mut self.text).into_bytes())));
        }
    }

    /// Removes the last character or subtree, as the operand of a repetition.
    fn pop(&mut self) -> Option<RegexSubtree> {
        let last = self.text.pop();
        self.flush_literal();
        last.map_or_else(|| self.items.pop(), |c| Some(RegexSubtree::leaf(Hir::literal(c.to_string().into_bytes()))))
    }
}

struct RegexParser<'p> {
    pattern: &'p str,
    flags: Flags,
    captures: bool,
    names: Vec<Option<Box<str>>>,
    /// The open groups that enclose `group`, outermost first.
    outer: Vec<OpenGroup>,
    group: OpenGroup,
}

/// Parses a pattern. If `captures` is false, the tree has no capture groups.
pub(super) fn parse(pattern: &str, flags: Flags, captures: bool) -> Result<ParsedRegex, SyntaxError> {
    let mut parser =
        RegexParser { pattern, flags, captures, names: vec![None], outer: Vec::new(), group: OpenGroup::default() };
    parser.run()?;
    if !parser.outer.is_empty() {
        return Err(SyntaxError::new("missing closing )", pattern));
    }
    let item = parser.join_group()?;
    Ok(ParsedRegex { hir: item.hir, names: parser.names })
}

impl<'p> RegexParser<'p> {
    fn run(&mut self) -> Result<(), SyntaxError> {
        let mut rest = self.pattern;
        let mut last_repeat = None;
        while let Some(c) = rest.chars().next() {
            let (from_token, after) = (rest, &rest[c.len_utf8()..]);
            let mut repeat = None;
            let (anchor_start, anchor_end) = match self.flags.multi_line {
                true => (Look::StartLF, Look::EndLF),
                false => (Look::Start, Look::End),
            };
            rest = match c {
                '(' if after.starts_with('?') => self.special_group(from_token)?,
                '(' => {
                    self.open(true, None);
                    after
                }
                '|' => {
                    self.group.flush_literal();
                    let items = std::mem::take(&mut self.group.items);
                    self.group.alternatives.push(self.join(items, Hir::concat)?);
                    after
                }
                ')' => {
                    self.close()?;
                    after
                }
                '^' => self.push(Hir::look(anchor_start), after),
                '$' => self.push(Hir::look(anchor_end), after),
                '.' if self.flags.dot_matches_newline => self.push(Hir::dot(Dot::AnyChar), after),
                '.' => self.push(Hir::dot(Dot::AnyCharExceptLF), after),
                '[' => {
                    let (class, after) = bracket(from_token, self.flags.fold_case)?;
                    self.push(Hir::class(Class::Unicode(class)), after)
                }
                '*' | '+' | '?' => {
                    repeat = Some(from_token);
                    let count = match c {
                        '*' => (0, None),
                        '+' => (1, None),
                        _ => (0, Some(1)),
                    };
                    self.repeat(count, false, from_token, after, last_repeat)?
                }
                '{' => match counts(after) {
                    None => {
                        self.literal('{');
                        after
                    }
                    Some((min, max, after)) => {
                        let upper = max.unwrap_or(0);
                        let counts = [min, upper];
                        if !counts.iter().all(|n| (0..=MAX_REPEAT).contains(n)) || max.is_some_and(|max| min > max) {
                            return Err(SyntaxError::new("invalid repeat count", consumed(from_token, after)));
                        }
                        repeat = Some(from_token);
                        self.repeat((min, max), true, from_token, after, last_repeat)?
                    }
                },
                '\\' => self.backslash(from_token)?,
                c => {
                    self.literal(c);
                    after
                }
            };
            last_repeat = repeat;
        }
        Ok(())
    }

    /// Appends a leaf to the open group, and returns `rest` unchanged.
    fn push<'r>(&mut self, hir: Hir, rest: &'r str) -> &'r str {
        self.group.flush_literal();
        self.group.items.push(RegexSubtree::leaf(hir));
        rest
    }

    fn literal(&mut self, c: char) {
        if self.flags.fold_case {
            let mut class = ClassUnicode::new([ClassUnicodeRange::new(c, c)]);
            class.case_fold_simple();
            self.push(Hir::class(Class::Unicode(class)), "");
        } else {
            self.group.text.push(c);
        }
    }

    fn open(&mut self, is_capturing: bool, name: Option<&str>) {
        let mut capture = None;
        if is_capturing {
            capture = Some(self.names.len() as u32);
            self.names.push(name.map(Box::from));
        }
        self.group.flush_literal();
        let group = OpenGroup { outer_flags: self.flags, capture, ..OpenGroup::default() };
        self.outer.push(std::mem::replace(&mut self.group, group));
    }

    fn close(&mut self) -> Result<(), SyntaxError> {
        let mut item = self.join_group()?;
        let Some(outer) = self.outer.pop() else {
            return Err(SyntaxError::new("unexpected )", self.pattern));
        };
        let group = std::mem::replace(&mut self.group, outer);
        self.flags = group.outer_flags;
        if let (Some(index), true) = (group.capture, self.captures) {
            // Go allows duplicate group names, so names are stored outside the tree.
            let capture = Capture { index, name: None, sub: Box::new(item.hir) };
            item = RegexSubtree { hir: Hir::capture(capture), height: item.height + 1, copies: item.copies };
            self.check_height(&item)?;
        }
        self.group.items.push(item);
        Ok(())
    }

    /// Combines the alternatives of the open group into one subtree.
    fn join_group(&mut self) -> Result<RegexSubtree, SyntaxError> {
        self.group.flush_literal();
        let items = std::mem::take(&mut self.group.items);
        let last = self.join(items, Hir::concat)?;
        let mut alternatives = std::mem::take(&mut self.group.alternatives);
        alternatives.push(last);
        self.join(alternatives, Hir::alternation)
    }

    fn join(&self, items: Vec<RegexSubtree>, combine: fn(Vec<Hir>) -> Hir) -> Result<RegexSubtree, SyntaxError> {
        let inner = items.iter().map(|i| i.height).max().unwrap_or(0);
        let height = if items.len() > 1 { inner + 1 } else { inner.max(1) };
        let copies = items.iter().map(|i| i.copies).max().unwrap_or(1);
        let item = RegexSubtree { hir: combine(items.into_iter().map(|i| i.hir).collect()), height, copies };
        self.check_height(&item)?;
        Ok(item)
    }

    fn check_height(&self, item: &RegexSubtree) -> Result<(), SyntaxError> {
        if item.height > MAX_HEIGHT {
            return Err(SyntaxError::new("expression nests too deeply", self.pattern));
        }
        Ok(())
    }

    /// Parses `(?P<name>`, `(?<name>`, `(?flags)` or `(?flags:`.
    fn special_group<'r>(&mut self, text: &'r str) -> Result<&'r str, SyntaxError> {
        let named = match &text[2..] {
            rest if rest.starts_with("P<") && text.len() > 4 => Some(4),
            rest if rest.starts_with('<') && text.len() > 3 => Some(3),
            _ => None,
        };
        if let Some(start) = named {
            let Some(end) = text.find('>') else {
                return Err(SyntaxError::new("invalid named capture", text));
            };
            let name = &text[start..end];
            if name.is_empty() || !name.bytes().all(|b| b == b'_' || b.is_ascii_alphanumeric()) {
                return Err(SyntaxError::new("invalid named capture", &text[..=end]));
            }
            self.open(true, Some(name));
            return Ok(&text[end + 1..]);
        }
        let (mut flags, mut is_enabling, mut saw_flag) = (self.flags, true, false);
        let mut end = 2;
        for c in text[2..].chars() {
            end += c.len_utf8();
            match c {
                'i' => flags.fold_case = is_enabling,
                'm' => flags.multi_line = is_enabling,
                's' => flags.dot_matches_newline = is_enabling,
                'U' => flags.non_greedy = is_enabling,
                '-' if is_enabling => {
                    (is_enabling, saw_flag) = (false, false);
                    continue;
                }
                ':' | ')' if is_enabling || saw_flag => {
                    if c == ':' {
                        self.open(false, None);
                    }
                    self.flags = flags;
                    return Ok(&text[end..]);
                }
                _ => break,
            }
            saw_flag = true;
        }
        Err(SyntaxError::new("invalid or unsupported Perl syntax", &text[..end]))
    }

    /// Applies a repetition operator to the last operand. `is_counted` is true for `{n,m}`. If the previous token was
    /// also a repetition operator, `last_repeat` is the rest of the pattern, starting at that token.
    fn repeat<'r>(
        &mut self,
        (min, max): (i64, Option<i64>),
        is_counted: bool,
        from_token: &'r str,
        mut after: &'r str,
        last_repeat: Option<&str>,
    ) -> Result<&'r str, SyntaxError> {
        let mut greedy = !self.flags.non_greedy;
        if let Some(rest) = after.strip_prefix('?') {
            (after, greedy) = (rest, !greedy);
        }
        if let Some(last) = last_repeat {
            return Err(SyntaxError::new("invalid nested repetition operator", consumed(last, after)));
        }
        let Some(item) = self.group.pop() else {
            return Err(SyntaxError::new("missing argument to repetition operator", consumed(from_token, after)));
        };
        let copies = match max.unwrap_or(min) {
            _ if !is_counted => item.copies,
            _ if max == Some(0) => 1,
            0 => item.copies,
            times => times.saturating_mul(item.copies),
        };
        if copies > MAX_REPEAT {
            return Err(SyntaxError::new("invalid repeat count", consumed(from_token, after)));
        }
        let repetition = Repetition { min: min as u32, max: max.map(|m| m as u32), greedy, sub: Box::new(item.hir) };
        let item = RegexSubtree { hir: Hir::repetition(repetition), height: item.height + 1, copies };
        self.check_height(&item)?;
        self.group.items.push(item);
        Ok(after)
    }

    fn backslash<'r>(&mut self, text: &'r str) -> Result<&'r str, SyntaxError> {
        let fold = self.flags.fold_case;
        let look = match text.as_bytes().get(1) {
            Some(b'A') => Some(Look::Start),
            Some(b'z') => Some(Look::End),
            Some(b'b') => Some(Look::WordAscii),
            Some(b'B') => Some(Look::WordAsciiNegate),
            Some(b'C') => return Err(SyntaxError::new("invalid escape sequence", &text[..2])),
            Some(b'Q') => {
                let (quoted, rest) = text[2..].split_once(r"\E").unwrap_or((&text[2..], ""));
                quoted.chars().for_each(|c| self.literal(c));
                return Ok(rest);
            }
            _ => None,
        };
        if let Some(look) = look {
            return Ok(self.push(Hir::look(look), &text[2..]));
        }
        if let Some((class, rest)) = class::escaped(text, fold)? {
            return Ok(self.push(Hir::class(Class::Unicode(class)), rest));
        }
        let (Rune(code), rest) = escape(text)?;
        match char::from_u32(code) {
            Some(c) => self.literal(c),
            // Surrogates cannot occur in UTF-8, so they never match.
            None => {
                self.push(Hir::fail(), "");
            }
        }
        Ok(rest)
    }
}

/// The prefix of `text` that precedes its suffix `rest`.
pub(super) fn consumed<'r>(text: &'r str, rest: &str) -> &'r str {
    &text[..text.len().saturating_sub(rest.len())]
}

/// Parses `min}`, `min,}` or `min,max}`. Returns `None` if `text` is not a repetition. If a count is 10⁹ or more, `min`
/// becomes −1, which the caller rejects.
fn counts(text: &str) -> Option<(i64, Option<i64>, &str)> {
    let (min, rest) = count(text)?;
    let Some(rest) = rest.strip_prefix(',') else {
        return Some((min, Some(min), rest.strip_prefix('}')?));
    };
    if let Some(rest) = rest.strip_prefix('}') {
        return Some((min, None, rest));
    }
    let (max, rest) = count(rest)?;
    Some((if max < 0 { -1 } else { min }, Some(max), rest.strip_prefix('}')?))
}

fn count(text: &str) -> Option<(i64, &str)> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    if digits == 0 || (digits > 1 && text.starts_with('0')) {
        return None;
    }
    let (number, rest) = text.split_at(digits);
    Some((number.parse().ok().filter(|n| *n < 1_000_000_000).unwrap_or(-1), rest))
}
