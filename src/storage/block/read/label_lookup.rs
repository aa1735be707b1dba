//! Lists the label names, or the values of one label, among the matching series of a block.
//!
//! *Flow:* if all series of the block count, the postings have the answer. Otherwise the matching rows are read. Their
//! texts are cached with the times of their series, which answers the same selector for any range.
//!
//! *Not here:* removing duplicates and sorting (`query::lookups::lookup_results`).

use std::sync::Arc;

use hashbrown::HashMap;

use super::index::{SeriesGroup, join};
use super::open::OpenBlock;
use super::pieces::Piece;
use super::postings::Postings;
use super::select::AllocationCheck;
use crate::block::Result;
use metrolith_model::{Matcher, TimeRange};

/// A larger answer is passed on in parts, and not cached.
const MAX_HELD_BYTES: usize = 16 << 20;

/// So much of an answer is not charged, like the group of series that is being decoded.
const FREE_BYTES: usize = 1 << 20;

/// The memory of a text in [`LabelTexts`], besides its bytes and spans.
const TEXT_BYTES: usize = 112;

type TextVisitor<'a> = dyn Fn(&str) -> Result<()> + Sync + 'a;

impl OpenBlock {
    /// Calls `each` at least once with every value of `label`, or without one every label name, of the matching series
    /// that may have a visible sample in `range`. `admit` receives memory that is held until this returns.
    #[metrolith_macros::boxed]
    pub async fn label_texts(
        &self,
        label: Option<&str>,
        (matchers, range): (&[Matcher], TimeRange),
        admit: &AllocationCheck<'_>,
        each: &TextVisitor<'_>,
    ) -> Result<()> {
        let Some(file) = &self.series else { return Ok(()) };
        let key = || file.key(usize::from(label.is_some())).with_text(label.unwrap_or("")).with_matchers(matchers);
        let mut is_cacheable = self.tombstones.is_empty();
        if let Some(postings) = &self.postings {
            let postings = Postings::new(postings, file.total_rows())?;
            if label.is_some_and(|label| !postings.names().any(|name| name == label)) {
                return Ok(());
            }
            let selects_all = self.tombstones.is_empty() && matchers.iter().all(Matcher::matches_everything);
            if selects_all && file.lies_in(range) {
                let Some(label) = label else { return postings.names().try_for_each(each) };
                return postings.values(label, each).await;
            }
        }
        if let Some(texts) = file.cache().get::<LabelTexts>(key()).filter(|_| is_cacheable) {
            return texts.pass(range, each);
        }
        let (ids, mut texts) = (self.candidates(matchers).await?, LabelTexts::default());
        let mut admitted_bytes = FREE_BYTES;
        let mut add = |group: &Arc<SeriesGroup>| -> Result<()> {
            let searched = if is_cacheable { TimeRange::all() } else { range };
            let (rows, _) = self.tombstones.visible(group, &ids, matchers, searched);
            group.label_texts(label, &rows).into_iter().for_each(|(text, span)| texts.add(text, span));
            admit(texts.bytes.saturating_sub(admitted_bytes))?;
            admitted_bytes = admitted_bytes.max(texts.bytes);
            if texts.bytes > MAX_HELD_BYTES {
                is_cacheable = false;
                std::mem::take(&mut texts).pass(range, each)?;
            }
            Ok(())
        };
        self.visit(&ids, &mut add).await?;
        texts.pass(range, each)?;
        // A cancelled regex matcher returns unreliable matches.
        if is_cacheable && !matchers.iter().any(Matcher::is_cancelled) {
            file.cache().insert(key(), texts);
        }
        Ok(())
    }
}

/// Label names or values, each with the spans of its series.
#[derive(Default)]
struct LabelTexts {
    spans: HashMap<Box<str>, Vec<TimeRange>>,
    bytes: usize,
}

impl LabelTexts {
    fn add(&mut self, text: &str, span: TimeRange) {
        let Some(spans) = self.spans.get_mut(text) else {
            self.spans.insert(text.into(), vec![span]);
            self.bytes += TEXT_BYTES + text.len();
            return;
        };
        if !spans.last_mut().is_some_and(|last| join(last, span)) {
            spans.push(span);
            self.bytes += 2 * size_of::<TimeRange>();
        }
    }

    fn pass(&self, range: TimeRange, each: &TextVisitor<'_>) -> Result<()> {
        let mut in_range = self.spans.iter().filter(|(_, spans)| spans.iter().any(|span| range.overlaps(span)));
        in_range.try_for_each(|(text, _)| each(text))
    }
}

impl Piece for LabelTexts {
    fn heap_bytes(&self) -> usize {
        self.bytes
    }
}
