//! A decoded group of a block's series, with lookup by matchers.
//!
//! *Invariants:* the group keeps the columns of the file, so a row costs nearly nothing until it is selected. Its labels
//! are checked when it is decoded: none is empty, and no name repeats.
//!
//! *Not here:* the file (`series`), samples.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use smallvec::SmallVec;

use super::id_runs::IdRuns;
use super::pieces::Piece;
use crate::block::parquet::columns::{Column, ColumnReader, Integers, NULL, Texts, Values};
use metrolith_model::labels::{series_hash_seeded, tenant_seed};
use metrolith_model::work_limit;
use metrolith_model::{Labels, METRIC_NAME, Matcher, SeriesHashes, ShardKey, TimeRange};

/// Some series of a block. A *row* is a position in the group.
pub(crate) struct SeriesGroup {
    /// The id of each row, ascending.
    ids: Vec<u32>,
    /// The labels with a column of their own, the metric among them, sorted by name.
    promoted: Vec<(Box<str>, Column<Texts>)>,
    /// The other labels of each row, sorted by name.
    names: Column<Texts>,
    values: Column<Texts>,
    min_ts: Column<Integers>,
    max_ts: Column<Integers>,
    hashes: Hashes,
    /// Each is computed when it is first needed, and 0 until then. `None` if all follow from the hashes.
    keys: Option<OnceLock<Box<[AtomicU32]>>>,
}

enum Hashes {
    Stored(Column<Integers>),
    /// Each is computed with the tenant's seed when it is first needed, and 0 until then.
    Derived(u64, OnceLock<Box<[AtomicU64]>>),
}

impl SeriesGroup {
    /// Decodes and validates the series `ids`. `columns` are the names of the file's columns.
    pub(super) fn decode(
        reader: &ColumnReader<'_>,
        columns: &[&str],
        ids: Range<u32>,
        tenant: Option<&str>,
    ) -> Result<Self, String> {
        let stored_ids = reader.required::<Integers>("series_id")?;
        if !ids.clone().all(|id| stored_ids.at(id - ids.start) == i64::from(id)) {
            return Err("series_id is not the row number".into());
        }
        let mut promoted = vec![(METRIC_NAME.into(), reader.required::<Texts>("metric")?)];
        for column in columns {
            if let Some(name) = column.strip_prefix("l_") {
                promoted.extend(reader.optional(column)?.map(|values| (Box::<str>::from(name), values)));
            }
        }
        promoted.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let hashes = match (reader.has("series_hash"), tenant) {
            (true, _) => Hashes::Stored(reader.required("series_hash")?),
            (false, Some(tenant)) => Hashes::Derived(tenant_seed(tenant), OnceLock::new()),
            (false, None) => return Err("file has neither series_hash nor a tenant name".into()),
        };
        let (names, values): (Column<Texts>, _) = (reader.lists("labels", 0)?, reader.lists("labels", 1)?);
        let (min_ts, max_ts) = (reader.required("min_ts")?, reader.required("max_ts")?);
        let metrics = promoted.iter().filter(|(name, _)| **name == *METRIC_NAME).flat_map(|it| it.1.values.iter());
        let labels = promoted.iter().map(|(name, _)| &**name).chain(names.values.iter());
        let keys = ShardKey::may_be_shared(metrics, labels).then(OnceLock::new);
        let group = Self { ids: ids.clone().collect(), promoted, names, values, min_ts, max_ts, hashes, keys };
        if group.has_valid_labels() {
            Ok(group)
        } else {
            Err(format!("one of the series {ids:?} has an empty or duplicate label"))
        }
    }

    fn has_valid_labels(&self) -> bool {
        let has_no_empty = |column: &Column<Texts>| !column.values.iter().any(str::is_empty);
        let mut checked: &[u32] = &[];
        let names_ascend = |row: u32| {
            // Neighbours mostly have the same names.
            let cells = &self.names.cells[self.names.list(row)];
            cells.len() < 2
                || std::mem::replace(&mut checked, cells) == cells
                || cells.is_sorted_by(|a, b| self.names.values.get(*a) < self.names.values.get(*b))
        };
        self.promoted.is_sorted_by(|a, b| a.0 < b.0)
            && self
                .promoted
                .iter()
                .all(|(name, column)| !name.is_empty() && (**name == *METRIC_NAME || has_no_empty(column)))
            && self.names.has_lists_of(&self.values)
            && self.names.values.iter().all(|name| !name.is_empty() && self.column_of(name).is_none())
            && has_no_empty(&self.values)
            && self.rows().all(names_ascend)
    }

