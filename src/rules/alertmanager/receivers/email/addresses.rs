//! Reads a list of addresses (RFC 5322, 3.4 and 4.4). lettre's parser lacks comments, groups and the obsolete forms.
//!
//! *Invariants:* the whole text is understood or refused, so no recipient is skipped. No address has a control
//! character, so none can end a command of SMTP.
//!
//! *Not here:* writing the headers (`compose`).

use std::iter::Peekable;
use std::str::Chars;

use lettre::Address;
use lettre::message::{Mailbox, Mailboxes};

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Atom,
    Quoted,
    Literal,
    Special(char),
}

struct Token {
    kind: Kind,
    /// Without quotes, brackets and escapes.
    text: String,
    /// The spaces and comments before it.
    gap: String,
}

/// A group stands for its members. Skips empty entries, which a template leaves for a missing label. Returns `None`
/// unless there is an address.
pub(super) fn parse_addresses(list: &str) -> Option<Mailboxes> {
    let tokens = tokens(list)?;
    let mut parser = Parser(&tokens);
    let mailboxes = parser.list(false)?;
    (parser.0.is_empty() && !mailboxes.is_empty()).then(|| mailboxes.into())
}

fn is_atom_char(c: char) -> bool {
    !c.is_whitespace() && !r#"()<>[]:;@\,.""#.contains(c)
}

fn tokens(list: &str) -> Option<Vec<Token>> {
    let (mut chars, mut tokens, mut gap) = (list.chars().peekable(), Vec::new(), String::new());
    while let Some(c) = chars.next() {
        let (kind, text) = match c {
            '(' => {
                gap += &format!("({})", enclosed(&mut chars, ')')?);
                continue;
            }
            _ if c.is_whitespace() => {
                gap.push(' ');
                continue;
            }
            '"' => (Kind::Quoted, enclosed(&mut chars, '"')?),
            '[' => (Kind::Literal, enclosed(&mut chars, ']')?),
            _ if is_atom_char(c) => {
                (Kind::Atom, std::iter::successors(Some(c), |_| chars.next_if(|c| is_atom_char(*c))).collect())
            }
            _ => (Kind::Special(c), c.to_string()),
        };
        tokens.push(Token { kind, text, gap: std::mem::take(&mut gap) });
    }
    (!list.contains(char::is_control)).then_some(tokens)
}

/// Reads up to `end`. Comments nest.
fn enclosed(chars: &mut Peekable<Chars<'_>>, end: char) -> Option<String> {
    let (mut text, mut depth) = (String::new(), 0usize);
    loop {
        let mut c = chars.next()?;
        match c {
            '\\' => c = chars.next()?,
            '(' if end == ')' => depth += 1,
            _ if c == end && depth == 0 => return Some(text),
            _ if c == end => depth -= 1,
            _ => {}
        }
        text.push(c);
    }
}

struct Parser<'a>(&'a [Token]);

