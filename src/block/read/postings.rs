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

use futures::future::try_join_all;

use super::fetch::{OpenFile, Pages};
use super::id_runs::IdRuns;
use super::pieces::Piece;
use crate::block::Result;
use crate::block::parquet::columns::{Column, ColumnReader, Integers, Texts};
use crate::block::write::index_encoder::GROUP_ROWS;
use crate::block::write::postings_writer::{HEADER_KEY, LabelPair, PostingsHeader};
use crate::model::work_limit;
use crate::model::{MatchOp, Matcher};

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

    /// Puts all row groups into the cache.
    pub(super) async fn load(&self) -> Result<()> {
        self.visit(&Vec::from_iter(0..self.file.groups()), false, &mut |_| Ok(())).await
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
struct PostingsGroup {
    names: Column<Texts>,
    values: Column<Texts>,
    runs: Vec<Range<u32>>,
    rows: Vec<PostingsRow>,
}

/// The number of a row, and its places in the `runs` of its group.
struct PostingsRow {
    number: usize,
    runs: Range<usize>,
}

impl PostingsGroup {
    fn decode(reader: &ColumnReader<'_>, series_count: u32) -> std::result::Result<Self, String> {
        let (names, values) = (reader.required::<Texts>("label_name")?, reader.required::<Texts>("label_value")?);
        let lists = reader.lists::<Integers>("series_runs", 0)?;
        let edges = Vec::from_iter(lists.cells.iter().map(|cell| lists.values[*cell as usize]));
        let (mut runs, mut rows) = (Vec::with_capacity(edges.len() / 2), Vec::with_capacity(names.cells.len()));
        for number in 0..names.cells.len() {
            let (edges, first_run) = (&edges[lists.list(number as u32)], runs.len());
            let is_in_block = matches!(edges, [first, .., last] if *first >= 0 && *last <= i64::from(series_count));
            if !is_in_block || !edges.len().is_multiple_of(2) || !edges.is_sorted_by(|a, b| a < b) {
                let (name, value) = (names.text(number), values.text(number));
                return Err(format!("the postings of {name}={value:?} are not runs of the block's series"));
            }
            runs.extend(edges.as_chunks::<2>().0.iter().map(|[start, end]| *start as u32..*end as u32));
            rows.push(PostingsRow { number, runs: first_run..runs.len() });
        }
        Ok(Self { names, values, runs, rows })
    }

    fn pair(&self, row: &PostingsRow) -> (&str, &str) {
        (self.names.text(row.number), self.values.text(row.number))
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
        self.names.heap_bytes()
            + self.values.heap_bytes()
            + self.runs.capacity() * size_of::<Range<u32>>()
            + self.rows.capacity() * size_of::<PostingsRow>()
    }
}
