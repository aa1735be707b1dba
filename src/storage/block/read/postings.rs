//! Finds the series of a selector, and the names and values of labels, in the postings file.
//!
//! *Terms:* the *candidates* of a selector are a superset of its series. The matchers are tested on their rows.
//!
//! *Flow:*
//! 1. The header gives the row groups of each matcher's values or prefixes, and so its cost.
//! 2. The cheap matchers are read at once and intersected.
//! 3. The others follow, cheapest first, while that costs less than decoding the candidates.
//!
//! *Invariants:* a row group is checked against the header and the number of series before it is used.
//!
//! *Not here:* writing, runs and segments (`postings_writer`).

use std::ops::Range;
use std::sync::Arc;

use futures::future::try_join_all;

use super::fetch::{OpenFile, Pages};
use super::id_runs::IdRuns;
use super::pieces::{Piece, PieceKey};
use crate::block::Result;
use crate::block::lifespan::Lifespan;
use crate::block::parquet::columns::{Column, ColumnReader, Integers, Texts};
use crate::block::write::index_encoder::GROUP_ROWS;
use crate::block::write::postings_writer::{HEADER_KEY, LabelPair, PostingsHeader};
use metrolith_model::regexp::Pattern;
use metrolith_model::{MatchOp, Matcher, TimeRange, work_limit};

/// A matcher is cheap if it needs at most this many row groups of each segment.
const CHEAP_GROUPS: usize = 2;

/// A group of series costs about as much to decode as this many row groups of postings.
const SERIES_GROUP_COST: usize = 2;

/// Row groups that one matcher fetches at once.
pub(super) const GROUPS_PER_FETCH: usize = 64;

pub(super) struct Postings<'a> {
    file: &'a OpenFile,
    header: Arc<PostingsHeader>,
    series_count: u32,
}

impl<'a> Postings<'a> {
    pub(super) fn new(file: &'a OpenFile, series_count: u32) -> Result<Self> {
        let header = match file.cache().get(file.key(0)) {
            Some(header) => header,
            None => file.cache().insert(file.key(0), parse_header(file).map_err(|reason| file.corrupt(reason))?),
        };
        Ok(Self { file, header, series_count })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.header.names.iter().map(String::as_str)
    }

    /// The row groups that may hold the texts of `search`. Each comes with its text if the header shows that it has
    /// only one.
    pub(super) fn groups_with(&self, search: &TextSearch<'_>) -> Vec<(usize, Option<&str>)> {
        let bounds = Vec::from_iter(self.header.segments.iter().flatten());
        let only_text = |group: usize| match (bounds[group], &search.0) {
            ([first, last], Some(_)) => (first == last).then_some(first.1.as_str()),
            ([first, last], None) => (first.0 == last.0).then_some(first.0.as_str()),
        };
        let groups = search.0.as_ref().map_or_else(|| (0..bounds.len()).collect(), |values| self.groups_of(values));
        groups.into_iter().map(|group| (group, only_text(group))).collect()
    }

    /// At most [`GROUPS_PER_FETCH`] row groups, in any order.
    pub(super) async fn read(&self, groups: &[usize]) -> Result<Vec<Arc<PostingsGroup>>> {
        let mut found = Vec::new();
        let mut keep = |group: &Arc<PostingsGroup>| -> Result<()> {
            found.push(Arc::clone(group));
            Ok(())
        };
        self.visit(groups, false, &mut keep).await?;
        Ok(found)
    }

    /// Whether decoding the series `ids` costs less than reading so many row groups and the series of `matchers`.
    pub(super) fn prefers_series(&self, ids: &IdRuns, groups: usize, matchers: &[Matcher]) -> bool {
        let of_matchers: usize = matchers.iter().map(|m| self.groups_of(&ValueSearch::of(&listed(m))).len()).sum();
        SERIES_GROUP_COST * ids.groups(GROUP_ROWS as u32) <= groups + of_matchers
    }

