//! Fuzzy search over names, scored like Prometheus' search API.
//!
//! *Invariants:* scores lie between 0 and 1; a name that starts with the term scores 1. Several terms are alternatives,
//! and the best score counts.
//!
//! *Not here:* listing the names (`lookup`), the response format (`api::http::query::search`).
//!
//! Source: Prometheus `web/api/v1/search_filters.go`, `util/strutil`.

use std::collections::BTreeSet;

use crate::jobs::budget::QueryBudget;
use metrolith_model::error::Error;

/// How a name is compared with a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// All characters of the term occur in order; consecutive matches raise the score and gaps lower it.
    Subsequence,
    /// Substring match, or Jaro-Winkler similarity.
    JaroWinkler,
}

/// Sort order of the results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Ascending by name.
    Ascending,
    /// Descending by name.
    Descending,
    /// Best score first, then by name.
    Score,
}

#[derive(Debug, Clone)]
pub struct Search {
    /// Alternative terms; an empty list matches every name.
    pub terms: Vec<String>,
    pub algorithm: Algorithm,
    /// Minimum score of a fuzzy match.
    pub threshold: f64,
    pub case_sensitive: bool,
}

/// A matching name and its score.
#[derive(Debug, Clone, PartialEq)]
pub struct Hit {
    pub name: String,
    pub score: f64,
}

impl Search {
    /// Returns the first `limit` matches and whether there are more. A name that matches no term but passes
    /// `is_match` scores 0. Checks `budget` for cancellation between names.
    pub fn find_matches(
        &self,
        names: BTreeSet<String>,
        is_match: impl Fn(&str) -> bool,
        order: Order,
        limit: usize,
        budget: &QueryBudget,
    ) -> Result<(Vec<Hit>, bool), Error> {
        let (mut hits, mut buffer) = (Vec::new(), Vec::new());
        let terms = Vec::from_iter(self.terms.iter().map(|term| self.characters(term, &mut buffer).to_vec()));
        for name in names {
            budget.check()?;
            let score = self.score(&terms, &name, &mut buffer).or_else(|| is_match(&name).then_some(0.0));
            hits.extend(score.map(|score| Hit { name, score }));
        }
        match order {
            Order::Ascending => {}
            Order::Descending => hits.reverse(),
            // The input is sorted by name, and the stable sort keeps that order for equal scores.
            Order::Score => hits.sort_by(|a, b| b.score.total_cmp(&a.score)),
        }
        let has_more = hits.len() > limit;
        hits.truncate(limit);
        Ok((hits, has_more))
    }

    fn characters<'b>(&self, text: &str, buffer: &'b mut Vec<char>) -> &'b [char] {
        buffer.clear();
        match self.case_sensitive {
            true => buffer.extend(text.chars()),
            false => buffer.extend(text.to_lowercase().chars()),
        }
        buffer
    }

    /// The best score among the terms that match the name.
    fn score(&self, terms: &[Vec<char>], name: &str, buffer: &mut Vec<char>) -> Option<f64> {
        if terms.is_empty() {
            return Some(1.0);
        }
        let name = self.characters(name, buffer);
        let scores = terms.iter().filter_map(|term| self.score_term(term, name));
        scores.reduce(f64::max)
    }

    fn score_term(&self, term: &[char], name: &[char]) -> Option<f64> {
        if name.starts_with(term) {
            return Some(1.0);
        }
        match self.algorithm {
            Algorithm::Subsequence => Some(subsequence(term, name)).filter(|s| *s > 0.0 && *s >= self.threshold),
            Algorithm::JaroWinkler if name.windows(term.len()).any(|part| part == term) => Some(0.9),
            Algorithm::JaroWinkler if self.threshold > 0.0 => {
                Some(jaro_winkler(term, name)).filter(|s| *s >= self.threshold)
            }
            Algorithm::JaroWinkler => None,
        }
    }
}

/// Scores 0 unless the term's characters occur in order. Matches greedily from each possible start and keeps the best.
/// Each run of consecutive matches adds its squared length. Each skipped character subtracts `1 / text.len()`, or half
/// of that after the last run. The sum is divided by the squared length of the term.
fn subsequence(term: &[char], text: &[char]) -> f64 {
    let (Some(first), Some(last_start)) = (term.first(), text.len().checked_sub(term.len())) else { return 0.0 };
    let char_weight = 1.0 / text.len() as f64;
    let mut best: Option<f64> = None;
    for start in (0..=last_start).filter(|i| text[*i] == *first) {
        let (mut score, mut at, mut matched, mut end) = (0.0, start, 0, 0);
        while matched < term.len() {
            let Some(gap) = text[at..].iter().position(|c| *c == term[matched]) else { break };
            at += gap;
            let run = text[at..].iter().zip(&term[matched..]).take_while(|(a, b)| a == b).count();
            let skipped = at - end;
            score += (run * run) as f64 - skipped as f64 * char_weight;
            (at, matched, end) = (at + run, matched + run, at + run);
        }
        if matched < term.len() {
            // If the term does not match from this start, it cannot match from a later one.
            break;
        }
        score -= (text.len() - end) as f64 * char_weight * 0.5;
        best = Some(best.map_or(score, |b| b.max(score)));
    }
    best.map_or(0.0, |score| score.max(0.0) / (term.len() * term.len()) as f64)
}

