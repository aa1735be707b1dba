//! Lists the label names, or the values of one label, among the matching series of a block.
//!
//! *Terms:* a *text* is such a name or value. Its *witness* is one matching series that has it and is visible in the range.
//!
//! *Flow:* the postings list the texts, and the first matching series of each is mostly a witness. The matching rows are
//! read instead if they are few, if the block has no postings, or if the same look-up has had to test many series
//! before. Their texts are cached with the times of their series, which answers the same selector for any range.
//! A short answer from the postings is cached too, if it is repeated and its range covers the block.
//!
//! *Invariants:* postings and rows give the same texts. Nothing that depends on a delete or on a cancelled pattern is cached.
//!
//! *Not here:* removing duplicates and sorting (`query::lookups::lookup_results`).

use std::ops::Range;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;

use super::fetch::OpenFile;
use super::id_runs::IdRuns;
use super::index::{SeriesGroup, join};
use super::open::OpenBlock;
use super::pieces::{Piece, PieceKey};
use super::postings::{GROUPS_PER_FETCH, Postings, TextSearch};
use super::select::AllocationCheck;
use super::spans;
use crate::block::Result;
use metrolith_model::{Matcher, TimeRange};

/// A larger answer is passed on in parts, and not cached.
const MAX_HELD_BYTES: usize = 16 << 20;

/// So much of an answer is not charged, like the group of series that is being decoded.
const FREE_BYTES: usize = 1 << 20;

/// The memory of a text in [`LabelTexts`], besides its bytes and spans.
const TEXT_BYTES: usize = 112;

/// Testing the times of so many series takes about as long as the rest of a look-up.
const MAX_RETESTED_SERIES: usize = if cfg!(test) { 500 } else { 16 << 10 };

type TextVisitor<'a> = dyn Fn(&str) -> Result<()> + Sync + 'a;

/// A look-up of label names or values.
#[derive(Clone, Copy)]
pub struct TextLookup<'a> {
    /// `None` for label names.
    pub label: Option<&'a str>,
    pub matchers: &'a [Matcher],
    pub range: TimeRange,
    /// Whether the caller already has a text. Most are in every block, and only the first need find a witness.
    pub is_known: &'a (dyn Fn(&str) -> bool + Sync),
}

impl<'a> TextLookup<'a> {
    /// The matchers that are tested on the values of the label, and those that select series.
    fn split_matchers(&self) -> (Vec<&'a Matcher>, Vec<Matcher>) {
        let narrowing = self.matchers.iter().filter(|m| !m.matches_everything());
        let (filters, others): (Vec<_>, Vec<_>) = narrowing.partition(|m| self.label == Some(&*m.name));
        (filters, others.into_iter().cloned().collect())
    }

    fn key(&self, file: &OpenFile) -> PieceKey {
        file.key(usize::from(self.label.is_some())).with_text(self.label.unwrap_or("")).with_matchers(self.matchers)
    }
}

impl OpenBlock {
    /// Calls `each` at least once with every unknown text of the matching series that may have a visible sample in the
    /// range. `admit` receives memory that is held until this returns.
    #[metrolith_macros::boxed]
    pub async fn label_texts(
        &self,
        lookup: TextLookup<'_>,
        admit: &AllocationCheck<'_>,
        each: &TextVisitor<'_>,
    ) -> Result<()> {
        let Some(file) = &self.series else { return Ok(()) };
        if let Some(texts) = file.cache().get::<LabelTexts>(lookup.key(file)).filter(|_| self.tombstones.is_empty()) {
            return texts.pass(lookup, each);
        }
        let covers_block = self.tombstones.is_empty() && file.lies_in(lookup.range);
        if let Some(texts) = covers_block.then(|| file.cache().get::<AllTexts>(lookup.key(file))).flatten() {
            return texts.0.pass(lookup, each);
        }
        let is_worth_caching = self.tombstones.is_empty() && file.cache().get::<TestedMany>(lookup.key(file)).is_some();
        if let Some(postings) = self.postings.as_ref().filter(|_| !is_worth_caching) {
            let (postings, (filters, others)) = (Postings::new(postings, file.total_rows())?, lookup.split_matchers());
            let groups = postings.groups_with(&TextSearch::new(lookup.label, &filters));
            let mixed_groups = groups.iter().filter(|(_, only_text)| only_text.is_none()).count();
            if groups.is_empty() {
                return Ok(());
            }
            if others.is_empty() || !postings.prefers_series(&*self.candidates(&others).await?, mixed_groups, &others) {
                return match covers_block && file.cache().count_miss(lookup.key(file)) == 1 {
                    true => self.cache_texts_of_postings(file, &postings, lookup, admit, each).await,
                    false => self.texts_of_postings(file, &postings, lookup, admit, each).await,
                };
            }
        }
        self.texts_of_series(file, lookup, admit, each).await
    }

