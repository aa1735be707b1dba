//! An index of silences by their matchers.
//!
//! *Invariants:* the matchers of a silence are compiled only when it changes.
//!
//! *Not here:* validating and updating silences (`silence`), inhibition (`inhibit`).

use std::sync::Arc;

use foldhash::HashMap;

use super::match_index::MatchIndex;
use super::matcher::{Matcher, all_match};
use super::silence::{Silence, SilenceId, SilenceMatcher, SilenceState};
use metrolith_model::Labels;

struct CompiledSilence {
    silence: Arc<Silence>,
    matchers: Vec<Matcher>,
}

#[derive(Default)]
pub struct Silencer {
    by_id: HashMap<SilenceId, Arc<CompiledSilence>>,
    by_matchers: MatchIndex<Arc<CompiledSilence>>,
}

impl Silencer {
    /// Adds or replaces a silence. Fails if a matcher does not compile.
    pub fn insert(&mut self, silence: &Arc<Silence>) -> Result<(), String> {
        self.remove(silence.id);
        let matchers = silence.matchers.iter().map(SilenceMatcher::compile).collect::<Result<_, _>>()?;
        let compiled = Arc::new(CompiledSilence { silence: Arc::clone(silence), matchers });
        self.by_matchers.insert(&compiled.matchers, &compiled);
        self.by_id.insert(silence.id, compiled);
        Ok(())
    }

    pub fn remove(&mut self, id: SilenceId) {
        if let Some(removed) = self.by_id.remove(&id) {
            self.by_matchers.remove(&removed.matchers, |other| Arc::ptr_eq(other, &removed));
        }
    }

    /// The silences that match `labels` and are active at either of two times.
    pub fn matching<'a>(&'a self, labels: &'a Labels, times: [i64; 2]) -> impl Iterator<Item = &'a Arc<Silence>> {
        let is_active = move |silence: &Silence| times.iter().any(|t| silence.state(*t) == SilenceState::Active);
        self.matching_if(labels, is_active)
    }

    pub fn matching_if<'a>(
        &'a self,
        labels: &'a Labels,
        is_wanted: impl Fn(&Silence) -> bool,
    ) -> impl Iterator<Item = &'a Arc<Silence>> {
        let candidates = self.by_matchers.candidates(labels).filter(move |found| is_wanted(&found.silence));
        candidates.filter(|found| all_match(&found.matchers, labels)).map(|found| &found.silence)
    }
}