    /// The group of only these rows, which must ascend.
    pub(super) fn excerpt(&self, rows: &[u32]) -> Self {
        let promoted = self.promoted.iter().map(|(name, column)| (name.clone(), column.excerpt(rows)));
        Self {
            ids: rows.iter().map(|row| self.id(*row)).collect(),
            promoted: promoted.filter(|(_, column)| column.values.count() > 0).collect(),
            names: self.names.excerpt(rows),
            values: self.values.excerpt(rows),
            min_ts: self.min_ts.excerpt(rows),
            max_ts: self.max_ts.excerpt(rows),
            hashes: match &self.hashes {
                Hashes::Stored(column) => Hashes::Stored(column.excerpt(rows)),
                Hashes::Derived(seed, _) => Hashes::Derived(*seed, OnceLock::new()),
            },
            keys: self.keys.as_ref().map(|_| OnceLock::new()),
        }
    }

    pub(super) fn rows(&self) -> Range<u32> {
        0..self.ids.len() as u32
    }

    pub(crate) fn id(&self, row: u32) -> u32 {
        self.ids[row as usize]
    }

    /// The hash of a series. If that takes its labels, they are left in `labels`, unless they are there already.
    pub(super) fn hash(&self, row: u32, labels: &mut Option<Labels>) -> u64 {
        let (seed, known) = match &self.hashes {
            Hashes::Stored(column) => return column.at(row) as u64,
            Hashes::Derived(seed, known) => (*seed, known),
        };
        let known = &known.get_or_init(|| self.rows().map(|_| AtomicU64::new(0)).collect())[row as usize];
        if known.load(Ordering::Relaxed) == 0 {
            let labels = labels.get_or_insert_with(|| self.labels(row));
            known.store(series_hash_seeded(seed, labels.canonical()), Ordering::Relaxed);
        }
        known.load(Ordering::Relaxed)
    }

    /// Like [`Self::hash`], with the shard key.
    pub(super) fn hashes(&self, row: u32, labels: &mut Option<Labels>) -> SeriesHashes {
        let hash = self.hash(row, labels);
        let Some(keys) = &self.keys else { return SeriesHashes::of_hash(hash) };
        let known = &keys.get_or_init(|| self.rows().map(|_| AtomicU32::new(0)).collect())[row as usize];
        if known.load(Ordering::Relaxed) == 0 {
            let labels = labels.get_or_insert_with(|| self.labels(row));
            known.store(ShardKey::of(hash, labels.canonical()).0, Ordering::Relaxed);
        }
        SeriesHashes { hash, key: ShardKey(known.load(Ordering::Relaxed)) }
    }

    pub(crate) fn labels(&self, row: u32) -> Labels {
        Labels::from_sorted(self.pairs(row).iter().copied())
    }

    /// The names and values of a series, in order of name.
    #[inline]
    pub(super) fn pairs(&self, row: u32) -> SmallVec<(&str, &str), 32> {
        let mut pairs = SmallVec::<(&str, &str), 32>::new();
        let mut others = self.names.list(row).map(|at| (self.names.text(at), self.values.text(at))).peekable();
        for (name, column) in &self.promoted {
            let value = column.text(row as usize);
            if !value.is_empty() {
                while let Some(other) = others.next_if(|(other, _)| *other < &**name) {
                    pairs.push(other);
                }
                pairs.push((name, value));
            }
        }
        pairs.extend(others);
        pairs
    }