    /// Also finds the texts that the caller knows, because the next one may not.
    #[metrolith_macros::boxed]
    pub(super) async fn cache_texts_of_postings(
        &self,
        file: &OpenFile,
        postings: &Postings<'_>,
        lookup: TextLookup<'_>,
        admit: &AllocationCheck<'_>,
        each: &TextVisitor<'_>,
    ) -> Result<()> {
        let texts = Mutex::new(LabelTexts::default());
        let is_known = |text: &str| texts.lock().spans.contains_key(text);
        let add = |text: &str| {
            let mut texts = texts.lock();
            if texts.bytes <= FREE_BYTES {
                texts.add(text, TimeRange::all());
            }
            if (lookup.is_known)(text) { Ok(()) } else { each(text) }
        };
        self.texts_of_postings(file, postings, TextLookup { is_known: &is_known, ..lookup }, admit, &add).await?;
        let texts = texts.into_inner();
        if texts.bytes <= FREE_BYTES && !lookup.matchers.iter().any(Matcher::is_cancelled) {
            file.cache().insert(lookup.key(file), AllTexts(texts));
        }
        Ok(())
    }

    #[metrolith_macros::boxed]
    pub(super) async fn texts_of_postings(
        &self,
        file: &OpenFile,
        postings: &Postings<'_>,
        lookup: TextLookup<'_>,
        admit: &AllocationCheck<'_>,
        each: &TextVisitor<'_>,
    ) -> Result<()> {
        let (filters, others) = lookup.split_matchers();
        let are_all_visible = self.tombstones.is_empty() && file.lies_in(lookup.range);
        let are_all_witnesses = are_all_visible && others.is_empty();
        let wants = |text: &str| !(lookup.is_known)(text) && filters.iter().all(|m| m.matches(text));
        if are_all_witnesses && lookup.label.is_none() {
            return postings.names().filter(|name| wants(name)).try_for_each(each);
        }
        let (ids, search) = (postings.matching(&others).await?, TextSearch::new(lookup.label, &filters));
        // The text of a long list mostly has a witness in a neighbouring row group, so those come first.
        let (mixed, of_one_text): (Vec<_>, Vec<_>) =
            postings.groups_with(&search).into_iter().partition(|(_, only_text)| only_text.is_none());
        let mut admitted_bytes = FREE_BYTES;
        for batch in mixed.chunks(GROUPS_PER_FETCH).chain(of_one_text.chunks(GROUPS_PER_FETCH)) {
            let mut needed = Vec::new();
            for (group, only_text) in batch {
                match only_text {
                    Some(text) if !wants(text) => {}
                    Some(text) if are_all_witnesses => each(text)?,
                    _ => needed.push(*group),
                }
            }
            let groups = postings.read(&needed).await?;
            let mut texts = Vec::from_iter(groups.iter().flat_map(|group| group.texts(&search)));
            texts.retain(|(text, runs)| wants(text) && common(runs, &ids).next().is_some());
            if !are_all_visible && !texts.is_empty() {
                // These stay in memory while the times are fetched, even if the cache evicts them.
                let bytes = size_of_val(&texts[..]) + groups.iter().map(|group| group.heap_bytes()).sum::<usize>();
                admit(bytes.saturating_sub(admitted_bytes))?;
                admitted_bytes = admitted_bytes.max(bytes);
                texts = self.witnessed(file, texts, &ids, lookup).await?;
            }
            texts.iter().try_for_each(|(text, _)| each(text))?;
        }
        Ok(())
    }

