//! Caches the results of template queries, so that notifications and the API show the values that the evaluation saw.
//!
//! *Invariants:* a result belongs to one timestamp and one query text, and never changes. Evicted results are queried
//! again.
//!
//! *Not here:* running the queries (`evaluation`).

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::model::TenantId;
use crate::rules::template::Answer;

/// Maximum weight of the whole cache and of one entry. Templates normally show only a few samples.
const KEPT: (usize, usize) = (50_000, 100);

/// The evaluation time, the source tenants and the query text.
pub(super) type Question = (i64, Vec<TenantId>, String);

/// Template query results from recent evaluations.
#[derive(Default)]
pub struct TemplateAnswers(Mutex<Known>);

#[derive(Default)]
struct Known {
    answers: BTreeMap<Question, Answer>,
    /// Number of entries plus the number of samples in them.
    count: usize,
}

fn count_of(answer: &Answer) -> usize {
    1 + answer.as_ref().map_or(0, |found| found.len())
}

impl TemplateAnswers {
    pub(super) fn get(&self, question: &Question) -> Option<Answer> {
        self.0.lock().answers.get(question).cloned()
    }

    /// Caches a result, evicting the oldest entries if the cache is full.
    pub(super) fn keep(&self, question: Question, answer: &Answer) {
        if count_of(answer) > KEPT.1 {
            return;
        }
        let mut known = self.0.lock();
        let before = known.answers.insert(question, answer.clone());
        known.count = known.count + count_of(answer) - before.as_ref().map_or(0, count_of);
        while known.count > KEPT.0
            && let Some((_, oldest)) = known.answers.pop_first()
        {
            known.count -= count_of(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_answers_make_room() {
        let (answers, question) = (TemplateAnswers::default(), |t: i64| (t, Vec::new(), "up".to_owned()));
        for t in (0..=KEPT.0 as i64).chain([KEPT.0 as i64]) {
            answers.keep(question(t), &Err("no".into()));
        }
        assert!(answers.get(&question(0)).is_none() && answers.get(&question(1)).is_some());
        let known = answers.0.lock();
        assert_eq!((known.answers.len(), known.count), (KEPT.0, KEPT.0));
    }
}
