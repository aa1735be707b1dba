//! Finds the series of a selector, and the names and values of labels, in the postings file.
//!
//! *Terms:* the *candidates* of a selector are a superset of its series. The matchers are tested on their rows.
//!
//! *Flow:*
//! 1. The header gives the row groups of each matcher that requires its label, and so its cost.
//! 2. The cheap matchers are read at once and intersected.
//! 3. The others follow, cheapest first, while that costs less than decoding the candidates.
//!
//! *Invariants:* a row group is checked against the header and the number of series before it is used.
//!
//! *Not here:* writing, runs and segments (`postings_writer`).

use std::ops::Range;
use std::sync::Arc;

use arrow_array::cast::AsArray;
use arrow_array::types::Int32Type;
use arrow_array::{Array, RecordBatch};
use futures::future::try_join_all;

use super::fetch::{OpenFile, Pages, RowSet};
use super::id_runs::IdRuns;
use super::pieces::Piece;
use crate::block::Result;
use crate::block::write::index_encoder::GROUP_ROWS;
use crate::block::write::postings_writer::{HEADER_KEY, LabelPair, PostingsHeader};
use crate::model::{MatchOp, Matcher};

const COLUMNS: [&str; 3] = ["label_name", "label_value", "series_runs"];

/// A matcher is cheap if it needs at most this many row groups of each segment.
const CHEAP_GROUPS: usize = 2;

/// A group of series costs about as much to decode as this many row groups of postings.
const SERIES_GROUP_COST: usize = 2;

/// Row groups that one matcher fetches at once.
const GROUPS_PER_FETCH: usize = 64;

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

    /// Calls `each` at least once with every value of the label `name`.
    pub(super) async fn values(&self, name: &str, each: &(dyn Fn(&str) -> Result<()> + Sync)) -> Result<()> {
        let mut groups = Vec::new();
        for group in self.groups_of(name, &[""], true) {
            // The header tells the value of a row group that lies inside one long list.
            match self.bounds(group) {
                Some([first, last]) if first == last => each(&first.1)?,
                _ => groups.push(group),
            }
        }
        self.visit(&groups, false, &mut |group| group.rows_of(name, "").try_for_each(|(value, _)| each(value))).await
    }

    /// `matchers` must reject the empty value.
    pub(super) async fn candidates(&self, matchers: &[Matcher]) -> Result<IdRuns> {
        let mut plan = Vec::new();
        for matcher in matchers {
            let groups = match matcher.literals() {
                Some(values) => self.groups_of(&matcher.name, &values, false),
                None => self.groups_of(&matcher.name, &[matcher.prefix()], true),
            };
            if groups.is_empty() {
                return Ok(IdRuns::default());
            }
            plan.push((matcher, groups));
        }
        plan.sort_by_key(|(_, groups)| groups.len());
        let cheap = plan.partition_point(|(_, groups)| groups.len() <= CHEAP_GROUPS * self.header.segments.len());
        let reads: Vec<_> = plan[..cheap].iter().map(|(matcher, groups)| self.series_of(matcher, groups)).collect();
        let mut found = IdRuns::all(self.series_count);
        for series in try_join_all(reads).await? {
            found = found.intersection(&series);
        }
        for (matcher, groups) in &plan[cheap..] {
            if groups.len() <= SERIES_GROUP_COST * found.groups(GROUP_ROWS as u32) {
                found = found.intersection(&self.series_of(matcher, groups).await?);
            }
        }
        Ok(found)
    }

    async fn series_of(&self, matcher: &Matcher, groups: &[usize]) -> Result<IdRuns> {
        let mut found: Vec<Range<u32>> = Vec::new();
        let prefix = if matcher.op == MatchOp::Equal { &matcher.value } else { matcher.prefix() };
        let mut add = |group: &PostingsGroup| -> Result<()> {
            let rows = group.rows_of(&matcher.name, prefix).filter(|(value, _)| matcher.matches(value));
            rows.for_each(|(_, runs)| found.extend_from_slice(runs));
            Ok(())
        };
        self.visit(groups, true, &mut add).await?;
        Ok(IdRuns::union(found))
    }

    /// The row groups, ascending, that may hold the label `name` with one of `values`, or with one as a prefix.
    fn groups_of(&self, name: &str, values: &[&str], are_prefixes: bool) -> Vec<usize> {
        let (mut groups, mut base) = (Vec::new(), 0);
        if !self.header.names.contains(name) {
            return groups;
        }
        for segment in &self.header.segments {
            for &value in values {
                let start = segment.partition_point(|[_, last]| borrowed(last) < (name, value));
                let end = segment.partition_point(|[first, _]| {
                    borrowed(first) <= (name, value) || are_prefixes && first.0 == name && first.1.starts_with(value)
                });
                groups.extend(base + start..base + end);
            }
            base += segment.len();
        }
        groups.sort_unstable();
        groups.dedup();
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
        each: &mut (dyn FnMut(&PostingsGroup) -> Result<()> + Send),
    ) -> Result<()> {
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
                let mut rows = PostingsGroup::default();
                file.decode(&bytes, group, &COLUMNS, &RowSet::All, |batch| rows.extend(batch, self.series_count))?;
                if !self.bounds(group).is_some_and(|bounds| rows.ascends_between(bounds)) {
                    return Err(file.corrupt(format!("the labels of row group {group} are out of order")));
                }
                each(&rows)?;
                if !(has_excerpt && cache.prefers_excerpt(file.key(group))) {
                    cache.insert(file.key(group), rows);
                }
            }
        }
        Ok(())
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
#[derive(Default)]
struct PostingsGroup {
    /// The name and value of each row, back to back.
    text: String,
    runs: Vec<Range<u32>>,
    rows: Vec<PostingsRow>,
}