    /// Those of `texts` that have a witness among the series `ids`.
    async fn witnessed<'t>(
        &self,
        file: &OpenFile,
        mut texts: Vec<(&'t str, &'t [Range<u32>])>,
        ids: &IdRuns,
        lookup: TextLookup<'_>,
    ) -> Result<Vec<(&'t str, &'t [Range<u32>])>> {
        let firsts = texts.iter().filter_map(|(_, runs)| common(runs, ids).next()).map(|run| run.start..run.start + 1);
        let visible = self.visible(file, &IdRuns::union(firsts.collect()), lookup.range).await?;
        let mut found = Vec::from_iter(texts.extract_if(.., |(_, runs)| common(runs, &visible).next().is_some()));
        if !texts.is_empty() {
            // A text of several row groups needs only one witness.
            let confirmed = HashSet::<&str>::from_iter(found.iter().map(|(text, _)| *text));
            texts.retain(|(text, _)| !confirmed.contains(text));
            let all = IdRuns::union(texts.iter().flat_map(|(_, runs)| common(runs, ids)).collect());
            if all.count() > MAX_RETESTED_SERIES {
                file.cache().insert(lookup.key(file), TestedMany);
            }
            let visible = self.visible(file, &all, lookup.range).await?;
            found.extend(texts.into_iter().filter(|(_, runs)| common(runs, &visible).next().is_some()));
        }
        Ok(found)
    }

    /// Those of the series `ids` that may have a visible sample in `range`.
    async fn visible(&self, file: &OpenFile, ids: &IdRuns, range: TimeRange) -> Result<IdRuns> {
        if self.tombstones.is_empty() {
            return spans::overlapping(file, ids, range).await;
        }
        let mut found = Vec::new();
        let mut add = |group: &Arc<SeriesGroup>| -> Result<()> {
            found.extend(self.tombstones.visible(group, ids, &[], range).0.into_iter().map(|row| group.id(row)));
            Ok(())
        };
        self.visit(ids, &mut add).await?;
        Ok(IdRuns::of_ids(&found))
    }

    async fn texts_of_series(
        &self,
        file: &OpenFile,
        lookup: TextLookup<'_>,
        admit: &AllocationCheck<'_>,
        each: &TextVisitor<'_>,
    ) -> Result<()> {
        let TextLookup { label, matchers, range, .. } = lookup;
        let mut is_cacheable = self.tombstones.is_empty();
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
                std::mem::take(&mut texts).pass(lookup, each)?;
            }
            Ok(())
        };
        self.visit(&ids, &mut add).await?;
        texts.pass(lookup, each)?;
        // A cancelled regex matcher returns unreliable matches.
        if is_cacheable && !matchers.iter().any(Matcher::is_cancelled) {
            file.cache().insert(lookup.key(file), texts);
        }
        Ok(())
    }
}

/// The parts of `runs` that are among `ids`.
fn common<'a>(runs: &'a [Range<u32>], ids: &'a IdRuns) -> impl Iterator<Item = Range<u32>> + 'a {
    runs.iter().flat_map(|run| ids.within(run.clone()))
}

/// Marks a look-up that has tested many series, as in a block of many days with short-lived pods.
struct TestedMany;

impl Piece for TestedMany {
    fn heap_bytes(&self) -> usize {
        0
    }
}

/// The answer for any range that covers the block.
struct AllTexts(LabelTexts);

impl Piece for AllTexts {
    fn heap_bytes(&self) -> usize {
        self.0.bytes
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

    fn pass(&self, TextLookup { range, is_known, .. }: TextLookup<'_>, each: &TextVisitor<'_>) -> Result<()> {
        let in_range = self.spans.iter().filter(|(_, spans)| spans.iter().any(|span| range.overlaps(span)));
        in_range.filter(|(text, _)| !is_known(text)).try_for_each(|(text, _)| each(text))
    }
}

impl Piece for LabelTexts {
    fn heap_bytes(&self) -> usize {
        self.bytes
    }
}