    /// Exactly the series that match.
    pub(super) async fn matching(&self, matchers: &[Matcher]) -> Result<Arc<IdRuns>> {
        let key = || self.file.key(1).with_matchers(matchers);
        if let Some(found) = self.file.cache().get(key()) {
            return Ok(found);
        }
        let read = async |m: &Matcher| -> Result<IdRuns> {
            let matcher = &listed(m);
            let search = ValueSearch::of(matcher);
            let groups = self.groups_of(&search);
            let found = self.series_of(&PostingsRead { matcher, search, cost: groups.len(), groups }).await?;
            Ok(if matcher.op == m.op { found } else { found.complement(self.series_count) })
        };
        let reads: Vec<_> = matchers.iter().map(read).collect();
        let all = IdRuns::all(self.series_count);
        let found = try_join_all(reads).await?.iter().fold(all, |found, series| found.intersection(series));
        // A cancelled regex matcher returns unreliable matches.
        let is_cancelled = matchers.iter().any(Matcher::is_cancelled);
        Ok(if is_cancelled { Arc::new(found) } else { self.file.cache().insert(key(), found) })
    }

    /// Puts all row groups into the cache.
    pub(super) async fn load(&self) -> Result<()> {
        self.visit(&Vec::from_iter(0..self.file.groups()), false, &mut |_| Ok(())).await
    }

    /// Those of `matchers` that accept the empty value must list their values.
    pub(super) async fn candidates(&self, matchers: &[Matcher]) -> Result<IdRuns> {
        let mut plan = Vec::new();
        for matcher in matchers {
            let search = ValueSearch::of(matcher);
            let groups = self.groups_of(&search);
            if groups.is_empty() && !search.accepts_absent() {
                return Ok(IdRuns::default());
            }
            let reads_label =
                search.accepts_absent() && self.file.cache().get::<IdRuns>(self.key_of(search.name)).is_none();
            let cost = if reads_label { self.groups_of(&ValueSearch::all(search.name)).len() } else { groups.len() };
            plan.push(PostingsRead { matcher, search, groups, cost });
        }
        plan.sort_by_key(|read| read.cost);
        let cheap = plan.partition_point(|read| read.cost <= CHEAP_GROUPS * self.header.segments.len());
        let reads: Vec<_> = plan[..cheap].iter().map(|read| self.series_of(read)).collect();
        let mut found = IdRuns::all(self.series_count);
        for series in try_join_all(reads).await? {
            found = found.intersection(&series);
        }
        for read in &plan[cheap..] {
            if read.cost <= SERIES_GROUP_COST * found.groups(GROUP_ROWS as u32) {
                found = found.intersection(&self.series_of(read).await?);
            }
        }
        Ok(found)
    }

    async fn series_of(&self, read: &PostingsRead<'_>) -> Result<IdRuns> {
        let mut found: Vec<Range<u32>> = Vec::new();
        if read.search.accepts_absent() {
            let without = self.series_without(read.search.name).await?;
            found.extend(without.within(0..self.series_count));
        }
        let mut add = |group: &Arc<PostingsGroup>| -> Result<()> {
            for row in group.rows_of(&read.search) {
                if !read.search.are_prefixes || read.matcher.matches(group.value(row)) {
                    found.extend_from_slice(group.runs_of(row..row + 1));
                }
            }
            Ok(())
        };
        self.visit(&read.groups, true, &mut add).await?;
        Ok(IdRuns::union(found))
    }

    /// The series without the label `name`. No row lists them, so they are derived once from all rows of the label.
    async fn series_without(&self, name: &str) -> Result<Arc<IdRuns>> {
        if let Some(found) = self.file.cache().get(self.key_of(name)) {
            return Ok(found);
        }
        let (search, mut labelled) = (ValueSearch::all(name), Vec::<Range<u32>>::new());
        let mut add = |group: &Arc<PostingsGroup>| -> Result<()> {
            labelled.extend(group.rows_of(&search).into_iter().flat_map(|row| group.runs_of(row..row + 1)).cloned());
            Ok(())
        };
        self.visit(&self.groups_of(&search), true, &mut add).await?;
        Ok(self.file.cache().insert(self.key_of(name), IdRuns::union(labelled).complement(self.series_count)))
    }

