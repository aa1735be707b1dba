//! The parameters that select alerts, receivers and silences.
//!
//! *Invariants:* the regular expressions of a request are compiled within a limit of memory.
//!
//! *Not here:* the syntax of matchers (`alertmanager::matcher`).

use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType};
use metrolith_model::MatchOp;
use metrolith_rules::alertmanager::config::Receiver;
use metrolith_rules::alertmanager::matcher::{Matcher, parse_list, parse_one};
use metrolith_rules::alertmanager::silence::SilenceMatcher;

const MAX_MATCHER_BYTES: usize = 16 << 20;

pub(super) fn invalid(message: String) -> ApiError {
    ApiError::new(ErrorType::BadData, message)
}

/// A boolean that defaults to true. As in go-openapi, an unknown word is false.
pub(super) fn flag(params: &Params, name: &str) -> bool {
    const TRUE: [&str; 10] = ["true", "1", "yes", "ok", "y", "on", "selected", "checked", "t", "enabled"];
    params.get(name).is_none_or(|text| TRUE.iter().any(|word| word.eq_ignore_ascii_case(text)))
}

/// Parses all values of `name`. Each is one matcher, or a list in braces.
pub(super) fn matchers(params: &Params, name: &str) -> Result<Vec<Matcher>, ApiError> {
    // A filter that is skipped would select too much, and scripts expire the silences that they find.
    params.check_well_formed()?;
    let (mut all, mut bytes) = (Vec::new(), 0);
    for text in params.all(name) {
        let parsed = if text.starts_with('{') { parse_list(text) } else { parse_one(text).map(|one| vec![one]) };
        let parsed = parsed.map_err(invalid)?;
        bytes += parsed.iter().map(Matcher::heap_bytes).sum::<usize>();
        if bytes > MAX_MATCHER_BYTES {
            return Err(invalid(format!("regular expressions of {name} take more than {MAX_MATCHER_BYTES} bytes")));
        }
        all.extend(parsed);
    }
    Ok(all)
}

/// A matcher as a silence stores it.
pub(super) fn stored(matcher: &Matcher) -> SilenceMatcher {
    SilenceMatcher {
        name: matcher.name.to_string(),
        value: matcher.value.to_string(),
        is_regex: matches!(matcher.op, MatchOp::Regex | MatchOp::NotRegex),
        is_equal: !matcher.op.is_negative(),
    }
}

/// The receivers that `receiver` and `receiver_matchers` select.
pub(super) fn receivers<'a>(params: &Params, all: &'a [Receiver]) -> Result<Vec<&'a Receiver>, ApiError> {
    let name = params.get("receiver").map(|pattern| Matcher::new("name", MatchOp::Regex, pattern)).transpose();
    let name = name.map_err(|reason| invalid(format!("failed to parse receiver param: {reason}")))?;
    let labels = matchers(params, "receiver_matchers")?;
    let is_selected = |receiver: &&Receiver| {
        name.as_ref().is_none_or(|name| name.matches(&receiver.name))
            && labels.iter().all(|m| m.matches(receiver.labels.get(&*m.name).map_or("", String::as_str)))
    };
    Ok(all.iter().filter(is_selected).collect())
}