fn jaro_winkler(a: &[char], b: &[char]) -> f64 {
    let (short, long) = if a.len() <= b.len() { (a, b) } else { (b, a) };
    if short.is_empty() {
        return if long.is_empty() { 1.0 } else { 0.0 };
    }
    let distance = (long.len() / 2).saturating_sub(1);
    let mut is_matched = vec![false; long.len()];
    let mut short_matches = Vec::new();
    for (i, c) in short.iter().enumerate() {
        let window = i.saturating_sub(distance)..(i + distance + 1).min(long.len());
        if let Some(j) = window.into_iter().find(|j| !is_matched[*j] && long[*j] == *c) {
            is_matched[j] = true;
            short_matches.push(*c);
        }
    }
    if short_matches.is_empty() {
        return 0.0;
    }
    let long_matches = long.iter().zip(&is_matched).filter(|(_, is_matched)| **is_matched).map(|(c, _)| *c);
    let transposed = short_matches.iter().zip(long_matches).filter(|(a, b)| **a != *b).count() as f64;
    let matches = short_matches.len() as f64;
    let jaro =
        (matches / short.len() as f64 + matches / long.len() as f64 + (matches - transposed / 2.0) / matches) / 3.0;
    let prefix = short.iter().zip(long).take(4).take_while(|(a, b)| a == b).count();
    jaro + prefix as f64 * 0.1 * (1.0 - jaro)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::budget::NodeBudget;
    use metrolith_promql::exec::control::CancelToken;

    fn chars(text: &str) -> Vec<char> {
        text.chars().collect()
    }

    fn search(terms: &[&str], algorithm: Algorithm, threshold: f64, case_sensitive: bool) -> Search {
        Search { terms: terms.iter().map(|t| (*t).to_owned()).collect(), algorithm, threshold, case_sensitive }
    }

    fn names(list: &[&str]) -> BTreeSet<String> {
        list.iter().map(|n| (*n).to_owned()).collect()
    }

    #[test]
    fn consecutive_matches_raise_the_score_and_gaps_lower_it() {
        let score = |term: &str, text: &str| subsequence(&chars(term), &chars(text));
        // Of five characters, one is skipped and two trail at half cost: (1 + 1 − 1/5 − 2/10) / 4.
        assert!((score("ac", "abcde") - 0.4).abs() < 1e-12);
        assert!((score("bc", "abcde") - (4.0 - 0.2 - 0.2) / 4.0).abs() < 1e-12);
        assert_eq!((score("ca", "abc"), score("abcd", "abc"), score("é", "e")), (0.0, 0.0, 0.0));
        // The later start is the better one.
        assert!((score("ab", "axab") - (4.0 - 0.5) / 4.0).abs() < 1e-12);
    }

    #[test]
    fn jaro_winkler_matches_reference_values() {
        let score = |a: &str, b: &str| jaro_winkler(&chars(a), &chars(b));
        assert!((score("MARTHA", "MARHTA") - 0.961_111_111).abs() < 1e-8);
        assert!((score("DIXON", "DICKSONX") - 0.813_333_333).abs() < 1e-8);
        assert_eq!((score("abc", "xyz"), score("", ""), score("", "a")), (0.0, 1.0, 0.0));
    }

    #[test]
    fn the_best_term_counts_and_truncation_is_reported() {
        let all = names(&["Up", "go_up_total", "node_load", "unrelated_thing", "up"]);
        let find = |s: &Search, order, limit| {
            let budget = QueryBudget::new(NodeBudget::new(0), 0, CancelToken::default());
            let (hits, has_more) = s.find_matches(all.clone(), |_| false, order, limit, &budget).unwrap();
            (hits.into_iter().map(|h| h.name).collect::<Vec<_>>(), has_more)
        };
        let s = search(&["up", "node"], Algorithm::Subsequence, 0.5, true);
        assert_eq!(find(&s, Order::Ascending, 9), (vec!["go_up_total".into(), "node_load".into(), "up".into()], false));
        assert_eq!(find(&s, Order::Descending, 2), (vec!["up".into(), "node_load".into()], true));
        let s = search(&["up"], Algorithm::JaroWinkler, 0.0, false);
        assert_eq!(find(&s, Order::Score, 9), (vec!["Up".into(), "up".into(), "go_up_total".into()], false));
        let s = search(&["nodeload"], Algorithm::JaroWinkler, 0.9, true);
        assert_eq!(find(&s, Order::Score, 9), (vec!["node_load".into()], false));
        assert_eq!(
            find(&search(&[], Algorithm::Subsequence, 0.9, true), Order::Ascending, 1),
            (vec!["Up".into()], true)
        );
    }
}
