//! Lists the label names, or the values of one label, among the matching series of a block.
//!
//! *Terms:* a *text* is such a name or value. Its *witness* is one matching series that has it and is visible in the range.
//!
//! *Flow:*
//! 1. The matching rows are read if they are few, or if the block has no postings.
//! 2. Otherwise the postings list the texts, and their lifespans mostly tell whether they have a witness.
//! 3. Of any other text, ever more series are tested until one is a witness.
//!
//! A short answer is cached once it is asked for again. All ranges that cover the block share one.
//!
//! *Invariants:* postings and rows give the same texts. Nothing that depends on a delete or on a cancelled pattern is cached.
//!
//! *Not here:* removing duplicates and sorting (`query::lookups::lookup_results`).

use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashSet;
use parking_lot::Mutex;

use super::fetch::OpenFile;
use super::id_runs::IdRuns;
use super::index::SeriesGroup;
use super::open::OpenBlock;
use super::pieces::{Piece, PieceKey};
use super::postings::{GROUPS_PER_FETCH, Postings, TextSearch};
use super::select::AllocationCheck;
use super::spans;
use crate::block::Result;
use crate::block::lifespan::Overlap;
use crate::block::parquet::columns::{Texts, Values};
use metrolith_model::cold::ColdSort;
use metrolith_model::{Matcher, TimeRange};

/// So much memory is not charged, like the group of series that is being decoded. No larger answer is cached.
const FREE_BYTES: usize = 1 << 20;

/// The memory of a text in a set, besides its bytes.
const TEXT_BYTES: usize = 32;

/// Each round of the search for witnesses tests so many times as many series. A round may wait for the bucket.
const ROUND_GROWTH: usize = 32;

type TextVisitor<'a> = dyn Fn(&str) -> Result<()> + Sync + 'a;

/// A text with runs of its series, in any order.
type Candidate<'a> = (&'a str, &'a [Range<u32>]);

/// A look-up of label names or values.
#[derive(Clone, Copy)]
pub struct TextLookup<'a> {
    /// `None` for label names.
    pub label: Option<&'a str>,
    pub matchers: &'a [Matcher],
    pub range: TimeRange,
    /// Whether the caller already has a text. Most are in every block, and only the first need find a witness.
    pub is_known: &'a (dyn Fn(&str) -> bool + Sync),
    /// Receives the texts that are not known.
    pub each: &'a TextVisitor<'a>,
    /// Receives memory that is held until the look-up returns.
    pub admit: &'a AllocationCheck<'a>,
}

impl<'a> TextLookup<'a> {
    /// The matchers that are tested on the values of the label, and those that select series.
    fn split_matchers(&self) -> (Vec<&'a Matcher>, Vec<Matcher>) {
        let narrowing = self.matchers.iter().filter(|m| !m.matches_everything());
        let (filters, others): (Vec<_>, Vec<_>) = narrowing.partition(|m| self.label == Some(&*m.name));
        (filters, others.into_iter().cloned().collect())
    }

    fn key(&self, file: &OpenFile) -> PieceKey {
        let span = file.span();
        let key = file.key(usize::from(self.label.is_some())).with_text(self.label.unwrap_or(""));
        key.with_matchers(self.matchers).with_numbers([self.range.start.max(span.start), self.range.end.min(span.end)])
    }

    fn pass(&self, text: &str) -> Result<()> {
        if (self.is_known)(text) { Ok(()) } else { (self.each)(text) }
    }
}

/// The answer of a look-up, sorted.
impl Piece for Texts {
    fn heap_bytes(&self) -> usize {
        Values::heap_bytes(self)
    }
}

