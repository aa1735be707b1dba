//! Reads a list of addresses with comments (RFC 5322, 3.2.2), which lettre's parser refuses.

use lettre::message::{Mailbox, Mailboxes};

#[derive(Default)]
struct Entry {
    text: String,
    without_comments: String,
}

/// Skips empty entries, which a template leaves for a missing label. Returns `None` unless there is an address.
pub(super) fn parse_addresses(list: &str) -> Option<Mailboxes> {
    let mut mailboxes = Vec::new();
    for entry in split(list)?.iter().filter(|entry| !entry.without_comments.trim().is_empty()) {
        let mut mailbox: Mailbox = entry.without_comments.trim().parse().ok()?;
        // People write `Alerts (prod) <…>` for the reader to see.
        if let Some((name, _)) = entry.text.rsplit_once('<').filter(|_| entry.text != entry.without_comments) {
            mailbox.name = Some(name.trim().replace('"', ""));
        }
        mailboxes.push(mailbox);
    }
    (!mailboxes.is_empty()).then(|| mailboxes.into())
}

/// `None` if a comment stays open, and so would swallow recipients.
fn split(list: &str) -> Option<Vec<Entry>> {
    let (mut entries, mut depth, mut is_quoted, mut is_escaped) = (vec![Entry::default()], 0usize, false, false);
    for c in list.chars() {
        let was_in_comment = depth > 0;
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' if depth == 0 => is_quoted = !is_quoted,
            _ if is_quoted => {}
            '(' => depth += 1,
            ')' => depth = depth.checked_sub(1)?,
            ',' if depth == 0 => {
                entries.push(Entry::default());
                continue;
            }
            _ => {}
        }
        let entry = entries.last_mut()?;
        entry.text.push(c);
        entry.without_comments.extend((depth == 0 && !was_in_comment).then_some(c));
    }
    (depth == 0).then_some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_stay_in_names_and_hide_no_recipient() {
        for (list, expected) in [
            ("Alerts (prod) <a@b>", Some(r#""Alerts (prod)" <a@b>"#)),
            (r"a@b (Jo, (on \) call)),, c@d", Some("a@b, c@d")),
            (r#""a, (b" <a@b>"#, Some(r#""a, (b" <a@b>"#)),
            ("a@b (Jo, c@d", None),
            ("(nobody),", None),
        ] {
            assert_eq!(parse_addresses(list).map(|all| all.to_string()).as_deref(), expected, "{list}");
        }
    }
}