impl<'a> Parser<'a> {
    fn take(&mut self, kinds: &[Kind]) -> Option<&'a Token> {
        let (first, rest) = self.0.split_first().filter(|(first, _)| kinds.contains(&first.kind))?;
        self.0 = rest;
        Some(first)
    }

    fn special(&mut self, c: char) -> Option<&'a Token> {
        self.take(&[Kind::Special(c)])
    }

    fn list(&mut self, is_group: bool) -> Option<Vec<Mailbox>> {
        let mut mailboxes = Vec::new();
        loop {
            let (start, mut name) = (self.0, String::new());
            // Comments stay, because people write `Alerts (prod) <…>` for the reader to see.
            while let Some(word) = self.take(&[Kind::Atom, Kind::Quoted, Kind::Special('.')]) {
                name = name + &word.gap + &word.text;
            }
            let has_words = self.0.len() < start.len();
            if let Some(bracket) = self.special('<') {
                let name = (name + &bracket.gap).trim().to_owned();
                mailboxes.push(Mailbox::new((!name.is_empty()).then_some(name), self.routed_address()?));
                self.special('>')?;
            } else if has_words && !is_group && self.special(':').is_some() {
                mailboxes.extend(self.list(true)?);
                self.special(';')?;
            } else if has_words {
                self.0 = start;
                mailboxes.push(Mailbox::new(None, self.address()?));
            }
            if self.special(',').is_none() {
                return Some(mailboxes);
            }
        }
    }

    /// Ignores a route such as `@a,@b:`, as the RFC advises.
    fn routed_address(&mut self) -> Option<Address> {
        let length = self.0.len();
        while let Some(token) = self.take(&[Kind::Special(','), Kind::Special('@')]) {
            if token.kind == Kind::Special('@') {
                self.domain()?;
            }
        }
        if self.0.len() < length {
            self.special(':')?;
        }
        self.address()
    }

    fn address(&mut self) -> Option<Address> {
        let mut user = self.dotted(&[Kind::Atom, Kind::Quoted])?;
        if user.split('.').any(|part| part.is_empty() || !part.chars().all(is_atom_char)) {
            user = format!("\"{}\"", user.replace('\\', r"\\").replace('"', "\\\""));
        }
        self.special('@')?;
        // lettre's own check is narrower than the RFC. The mail server decides what it can deliver.
        Some(Address::new_dangerous(user, self.domain()?))
    }

    fn domain(&mut self) -> Option<String> {
        let Some(literal) = self.take(&[Kind::Literal]) else { return self.dotted(&[Kind::Atom]) };
        let text = literal.text.replace(char::is_whitespace, "");
        // SMTP cannot escape these, so they could end the address.
        (!text.contains(['[', ']', '\\', '>'])).then(|| format!("[{text}]"))
    }

    fn dotted(&mut self, kinds: &[Kind]) -> Option<String> {
        let mut text = self.take(kinds)?.text.clone();
        while self.special('.').is_some() {
            text = text + "." + &self.take(kinds)?.text;
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_gives_its_recipients() {
        for (list, expected) in [
            ("Alerts (prod) <a@b>", r#""Alerts (prod)" <a@b>"#),
            (r"a@b (Jo, (on \) call)),, c@d", "a@b, c@d"),
            (r#""a, (b" <a@b>"#, r#""a, (b" <a@b>"#),
            (r#""The \"A\"; team" <a@b>"#, r#""The \"A\"; team" <a@b>"#),
            ("On call: a@b, Jo <c@d>;, e@f", "a@b, Jo <c@d>, e@f"),
            (r#"Nobody:;, "A: B" (c): , (none) ,;, G:<a@b>;"#, "a@b"),
            (r#""a  b"@c, <"d@e,\"f"@g>, "h"@i, "j..k"@l"#, r#""a  b"@c, "d@e,\"f"@g, h@i, "j..k"@l"#),
            ("a@[192.0.2.1], <b@[ IPv6:2001:db8::1 ]>, c@[x:y,z]", "a@[192.0.2.1], b@[IPv6:2001:db8::1], c@[x:y,z]"),
            ("Jo Q. Public <,@a.b,,@[192.0.2.1]:c@d>", r#""Jo Q. Public" <c@d>"#),
            (r#"a . "b c" (d) @ (e) f . g"#, r#""a.b c"@f.g"#),
            ("< a(<x@y>)@b > (<c@d>)", "a@b"),
            ("jö+{x}@bücher.example", "jö+{x}@bücher.example"),
        ] {
            assert_eq!(parse_addresses(list).map(|all| all.to_string()).as_deref(), Some(expected), "{list}");
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(2000))]

        #[test]
        fn no_text_breaks_out_of_its_header(list in r#"(a@b|<c@d>|"e f"|[ö(),:;<>@."\[\]\\ \r\n]){0,8}"#) {
            let header = parse_addresses(&list).map(|all| all.to_string()).unwrap_or_default();
            proptest::prop_assert!(!header.contains(['\r', '\n']), "{:?}", header);
        }
    }

    #[test]
    fn a_mistake_hides_no_recipient() {
        let lists = "a@b (Jo, c@d|(nobody),|G:;|a@b c@d|a@b; c@d|G: a@b|G: H: a@b;;|a@b, c|a@b, \"c@d|<a@b|a b@c|a@|\
                     a@b)|a..b@c|a@[b>]|\"a\r\nb\"@c";
        for list in lists.split('|') {
            assert!(parse_addresses(list).is_none(), "{list}");
        }
    }
}