impl OpenBlock {
    /// Finds every unknown text of the matching series that may have a visible sample in the range.
    #[metrolith_macros::boxed]
    pub async fn label_texts(&self, lookup: TextLookup<'_>) -> Result<()> {
        let Some(file) = &self.series else { return Ok(()) };
        if !self.tombstones.is_empty() {
            return self.search(file, lookup).await;
        }
        let key = lookup.key(file);
        if let Some(answer) = file.cache().get::<Texts>(key.clone()) {
            return answer.iter().try_for_each(|text| lookup.pass(text));
        }
        // An answer that was too long to keep is tried ever more rarely.
        if !file.cache().count_miss(key.clone()).is_power_of_two() {
            return self.search(file, lookup).await;
        }
        if let Some(answer) = self.search_and_collect(file, lookup).await? {
            file.cache().insert(key, answer);
        }
        Ok(())
    }

    /// Returns the whole answer, also the texts that this caller knows, if it can be cached.
    async fn search_and_collect(&self, file: &OpenFile, lookup: TextLookup<'_>) -> Result<Option<Texts>> {
        let collected = Mutex::new((HashSet::<Box<str>>::new(), 0));
        let is_known = |text: &str| collected.lock().0.contains(text);
        let each = |text: &str| {
            let (texts, bytes) = &mut *collected.lock();
            *bytes += TEXT_BYTES + text.len();
            if *bytes <= FREE_BYTES {
                texts.insert(text.into());
            }
            lookup.pass(text)
        };
        self.search(file, TextLookup { is_known: &is_known, each: &each, ..lookup }).await?;
        let (texts, bytes) = collected.into_inner();
        // A cancelled regex matcher returns unreliable matches.
        if bytes > FREE_BYTES || lookup.matchers.iter().any(Matcher::is_cancelled) {
            return Ok(None);
        }
        let mut sorted = Vec::from_iter(texts);
        sorted.cold_sort_by(Ord::cmp);
        let mut answer = Texts::default();
        sorted.iter().for_each(|text| answer.push(text));
        Ok(Some(answer))
    }

    #[metrolith_macros::boxed]
    async fn search(&self, file: &OpenFile, lookup: TextLookup<'_>) -> Result<()> {
        if let Some(postings) = &self.postings {
            let postings = Postings::new(postings, file.total_rows())?;
            let (filters, others) = lookup.split_matchers();
            let groups = postings.groups_with(&TextSearch::new(lookup.label, &filters));
            if groups.is_empty() {
                return Ok(());
            }
            let mixed_groups = groups.iter().filter(|(_, only_text)| only_text.is_none()).count();
            if others.is_empty() || !postings.prefers_series(&*self.candidates(&others).await?, mixed_groups, &others) {
                return self.search_postings(file, &postings, lookup).await;
            }
        }
        let ids = self.candidates(lookup.matchers).await?;
        let mut pass = |group: &Arc<SeriesGroup>| {
            let (rows, _) = self.tombstones.visible(group, &ids, lookup.matchers, lookup.range);
            group.label_texts(lookup.label, &rows).into_iter().try_for_each(|text| lookup.pass(text))
        };
        self.visit(&ids, &mut pass).await
    }