    /// The value of a label in each of `rows`; empty where it is absent.
    pub(super) fn values<'a>(&'a self, name: &'a str, rows: &'a [u32]) -> impl Iterator<Item = &'a str> {
        let label = self.label(name);
        rows.iter().map(move |row| label.texts().get(label.cell(*row)))
    }

    /// From the first to the last timestamp of a series.
    #[inline]
    pub(crate) fn span(&self, row: u32) -> TimeRange {
        TimeRange::new(self.min_ts.at(row), self.max_ts.at(row))
    }

    /// Returns, in ascending order, the rows among `ids` that match all matchers and may have a sample in `range`.
    pub(super) fn matching(&self, ids: &IdRuns, matchers: &[Matcher], range: TimeRange) -> Vec<u32> {
        let (Some(first), Some(last)) = (self.ids.first(), self.ids.last()) else { return Vec::new() };
        let (mut rows, row_of) = (Vec::new(), |edge| self.ids.partition_point(|id| *id < edge) as u32);
        ids.within(*first..last + 1).for_each(|run| rows.extend(row_of(run.start)..row_of(run.end)));
        work_limit::spend(rows.len());
        for matcher in matchers {
            let label = self.label(&matcher.name);
            // Each distinct value is tested once. The last result is that of an absent label.
            let (texts, absent) = (label.texts(), label.texts().count());
            let mut results: Vec<Option<bool>> = vec![None; absent + 1];
            rows.retain(|row| {
                let cell = label.cell(*row);
                *results[absent.min(cell as usize)].get_or_insert_with(|| matcher.matches(texts.get(cell)))
            });
        }
        rows.retain(|row| range.overlaps(&self.span(*row)));
        rows
    }

    /// Returns the distinct values of `label` in `rows`, or without one their label names.
    pub(crate) fn label_texts(&self, label: Option<&str>, rows: &[u32]) -> Vec<&str> {
        if let Some(label) = label.map(|name| self.label(name)) {
            return distinct_texts(label.texts(), rows.iter().map(|row| label.cell(*row)));
        }
        let others = rows.iter().flat_map(|row| &self.names.cells[self.names.list(*row)]);
        let mut found = distinct_texts(&self.names.values, others.copied());
        let is_used = |column: &Column<Texts>| rows.iter().any(|row| !column.text(*row as usize).is_empty());
        found.extend(self.promoted.iter().filter(|(_, column)| is_used(column)).map(|(name, _)| &**name));
        found
    }

    fn column_of(&self, name: &str) -> Option<&Column<Texts>> {
        self.promoted.iter().find(|(promoted, _)| **promoted == *name).map(|(_, column)| column)
    }

    fn label<'a, 'n>(&'a self, name: &'n str) -> LabelColumn<'a, 'n> {
        self.column_of(name).map_or(LabelColumn::InMap(self, name), LabelColumn::Promoted)
    }
}

/// Where the values of one label are.
enum LabelColumn<'a, 'n> {
    Promoted(&'a Column<Texts>),
    InMap(&'a SeriesGroup, &'n str),
}

impl<'a> LabelColumn<'a, '_> {
    fn texts(&self) -> &'a Texts {
        match self {
            Self::Promoted(column) => &column.values,
            Self::InMap(group, _) => &group.values.values,
        }
    }

    #[inline]
    fn cell(&self, row: u32) -> u32 {
        match self {
            Self::Promoted(column) => column.cells[row as usize],
            Self::InMap(SeriesGroup { names, values, .. }, name) => {
                names.list(row).find(|at| names.text(*at) == *name).map_or(NULL, |at| values.cells[at])
            }
        }
    }
}

/// The text of each cell once. Leaves out nulls and the empty text.
fn distinct_texts(texts: &Texts, cells: impl Iterator<Item = u32>) -> Vec<&str> {
    let mut is_seen = vec![false; texts.count()];
    let is_new = |cell: &u32| is_seen.get_mut(*cell as usize).is_some_and(|is_seen| !std::mem::replace(is_seen, true));
    cells.filter(is_new).map(|cell| texts.get(cell)).filter(|text| !text.is_empty()).collect()
}

impl Piece for SeriesGroup {
    fn heap_bytes(&self) -> usize {
        let promoted: usize = self.promoted.iter().map(|(name, column)| name.len() + column.heap_bytes()).sum();
        let hashes = match &self.hashes {
            Hashes::Stored(column) => column.heap_bytes(),
            Hashes::Derived(..) => self.ids.len() * size_of::<u64>(),
        };
        let labels = size_of_val(&self.promoted[..]) + promoted + self.names.heap_bytes() + self.values.heap_bytes();
        let ids_and_keys = size_of_val(&self.ids[..]) * (1 + usize::from(self.keys.is_some()));
        labels + hashes + ids_and_keys + self.min_ts.heap_bytes() + self.max_ts.heap_bytes()
    }
}