    fn key_of(&self, name: &str) -> PieceKey {
        self.file.key(0).with_text(name)
    }

    /// The row groups, ascending, that may hold a value of `search`.
    fn groups_of(&self, search: &ValueSearch<'_>) -> Vec<usize> {
        let (mut groups, mut base) = (Vec::new(), 0);
        let ends = search.keys.first().zip(search.keys.last()).filter(|_| self.header.names.contains(search.name));
        let Some((&lowest, &highest)) = ends else { return groups };
        for segment in &self.header.segments {
            let start = segment.partition_point(|[_, last]| borrowed(last) < (search.name, lowest));
            let end = segment.partition_point(|[first, _]| !search.ends_before(highest, borrowed(first)));
            let has_key = |at: &usize| !search.keys_between(segment[*at].each_ref().map(borrowed)).is_empty();
            groups.extend((start..end).filter(has_key).map(|at| base + at));
            base += segment.len();
        }
        groups
    }

    fn bounds(&self, group: usize) -> Option<&[LabelPair; 2]> {
        self.header.segments.iter().flatten().nth(group)
    }

    /// Calls `each` with the row `groups`, in any order. If the caller caches its result, that is an excerpt of them.
    async fn visit(
        &self,
        groups: &[usize],
        has_excerpt: bool,
        each: &mut (dyn FnMut(&Arc<PostingsGroup>) -> Result<()> + Send),
    ) -> Result<()> {
        work_limit::spend(groups.len() * GROUP_ROWS);
        let (cache, mut missing) = (self.file.cache(), Vec::new());
        for &group in groups {
            match cache.get::<PostingsGroup>(self.file.key(group)) {
                Some(found) => each(&found)?,
                None => missing.push(group),
            }
        }
        for groups in missing.chunks(GROUPS_PER_FETCH) {
            let (file, bytes) = self.file.load_with(groups, Pages::All).await?;
            for &group in groups {
                let decode = |reader: &ColumnReader<'_>| PostingsGroup::decode(reader, self.series_count);
                let rows = file.read_columns(&bytes, group, 0..file.rows(group) as u32, decode)?;
                if !self.bounds(group).is_some_and(|bounds| rows.ascends_between(bounds)) {
                    return Err(file.corrupt(format!("the labels of row group {group} are out of order")));
                }
                let is_kept = !(has_excerpt && cache.prefers_excerpt(file.key(group)));
                each(&if is_kept { cache.insert(file.key(group), rows) } else { Arc::new(rows) })?;
            }
        }
        Ok(())
    }
}

/// `matcher`, or its opposite if it accepts an absent label, which no row lists.
fn listed(matcher: &Matcher) -> Matcher {
    let mut listed = matcher.clone();
    listed.op = match matcher.op {
        op if !matcher.matches_empty() => op,
        MatchOp::Equal => MatchOp::NotEqual,
        MatchOp::NotEqual => MatchOp::Equal,
        MatchOp::Regex => MatchOp::NotRegex,
        MatchOp::NotRegex => MatchOp::Regex,
    };
    listed
}

/// The texts of a look-up: some values of one label, or all label names.
pub(super) struct TextSearch<'a>(Option<ValueSearch<'a>>);

impl<'a> TextSearch<'a> {
    /// `filters` are matchers of `label`. The search may find values that they reject.
    pub(super) fn new(label: Option<&'a str>, filters: &[&'a Matcher]) -> Self {
        let narrowest = filters.iter().map(|m| ValueSearch::of(m)).min_by_key(|it| (it.are_prefixes, it.keys == [""]));
        Self(narrowest.or(label.map(ValueSearch::all)))
    }
}

/// What finding the series of one matcher takes.
struct PostingsRead<'a> {
    matcher: &'a Matcher,
    search: ValueSearch<'a>,
    groups: Vec<usize>,
    /// In row groups.
    cost: usize,
}

