//! Parameters that Metrolith's own lists share: the page, choices among fixed words, and text search.

use super::params::Params;
use super::reply::ApiError;

const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 500;

/// The part of a list that a request asks for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Page {
    offset: usize,
    pub limit: usize,
}

impl Page {
    /// Reads `offset` and `limit`, and rejects any parameter other than these and `known`.
    pub(super) fn of(params: &Params, known: &[&str]) -> Result<Self, ApiError> {
        params.check_well_formed()?;
        params.check_known(&[known, &["offset", "limit"]].concat())?;
        let offset = params.number_within("offset", 0..=u32::MAX as usize)?.unwrap_or(0);
        let limit = params.number_within("limit", 0..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT);
        Ok(Self { offset, limit })
    }

    pub(super) fn slice<T>(self, all: &[T]) -> &[T] {
        let rest = &all[self.offset.min(all.len())..];
        &rest[..self.limit.min(rest.len())]
    }
}

/// The values of a parameter, each of which must be one of `allowed`.
pub(super) fn choices(params: &Params, name: &str, allowed: &[&'static str]) -> Result<Vec<&'static str>, ApiError> {
    params.choices(name, &allowed.iter().map(|word| (*word, *word)).collect::<Vec<_>>())
}

/// Whether a filter made by [`choices`] accepts `word`. An empty filter accepts every word.
pub(super) fn is_chosen(chosen: &[&str], word: &str) -> bool {
    chosen.is_empty() || chosen.contains(&word)
}

/// The parameter `search`, which ignores case.
pub(super) struct TextSearch(Option<String>);

impl TextSearch {
    pub(super) fn of(params: &Params) -> Self {
        Self(params.get("search").map(str::to_lowercase))
    }

    /// Whether any of `texts` contains the search text, or there is no search text.
    pub(super) fn matches<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> bool {
        self.0.as_ref().is_none_or(|wanted| texts.into_iter().any(|text| text.to_lowercase().contains(wanted)))
    }
}
