//! Parses the selectors that restrict a caller or a request, within limits.

use metrolith_model::{Matcher, Selectors};
use metrolith_promql::parse_selector;
use metrolith_promql::parser::PATTERN_BYTES;

const MAX_MATCHERS: usize = 500;

pub(in crate::http) fn parse_selectors<'a>(selectors: impl Iterator<Item = &'a str>) -> Result<Selectors, String> {
    let (mut all, mut matchers, mut pattern_bytes) = (Vec::new(), 0, 0);
    for text in selectors {
        let selector = parse_selector(text).map_err(|e| e.to_string())?;
        if selector.is_empty() {
            return Err("an empty selector would admit every series".into());
        }
        matchers += selector.len();
        pattern_bytes += selector.iter().map(Matcher::pattern_bytes).sum::<usize>();
        if matchers > MAX_MATCHERS || pattern_bytes > PATTERN_BYTES {
            return Err(format!("more than {MAX_MATCHERS} matchers, or {PATTERN_BYTES} bytes of regular expressions"));
        }
        all.push(selector);
    }
    Selectors::new(all)
}
