//! A target's metadata, and when it is written.
//!
//! *Invariants:* a scrape with unchanged metadata builds no rows. Rows are sorted by metric, and bounded in number and
//! size.
//!
//! *Not here:* storing it (`head::metadata`).

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

use super::interner::Interner;
use crate::exposition::{Field, Metadata};
use crate::model::labels::{LabelIter, push_canonical};
use crate::model::{MetadataRow, MetricType};

/// Unchanged metadata is repeated, because the shards of a new epoch start without it.
const RESEND_INTERVAL_MS: i64 = 600_000;
/// For how many scrapes a family is still listed after it has vanished.
const LINGER_SCRAPES: u8 = 10;
const MAX_FIELDS: usize = 300_000;
/// As for remote write, because heads keep metadata across flushes.
const MAX_TEXT_BYTES: usize = 1024;

/// Tags of fields. A type's tag is its number.
const HELP: u8 = u8::MAX;
const UNIT: u8 = u8::MAX - 1;

/// The metadata of one body, in its order.
#[derive(Default)]
pub(super) struct Fields {
    tags: Vec<u8>,
    /// The family and the text of each field, encoded like a label.
    texts: String,
}

impl Fields {
    pub(super) fn push(&mut self, Metadata { name, field }: Metadata<'_>) {
        let (tag, text) = match field {
            Field::Type(kind) => (kind as u8, ""),
            Field::Help(text) => (HELP, text),
            Field::Unit(text) => (UNIT, text),
        };
        if self.tags.len() < MAX_FIELDS {
            self.tags.push(tag);
            push_canonical(&mut self.texts, name, &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]);
        }
    }

    fn rows(&self) -> Arc<[MetadataRow]> {
        let mut families: BTreeMap<&str, (MetricType, &str, &str)> = BTreeMap::new();
        for (tag, (name, text)) in self.tags.iter().zip(LabelIter::over(&self.texts)) {
            let (kind, help, unit) = families.entry(name).or_default();
            match *tag {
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
pub(super) struct Families {
    digest: [u128; 2],
    rows: Arc<[MetadataRow]>,
    /// Each with the number of scrapes that have lacked it.
    vanished: Vec<(MetadataRow, u8)>,
    pub sent_at_ms: Option<i64>,
}

impl Families {
    /// Takes the metadata of a successful scrape, and returns the rows to write with it.
    pub(super) fn update(&mut self, fields: &Fields, tick_ms: i64, shared: &Interner<[MetadataRow]>) -> &[MetadataRow] {
        let digest = [xxh3_128(&fields.tags), xxh3_128(fields.texts.as_bytes())];
        if std::mem::replace(&mut self.digest, digest) != digest {
            self.replace(shared.intern(fields.rows()));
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