/// The values of a label that a matcher may accept.
struct ValueSearch<'a> {
    name: &'a str,
    /// Ascending. Either exactly the values, or prefixes of which none begins another.
    keys: Vec<&'a str>,
    are_prefixes: bool,
    /// A text, possibly empty, that the values contain.
    infix: &'a str,
}

impl<'a> ValueSearch<'a> {
    fn all(name: &'a str) -> Self {
        Self { name, keys: vec![""], are_prefixes: true, infix: "" }
    }

    fn of(matcher: &'a Matcher) -> Self {
        let (all, pattern) = (Self::all(&matcher.name), matcher.required_pattern());
        match (matcher.literals(), pattern.map(Pattern::prefixes).unwrap_or_default()) {
            (Some(keys), _) => Self { keys, are_prefixes: false, ..all },
            (None, []) => Self { infix: pattern.map_or("", Pattern::infix), ..all },
            (None, prefixes) => Self { keys: prefixes.iter().map(|prefix| &**prefix).collect(), ..all },
        }
    }

    fn accepts_absent(&self) -> bool {
        !self.are_prefixes && self.keys.first() == Some(&"")
    }

    /// Whether all values that `key` stands for sort before `pair`.
    fn ends_before(&self, key: &str, pair: (&str, &str)) -> bool {
        (self.name, key) < pair && !(self.are_prefixes && pair.0 == self.name && pair.1.starts_with(key))
    }

    fn keys_between(&self, [first, last]: [(&str, &str); 2]) -> &[&'a str] {
        let keys = &self.keys[self.keys.partition_point(|key| self.ends_before(key, first))..];
        &keys[..keys.partition_point(|key| (self.name, *key) <= last)]
    }
}

fn borrowed(pair: &LabelPair) -> (&str, &str) {
    (&pair.0, &pair.1)
}

fn parse_header(file: &OpenFile) -> std::result::Result<PostingsHeader, String> {
    let json = file.metadata_value(HEADER_KEY).ok_or("the postings have no header")?;
    let header: PostingsHeader = serde_json::from_str(json).map_err(|e| format!("broken header of postings: {e}"))?;
    let is_valid = header.segments.iter().map(Vec::len).sum::<usize>() == file.groups()
        && header.segments.iter().all(|segment| segment.as_flattened().is_sorted())
        && header.segments.iter().flatten().flatten().all(|(name, _)| header.names.contains(name));
    if is_valid { Ok(header) } else { Err("the header of the postings does not describe their row groups".into()) }
}

impl Piece for PostingsHeader {
    fn heap_bytes(&self) -> usize {
        let bounds = self.segments.iter().flatten().flatten().flat_map(|(name, value)| [name, value]);
        bounds.chain(&self.names).map(|text| 2 * size_of::<String>() + text.len()).sum()
    }
}

/// A decoded row group.
pub(super) struct PostingsGroup {
    names: Column<Texts>,
    values: Column<Texts>,
    runs: Vec<Range<u32>>,
    /// Where the runs of each row begin, and where those of the last one end.
    run_starts: Vec<u32>,
    /// `min_ts`, `max_ts` and `max_gap`. Postings have none before table schema 5.
    lifespans: Option<[Column<Integers>; 3]>,
}

impl PostingsGroup {
    fn decode(reader: &ColumnReader<'_>, series_count: u32) -> std::result::Result<Self, String> {
        let (names, values) = (reader.required::<Texts>("label_name")?, reader.required::<Texts>("label_value")?);
        let lists = reader.lists::<Integers>("series_runs", 0)?;
        let edges = Vec::from_iter(lists.cells.iter().map(|cell| lists.values[*cell as usize]));
        let (mut runs, mut run_starts) =
            (Vec::with_capacity(edges.len() / 2), Vec::with_capacity(names.cells.len() + 1));
        run_starts.push(0);
        for number in 0..names.cells.len() {
            let edges = &edges[lists.list(number as u32)];
            let is_in_block = matches!(edges, [first, .., last] if *first >= 0 && *last <= i64::from(series_count));
            if !is_in_block || !edges.len().is_multiple_of(2) || !edges.is_sorted_by(|a, b| a < b) {
                let (name, value) = (names.text(number), values.text(number));
                return Err(format!("the postings of {name}={value:?} are not runs of the block's series"));
            }
            runs.extend(edges.as_chunks::<2>().0.iter().map(|[start, end]| *start as u32..*end as u32));
            run_starts.push(runs.len() as u32);
        }
        let lifespans = match reader.has("max_gap") {
            true => Some([reader.required("min_ts")?, reader.required("max_ts")?, reader.required("max_gap")?]),
            false => None,
        };
        Ok(Self { names, values, runs, run_starts, lifespans })
    }