    #[metrolith_macros::boxed]
    pub(super) async fn search_postings(
        &self,
        file: &OpenFile,
        postings: &Postings<'_>,
        lookup: TextLookup<'_>,
    ) -> Result<()> {
        let (filters, others) = lookup.split_matchers();
        let wants = |text: &str| !(lookup.is_known)(text) && filters.iter().all(|m| m.matches(text));
        let (ids, search) = (postings.matching(&others).await?, TextSearch::new(lookup.label, &filters));
        let is_witness_sure = |overlap: Overlap| match overlap {
            Overlap::All => self.tombstones.is_empty(),
            Overlap::AtLeastOne => self.tombstones.is_empty() && ids.is_all(file.total_rows()),
            Overlap::None | Overlap::Unknown => false,
        };
        let span = file.span();
        let is_covered = lookup.range.contains(span.start) && lookup.range.contains(span.end);
        let of_block = if is_covered { Overlap::All } else { Overlap::Unknown };
        let are_all_witnesses = is_witness_sure(of_block) && ids.is_all(file.total_rows());
        if are_all_witnesses && lookup.label.is_none() {
            return postings.names().filter(|name| wants(name)).try_for_each(lookup.each);
        }
        // The text of a long list mostly has a witness in a neighbouring row group, so those come first.
        let (mixed, of_one_text): (Vec<_>, Vec<_>) =
            postings.groups_with(&search).into_iter().partition(|(_, only_text)| only_text.is_none());
        let mut admitted_bytes = FREE_BYTES;
        for batch in mixed.chunks(GROUPS_PER_FETCH).chain(of_one_text.chunks(GROUPS_PER_FETCH)) {
            let mut needed = Vec::new();
            for (group, only_text) in batch {
                match only_text {
                    Some(text) if !wants(text) => {}
                    Some(text) if are_all_witnesses => (lookup.each)(text)?,
                    _ => needed.push(*group),
                }
            }
            let (groups, mut doubtful) = (postings.read(&needed).await?, Vec::new());
            for group in &groups {
                for (text, rows) in group.texts(&search).into_iter().filter(|(text, _)| wants(text)) {
                    let overlap = |row| group.lifespan(row).map_or(of_block, |it| it.overlap(lookup.range));
                    let has_match = |row| common(group.runs_of(row..row + 1), &ids).next().is_some();
                    match rows.clone().find(|row| overlap(*row) != Overlap::None && has_match(*row)) {
                        Some(row) if is_witness_sure(overlap(row)) => (lookup.each)(text)?,
                        Some(row) => doubtful.push((text, group.runs_of(row..rows.end))),
                        None => {}
                    }
                }
            }
            if !doubtful.is_empty() {
                // These stay in memory while the times are fetched, even if the cache evicts them.
                let bytes = size_of_val(&doubtful[..]) + groups.iter().map(|group| group.heap_bytes()).sum::<usize>();
                (lookup.admit)(bytes.saturating_sub(admitted_bytes))?;
                admitted_bytes = admitted_bytes.max(bytes);
                self.search_witnesses(file, doubtful, &ids, lookup).await?;
            }
        }
        Ok(())
    }

    /// Passes on those of `texts` that have a witness among the series `ids`.
    async fn search_witnesses(
        &self,
        file: &OpenFile,
        mut texts: Vec<Candidate<'_>>,
        ids: &IdRuns,
        lookup: TextLookup<'_>,
    ) -> Result<()> {
        let mut count = 1;
        while !texts.is_empty() {
            let mut tested = Vec::new();
            let has_more =
                Vec::from_iter(texts.iter().map(|(_, runs)| take_ids(common(runs, ids), count, &mut tested)));
            let visible = self.visible(file, &IdRuns::union(tested), lookup.range).await?;
            let mut undecided = Vec::new();
            for ((text, runs), has_more) in texts.into_iter().zip(has_more) {
                if common(runs, &visible).next().is_some() {
                    lookup.pass(text)?;
                } else if has_more {
                    undecided.push((text, runs));
                }
            }
            // A text of several row groups needs only one witness.
            undecided.retain(|(text, _)| !(lookup.is_known)(text));
            texts = undecided;
            count = count.saturating_mul(ROUND_GROWTH);
        }
        Ok(())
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
}

/// The parts of `runs` that are among `ids`.
fn common<'a>(runs: &'a [Range<u32>], ids: &'a IdRuns) -> impl Iterator<Item = Range<u32>> + 'a {
    runs.iter().flat_map(|run| ids.within(run.clone()))
}

/// Appends the first `count` ids of `runs` to `taken`, and returns whether there are more.
fn take_ids(runs: impl Iterator<Item = Range<u32>>, mut count: usize, taken: &mut Vec<Range<u32>>) -> bool {
    for run in runs {
        if run.len() > count {
            taken.push(run.start..run.start + count as u32);
            return true;
        }
        count -= run.len();
        taken.push(run);
    }
    false
}
