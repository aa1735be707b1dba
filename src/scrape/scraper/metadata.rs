//! A target's metadata, and when it is written.
//!
//! *Invariants:* a scrape with unchanged metadata builds no rows, and as text it is not even parsed. Rows are sorted
//! by metric, and bounded in number and size.
//!
//! *Not here:* storing it (`head::metadata`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::interner::Interner;
use metrolith_formats::exposition::{Field, Metadata};
use metrolith_model::labels::{LabelIter, push_canonical};
use metrolith_model::{MetadataRow, MetricType};

/// Unchanged metadata is repeated, because shards forget what nobody sends.
const RESEND_INTERVAL_MS: i64 = 600_000;
/// For how many scrapes a family is still listed after it has vanished.
const LINGER_SCRAPES: u8 = 10;
const MAX_FIELDS: usize = 300_000;
/// As for remote write, because heads keep metadata across flushes.
const MAX_TEXT_BYTES: usize = 1024;
/// A longer line is parsed in every scrape.
const MAX_LINE_BYTES: usize = 4096;

/// Tags of fields. A type's tag is its number.
const HELP: u8 = u8::MAX;
const UNIT: u8 = u8::MAX - 1;

/// A field's data starts where that of the previous one ends.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Entry {
    tag: u8,
    texts_end: u32,
    line_end: u32,
}

/// The metadata of one body, in its order.
#[derive(Default, PartialEq, Eq, Hash)]
pub(super) struct Fields {
    entries: Vec<Entry>,
    /// The family and the text of each field, encoded like a label.
    texts: String,
    lines: Vec<u8>,
}

impl Fields {
    pub(super) const EMPTY: &Self = &Self { entries: Vec::new(), texts: String::new(), lines: Vec::new() };

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn push(&mut self, Metadata { name, field, line }: Metadata<'_>) {
        let (tag, text) = match field {
            Field::Type(kind) => (kind as u8, ""),
            Field::Help(text) => (HELP, text),
            Field::Unit(text) => (UNIT, text),
        };
        if self.len() < MAX_FIELDS {
            push_canonical(&mut self.texts, name, &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]);
            self.lines.extend_from_slice(if line.len() <= MAX_LINE_BYTES { line } else { &[] });
            self.entries.push(Entry { tag, texts_end: self.texts.len() as u32, line_end: self.lines.len() as u32 });
        }
    }

    /// The line of a field, or nothing beyond the last, and the type that it declares.
    #[inline]
    pub(super) fn line(&self, at: usize) -> (&[u8], Option<MetricType>) {
        let Some(Entry { tag, line_end, .. }) = self.entries.get(at).copied() else { return (&[], None) };
        let kind = (tag < UNIT).then(|| MetricType::from_wire(tag.into()));
        (&self.lines[self.entry_before(at).line_end as usize..line_end as usize], kind)
    }

    fn entry_before(&self, at: usize) -> Entry {
        self.entries[..at].last().copied().unwrap_or_default()
    }

    /// Copies the first fields.
    pub(super) fn prefix(&self, count: usize) -> Self {
        let last = self.entry_before(count);
        Self {
            entries: self.entries[..count].to_vec(),
            texts: self.texts[..last.texts_end as usize].to_owned(),
            lines: self.lines[..last.line_end as usize].to_vec(),
        }
    }

    fn rows(&self) -> Arc<[MetadataRow]> {
        let mut families: BTreeMap<&str, (MetricType, &str, &str)> = BTreeMap::new();
        for (entry, (name, text)) in self.entries.iter().zip(LabelIter::over(&self.texts)) {
            let (kind, help, unit) = families.entry(name).or_default();
            match entry.tag {
                HELP => *help = text,
                UNIT => *unit = text,
                number => *kind = MetricType::from_wire(number.into()),
            }
        }
        let rows = families.into_iter().map(|(name, (kind, help, unit))| MetadataRow {
            metric: name.into(),
            kind,
            help: help.into(),
            unit: unit.into(),
        });
        rows.collect()
    }
}

#[derive(Default)]
pub(super) struct SharedMetadata {
    fields: Interner<Fields>,
    rows: Interner<[MetadataRow]>,
}

#[derive(Default)]
pub(super) struct Families {
    pub fields: Arc<Fields>,
    rows: Arc<[MetadataRow]>,
    /// Each with the number of scrapes that have lacked it.
    vanished: Vec<(MetadataRow, u8)>,
    pub sent_at_ms: Option<i64>,
}

impl Families {
    /// Takes the metadata of a successful scrape unless it is known to be unchanged, and returns the rows to write.
    pub(super) fn update(&mut self, fields: Option<Fields>, tick_ms: i64, shared: &SharedMetadata) -> &[MetadataRow] {
        if let Some(fields) = fields.filter(|fields| *fields != *self.fields) {
            self.replace(shared.rows.intern(fields.rows()));
            // The copy has no spare capacity.
            self.fields = shared.fields.intern(Arc::new(fields.prefix(fields.len())));
        }
        self.vanished.retain_mut(|(_, scrapes)| {
            *scrapes += 1;
            *scrapes <= LINGER_SCRAPES
        });
        if self.sent_at_ms.is_some_and(|at| tick_ms - at < RESEND_INTERVAL_MS) {
            return &[];
        }
        self.sent_at_ms = Some(tick_ms);
        &self.rows
    }

    fn replace(&mut self, rows: Arc<[MetadataRow]>) {
        // Some exporters shuffle their families.
        if rows == self.rows {
            return;
        }
        let is_gone = |old: &MetadataRow| rows.binary_search_by(|row| row.metric.cmp(&old.metric)).is_err();
        self.vanished.retain(|(row, _)| is_gone(row));
        self.vanished.extend(self.rows.iter().filter(|row| is_gone(row)).map(|row| (row.clone(), 0)));
        (self.rows, self.sent_at_ms) = (rows, None);
    }

    /// The current families, then those that have vanished lately.
    pub(super) fn listed(&self) -> Arc<[MetadataRow]> {
        if self.vanished.is_empty() {
            return Arc::clone(&self.rows);
        }
        self.rows.iter().chain(self.vanished.iter().map(|(row, _)| row)).cloned().collect()
    }
}
