//! What can be told about a query that does not parse, because it has variables or is in another language.
//!
//! *Not here:* the values of variables (`variables`).

/// Where a byte of a query stands. A string is given with its quote.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Place {
    Bare,
    Comment,
    /// After `=` or `!=`.
    Literal(char),
    /// After `=~` or `!~`.
    Pattern(char),
    /// Any other string.
    Argument(char),
}

/// The place of each byte. An opening quote is bare.
pub(super) fn places(text: &str) -> Vec<Place> {
    let (mut place, mut previous, mut is_escaped) = (Place::Bare, ' ', false);
    let mut all = Vec::with_capacity(text.len());
    for c in text.chars() {
        all.extend(std::iter::repeat_n(place, c.len_utf8()));
        match (place, c) {
            (Place::Bare, '"' | '\'' | '`') if previous == '=' => place = Place::Literal(c),
            (Place::Bare, '"' | '\'' | '`') if previous == '~' => place = Place::Pattern(c),
            (Place::Bare, '"' | '\'' | '`') => place = Place::Argument(c),
            (Place::Bare, '#') => place = Place::Comment,
            (Place::Bare, c) if !c.is_whitespace() => previous = c,
            (Place::Comment, '\n') => place = Place::Bare,
            (Place::Bare | Place::Comment, _) => {}
            (Place::Literal(quote) | Place::Pattern(quote) | Place::Argument(quote), c) => {
                if c == quote && !is_escaped {
                    (place, previous) = (Place::Bare, c);
                }
                is_escaped = c == '\\' && quote != '`' && !is_escaped;
            }
        }
    }
    all
}

impl Place {
    /// `value` as it must be written here.
    pub(super) fn escape(self, value: &str) -> String {
        match self {
            Self::Literal(quote) | Self::Pattern(quote) | Self::Argument(quote) if quote != '`' => {
                value.replace('\\', "\\\\").replace('\n', "\\n").replace(quote, &format!("\\{quote}"))
            }
            _ => value.to_owned(),
        }
    }
}

/// Whether a filter or parser of LogQL follows a selector, which PromQL does not allow.
pub(super) fn has_log_pipeline(text: &str) -> bool {
    let places = places(text);
    let bare = text.char_indices().filter(|(at, c)| places[*at] == Place::Bare && !c.is_whitespace());
    // `||` is a mistake for PromQL's `or`.
    let bare = String::from_iter(bare.map(|(_, c)| c)).replace("||", "or");
    ["}|", "}!~", "}!=\"", "}!=`"].iter().any(|stage| bare.contains(stage))
}