    fn rows(&self) -> Range<usize> {
        0..self.names.cells.len()
    }

    fn pair(&self, row: usize) -> (&str, &str) {
        (self.names.text(row), self.value(row))
    }

    fn value(&self, row: usize) -> &str {
        self.values.text(row)
    }

    /// The runs of each row in turn.
    pub(super) fn runs_of(&self, rows: Range<usize>) -> &[Range<u32>] {
        &self.runs[self.run_starts[rows.start] as usize..self.run_starts[rows.end] as usize]
    }

    /// It may cover further series of the row's pair, which other rows list.
    pub(super) fn lifespan(&self, row: usize) -> Option<Lifespan> {
        let [min_ts, max_ts, max_gap] = self.lifespans.as_ref()?.each_ref().map(|column| column.at(row as u32));
        Some(Lifespan { span: TimeRange::new(min_ts, max_ts), max_gap: max_gap as u64 })
    }

    /// The texts of `search`, each with its rows. A text may repeat.
    pub(super) fn texts(&self, search: &TextSearch<'_>) -> Vec<(&str, Range<usize>)> {
        if let Some(values) = &search.0 {
            return self.rows_of(values).into_iter().map(|row| (self.value(row), row..row + 1)).collect();
        }
        let mut end = 0;
        let with_rows = |cells: &[u32]| {
            end += cells.len();
            (self.names.values.get(cells[0]), end - cells.len()..end)
        };
        self.names.cells.chunk_by(|a, b| a == b).map(with_rows).collect()
    }

    fn rows_of(&self, search: &ValueSearch<'_>) -> Vec<usize> {
        let (mut found, mut rest) = (Vec::new(), self.rows());
        let Some(last) = self.rows().next_back() else { return found };
        for &key in search.keys_between([self.pair(0), self.pair(last)]) {
            rest.start = end_of_leading(rest.clone(), |row| self.pair(row) < (search.name, key));
            found.extend(rest.start..end_of_leading(rest.clone(), |row| !search.ends_before(key, self.pair(row))));
        }
        if !search.infix.is_empty() {
            let has_infix = self.values.values.containing(search.infix);
            found.retain(|row| has_infix.get(self.values.cells[*row] as usize) == Some(&true));
        }
        found
    }

    fn ascends_between(&self, [first, last]: &[LabelPair; 2]) -> bool {
        let pairs: Vec<(&str, &str)> = self.rows().map(|row| self.pair(row)).collect();
        pairs.is_sorted() && pairs.first() == Some(&borrowed(first)) && pairs.last() == Some(&borrowed(last))
    }
}

impl Piece for PostingsGroup {
    fn heap_bytes(&self) -> usize {
        self.names.heap_bytes()
            + self.values.heap_bytes()
            + self.runs.capacity() * size_of::<Range<u32>>()
            + self.run_starts.capacity() * size_of::<u32>()
            + self.lifespans.iter().flatten().map(Column::heap_bytes).sum::<usize>()
    }
}

/// Like `partition_point`, in the logarithm of the number of leading rows: the values of a long list lie close together.
fn end_of_leading(mut rows: Range<usize>, is_leading: impl Fn(usize) -> bool) -> usize {
    let mut reach = 1;
    while !rows.is_empty() {
        let row = rows.start + (reach - 1).min(rows.len() / 2);
        if is_leading(row) {
            rows.start = row + 1;
            reach = reach.saturating_mul(2);
        } else {
            rows.end = row;
        }
    }
    rows.start
}
