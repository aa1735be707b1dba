//! An entry of `limits.blocked_queries`, in Mimir's format.
//!
//! *Invariants:* all conditions of an entry must hold. A pattern meets a query both as it was sent and as it is printed.
//!
//! *Not here:* refusing the request (`api::http::query::blocked`).

use serde::Deserialize;

use crate::http::within;
use crate::lists::Item;
use metrolith_model::promql::{ParseOptions, parse};
use metrolith_model::time::parse_duration_ms;
use metrolith_model::{MatchOp, Matcher, StepGrid};

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BlockedQuery {
    pattern: String,
    regex: bool,
    pub reason: String,
    pub expires_at: Option<String>,
    unaligned_range_queries: bool,
    time_range_longer_than: Option<String>,
    step_size_shorter_than: Option<String>,
    /// This and the following three are notes for people.
    pub id: String,
    pub note: String,
    pub created_by: String,
    pub created_at: String,
    #[serde(skip)]
    parsed: Option<Parsed>,
}

#[derive(Debug, Clone)]
struct Parsed {
    text: Matcher,
    until_ms: i64,
    range_ms: i64,
    step_ms: i64,
}

impl Item for BlockedQuery {
    fn prepare(&mut self) -> Result<(), String> {
        let text = match self.pattern.trim() {
            "" => return Err("pattern is missing".into()),
            pattern if self.regex => Matcher::new("", MatchOp::Regex, pattern).map_err(within("pattern"))?,
            pattern if pattern.starts_with(".*") || pattern.ends_with(".*") => {
                return Err("this pattern needs regex: true".into());
            }
            pattern => Matcher::equal(
                "",
                &parse(pattern, ParseOptions::default()).map_or_else(|_| pattern.into(), |ast| ast.to_string()),
            ),
        };
        let until = self.expires_at.as_deref().map(str::parse::<jiff::Timestamp>).transpose();
        let until = until.map_err(|e| format!("expires_at: expected a time such as 2030-01-31T12:00:00Z: {e}"))?;
        let ms = |text: &Option<String>| text.as_deref().map_or(Ok(0), parse_duration_ms);
        self.parsed = Some(Parsed {
            text,
            until_ms: until.map_or(i64::MAX, jiff::Timestamp::as_millisecond),
            range_ms: ms(&self.time_range_longer_than).map_err(within("time_range_longer_than"))?,
            step_ms: ms(&self.step_size_shorter_than).map_err(within("step_size_shorter_than"))?,
        });
        Ok(())
    }
}

impl BlockedQuery {
    /// `grid` is that of a range query.
    pub fn blocks(&self, spellings: [&str; 2], grid: Option<StepGrid>, now_ms: i64) -> bool {
        let Some(Parsed { text, until_ms, range_ms, step_ms }) = &self.parsed else { return false };
        now_ms < *until_ms
            && (*range_ms == 0 || grid.is_some_and(|grid| grid.end - grid.start > *range_ms))
            && (*step_ms == 0 || grid.is_some_and(|grid| grid.step < *step_ms))
            && (!self.unaligned_range_queries
                || grid.is_some_and(|grid| grid.start % grid.step != 0 || grid.end % grid.step != 0))
            && spellings.iter().any(|query| *query == self.pattern.trim() || text.matches(query))
    }
}
