//! Request parameters from the URL and, for a POST form, the body.
//!
//! *Invariants:* a value is validated only when a handler reads it. Errors for times, durations and `limit` name the
//! parameter.
//!
//! *Not here:* encodings (`api::http::form`), times (`api::http::times`), the meaning of values (`api::http::query` and
//! the other handlers).

use std::num::IntErrorKind;
use std::ops::RangeInclusive;

use axum::body::{Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::{Method, Uri, header};

use super::audit;
use super::form::{Form, MAX_PAIRS, MediaType, TooManyPairs};
use super::reply::{ApiError, ErrorType};
use super::request::ExtractedQuery;
use super::times::{parse_duration, parse_time};
use metrolith_model::Matcher;
use metrolith_model::labels::Quoted;
use metrolith_promql::parser::PATTERN_BYTES;

/// Maximum body size for the read and rule configuration APIs.
pub(super) const MAX_FORM_BYTES: usize = 4 << 20;

/// Decoded parameters in order: URL-encoded body, query string, multipart body.
#[derive(Debug, Clone, Default)]
pub(super) struct Params {
    form: Form,
    /// Number of parameters that are not from a multipart body.
    non_multipart_len: usize,
    /// Whether the request has a body that is not a form.
    has_unread_body: bool,
}

impl<S: Send + Sync> FromRequest<S> for Params {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let query = match request.extensions().get::<ExtractedQuery>() {
            Some(ExtractedQuery(query)) => query.clone(),
            None => Bytes::copy_from_slice(request.uri().query().unwrap_or_default().as_bytes()),
        };
        let content_type = request.headers().get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
        let media = match *request.method() {
            Method::POST | Method::PUT => MediaType::parse(content_type.unwrap_or_default()),
            _ => MediaType::default(),
        };
        let (is_urlencoded, is_multipart) =
            (media.name == "application/x-www-form-urlencoded", media.name == "multipart/form-data");
        let has_unread_body = !is_urlencoded && !is_multipart && request.body().size_hint().exact() != Some(0);
        let body = match is_urlencoded || is_multipart {
            true => Bytes::from_request(request, state)
                .await
                .map_err(|e| ApiError::new(ErrorType::BadData, format!("read form: {e}")))?,
            false => Bytes::new(),
        };
        let too_many = |TooManyPairs| ApiError::new(ErrorType::BadData, format!("more than {MAX_PAIRS} parameters"));
        let mut form = Form { problem: media.problem.map(str::to_owned), ..Form::default() };
        // Values of the body come first, as Go's net/http merges them.
        if is_urlencoded {
            form.read(&body).map_err(too_many)?;
        }
        form.read(&query).map_err(too_many)?;
        let non_multipart_len = form.pairs.len();
        if let (true, Some(boundary)) = (is_multipart, media.parameter("boundary")) {
            form.read_multipart(&body, boundary).map_err(too_many)?;
        }
        form.pairs.iter().for_each(|(name, value)| audit::note(name, value));
        Ok(Self { form, non_multipart_len, has_unread_body })
    }
}

impl Params {
    /// The parameters of the URL alone, for routes whose body is data whatever its `Content-Type` says.
    pub(super) fn of_url(uri: &Uri) -> Self {
        Self::of_query(uri.query().unwrap_or_default().as_bytes())
    }

    pub(super) fn of_query(query: &[u8]) -> Self {
        let mut form = Form::default();
        if form.read(query).is_err() {
            form.problem = Some(format!("more than {MAX_PAIRS} parameters"));
        }
        Self { non_multipart_len: form.pairs.len(), form, has_unread_body: false }
    }

    /// Fails if any parameter was malformed. Most routes skip this check, as in Prometheus.
    pub(super) fn check_well_formed(&self) -> Result<(), ApiError> {
        match &self.form.problem {
            Some(problem) => Err(ApiError::new(ErrorType::BadData, format!("error parsing form values: {problem}"))),
            None => Ok(()),
        }
    }

    /// Fails if there is a parameter other than `known`, or a body that may hold one.
    pub(super) fn check_known(&self, known: &[&str]) -> Result<(), ApiError> {
        if self.has_unread_body {
            let message = "the body is not a form: send parameters in the URL or as application/x-www-form-urlencoded";
            return Err(ApiError::new(ErrorType::BadData, message));
        }
        let Some(name) = self.names().find(|name| !known.contains(name)) else {
            return Ok(());
        };
        let expected = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(ApiError::new(ErrorType::BadData, format!("unknown parameter {}; expected {expected}", Quoted(name))))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.form.pairs.iter().map(|(name, _)| name.as_str())
    }

    /// Whether `name` is present outside a multipart body.
    pub(super) fn has_outside_multipart(&self, name: &str) -> bool {
        self.form.pairs[..self.non_multipart_len].iter().any(|(n, _)| n == name)
    }