/// The places of a row in the `text` and the `runs` of its group.
struct PostingsRow {
    name: Range<usize>,
    value_end: usize,
    runs: Range<usize>,
}

impl PostingsGroup {
    /// Validates and appends the rows of a batch.
    fn extend(&mut self, batch: &RecordBatch, series_count: u32) -> std::result::Result<(), String> {
        let columns = || {
            let [names, values, lists] = COLUMNS.map(|name| batch.column_by_name(name).filter(|c| c.null_count() == 0));
            let lists = lists?.as_list_opt::<i32>()?;
            let edges = lists.values().as_primitive_opt::<Int32Type>().filter(|edges| edges.null_count() == 0)?;
            Some((names?.as_string_opt::<i32>()?, values?.as_string_opt::<i32>()?, lists.value_offsets(), edges))
        };
        let (names, values, offsets, edges) =
            columns().ok_or("a column of the postings has the wrong type or nulls")?;
        self.text.reserve_exact(names.value_data().len() + values.value_data().len());
        self.runs.reserve_exact(edges.len() / 2);
        for row in 0..batch.num_rows() {
            let (name, value) = (names.value(row), values.value(row));
            let edges: &[i32] = &edges.values()[offsets[row] as usize..offsets[row + 1] as usize];
            let is_in_block = matches!(edges, [first, .., last] if *first >= 0 && *last as u32 <= series_count);
            if !is_in_block || !edges.len().is_multiple_of(2) || !edges.is_sorted_by(|a, b| a < b) {
                return Err(format!("the postings of {name}={value:?} are not runs of the block's series"));
            }
            let (start, first_run) = (self.text.len(), self.runs.len());
            self.runs.extend(edges.as_chunks::<2>().0.iter().map(|[start, end]| *start as u32..*end as u32));
            self.text.extend([name, value]);
            let (name, runs) = (start..start + name.len(), first_run..self.runs.len());
            self.rows.push(PostingsRow { name, value_end: self.text.len(), runs });
        }
        Ok(())
    }

    fn pair(&self, row: &PostingsRow) -> (&str, &str) {
        (&self.text[row.name.clone()], &self.text[row.name.end..row.value_end])
    }

    /// The values of the label `name` that begin with `prefix`, and their series.
    fn rows_of<'a>(&'a self, name: &'a str, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a [Range<u32>])> {
        let first = self.rows.partition_point(|row| self.pair(row) < (name, prefix));
        self.rows[first..].iter().map_while(move |row| {
            let ((found, value), runs) = (self.pair(row), &self.runs[row.runs.clone()]);
            (found == name && value.starts_with(prefix)).then_some((value, runs))
        })
    }

    fn ascends_between(&self, [first, last]: &[LabelPair; 2]) -> bool {
        let pairs: Vec<(&str, &str)> = self.rows.iter().map(|row| self.pair(row)).collect();
        pairs.is_sorted() && pairs.first() == Some(&borrowed(first)) && pairs.last() == Some(&borrowed(last))
    }
}

impl Piece for PostingsGroup {
    fn heap_bytes(&self) -> usize {
        self.text.capacity()
            + self.runs.capacity() * size_of::<Range<u32>>()
            + self.rows.capacity() * size_of::<PostingsRow>()
    }
}
