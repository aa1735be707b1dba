//! Alertmanager's label matchers, in its two syntaxes.
//!
//! *Invariants:* as in upstream's default mode, a text that the classic syntax accepts has its classic meaning. Any
//! other is read in the UTF-8 syntax. If both fail, the error is the classic one.
//!
//! *Not here:* PromQL's matchers (`model::matcher`), regular expressions (`model::regexp`).

mod classic;
mod condition;
#[cfg(test)]
mod tests;
mod utf8;

pub(crate) use condition::anchored;
pub use condition::{Matcher, all_match, format_list};

/// Parses one matcher without braces.
pub fn parse_one(text: &str) -> Result<Matcher, String> {
    if text.starts_with('{') || text.ends_with('}') {
        return Err(format!("unexpected open or close brace: {text}"));
    }
    classic::parse_one(text).or_else(|error| utf8::parse_one(text).map_err(|_| error))
}

/// Parses matchers that are separated by commas, with or without braces.
pub fn parse_list(text: &str) -> Result<Vec<Matcher>, String> {
    classic::parse_list(text).or_else(|error| utf8::parse_list(text).map_err(|_| error))
}