    /// The first value of `name`; an empty one counts as absent.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.form.pairs.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str()).filter(|v| !v.is_empty())
    }

    /// All values of `name`.
    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.form.pairs.iter().filter(move |(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// Parses Unix seconds (fractions allowed) or RFC 3339 into milliseconds.
    pub(super) fn time(&self, name: &str) -> Result<Option<i64>, ApiError> {
        let invalid = |e| ApiError::parameter(name, format!("invalid time value for '{name}': {e}"));
        self.get(name).map(|v| parse_time(v).map_err(invalid)).transpose()
    }

    /// Parses a required time into milliseconds.
    pub(super) fn required_time(&self, name: &str) -> Result<i64, ApiError> {
        parse_time(self.get(name).unwrap_or_default()).map_err(|e| ApiError::parameter(name, e))
    }

    /// Parses seconds (fractions allowed) or a Prometheus duration into nanoseconds.
    pub(super) fn duration(&self, name: &str) -> Result<Option<i64>, ApiError> {
        self.get(name).map(|v| parse_duration(v).map_err(|e| ApiError::parameter(name, e))).transpose()
    }

    /// Parses a boolean like Go's `strconv.ParseBool`.
    pub(super) fn boolean(&self, name: &str, default: bool) -> Result<bool, ApiError> {
        match self.get(name) {
            None => Ok(default),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
            Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
            Some(text) => {
                Err(ApiError::new(ErrorType::BadData, format!("invalid {name} {}: must be boolean", Quoted(text))))
            }
        }
    }

    /// Parses `limit`; 0 means unlimited.
    pub(super) fn limit(&self) -> Result<usize, ApiError> {
        let Some(text) = self.get("limit") else { return Ok(0) };
        match text.parse::<i64>() {
            Ok(n) => usize::try_from(n).map_err(|_| ApiError::parameter("limit", "limit must be non-negative")),
            Err(e) => Err(ApiError::parameter("limit", strconv_error("Atoi", text, e.kind()))),
        }
    }

    /// Parses a whole number within `range`.
    pub(super) fn number_within(&self, name: &str, range: RangeInclusive<usize>) -> Result<Option<usize>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let problem = || format!("{} is not a number from {} to {}", Quoted(text), range.start(), range.end());
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.map(Some).ok_or_else(|| ApiError::parameter(name, problem()))
    }

    /// Maps each value of `name` to the choice that it names.
    pub(super) fn choices<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Vec<T>, ApiError> {
        let choose = |text: &str| {
            choices.iter().find(|(known, _)| *known == text).map(|(_, choice)| *choice).ok_or_else(|| {
                let known: Vec<&str> = choices.iter().map(|(known, _)| *known).collect();
                ApiError::parameter(name, format!("{} is not one of {}", Quoted(text), known.join(", ")))
            })
        };
        self.all(name).filter(|text| !text.is_empty()).map(choose).collect()
    }

    /// Whether any parameter may hold a matcher with a regular expression.
    pub(super) fn may_have_pattern(&self) -> bool {
        ["match[]", "selector", "query"].into_iter().flat_map(|name| self.all(name)).any(|value| value.contains('~'))
    }

    /// Parses each `match[]` selector into a list of matchers.
    pub(super) fn selectors(&self) -> Result<Vec<Vec<Matcher>>, String> {
        self.parse_selectors(false)
    }

    /// Like [`Params::selectors`], but accepts selectors that match the empty label set, such as `{a!="b"}`.
    pub(super) fn label_filters(&self) -> Result<Vec<Vec<Matcher>>, String> {
        self.parse_selectors(true)
    }

    fn parse_selectors(&self, allows_empty: bool) -> Result<Vec<Vec<Matcher>>, String> {
        let mut pattern_bytes = 0;
        self.all("match[]")
            .map(|text| {
                let matchers = metrolith_promql::parse_selector(text).map_err(|e| e.to_string())?;
                pattern_bytes += matchers.iter().map(Matcher::pattern_bytes).sum::<usize>();
                if pattern_bytes > PATTERN_BYTES {
                    return Err(format!("regular expressions of match[] take more than {PATTERN_BYTES} bytes"));
                }
                if !allows_empty && matchers.iter().all(Matcher::matches_empty) {
                    return Err("match[] must contain at least one non-empty matcher".to_owned());
                }
                Ok(matchers)
            })
            .collect()
    }
}

/// Formats Go's error for an invalid integer, as Prometheus returns it. `conversion` names the `strconv` function.
pub(super) fn strconv_error(conversion: &str, text: &str, problem: &IntErrorKind) -> String {
    let problem = match problem {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{conversion}: parsing {}: {problem}", Quoted(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_bounded() {
        // Each pattern uses a large share of the per-pattern limit.
        let patterns = |n: usize| {
            let pair = |i: usize| ("match[]".to_owned(), format!("{{a=~\"[\\\\p{{L}}{i}]{{50}}\"}}"));
            let form = Form { pairs: (0..n).map(pair).collect(), ..Form::default() };
            Params { has_unread_body: false, form, non_multipart_len: n }.selectors()
        };
        assert!(patterns(2).is_ok());
        assert_eq!(patterns(100).unwrap_err(), "regular expressions of match[] take more than 67108864 bytes");
    }
}
