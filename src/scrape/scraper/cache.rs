//! The series of a scrape in the order of its body, each with the labels that it is stored under.
//!
//! A target mostly repeats its last body with other values. The parser then compares each line with the text that is
//! expected next, and the labels take a few copies. No line is looked up, decoded or relabelled.
//!
//! *Terms:* a *line* is one sample of a body, in any format. Its *own* labels are those that the target does not have.
//!
//! *Invariants:* a list refers to the target's labels by position, so targets with equal series have equal lists.
//!
//! *Not here:* computing the labels (`labels`), sharing lists (`interner`), the texts and their index
//! (`metrolith_formats::known`).

use std::ops::Range;

use metrolith_formats::known::{TextHash, TextIndex, TextList};
use metrolith_model::labels::push_canonical;
use metrolith_model::{Labels, MetricType};

/// A target's labels by position.
pub(super) struct TargetLabels<'a> {
    canonical: &'a str,
    pairs: Vec<(&'a str, &'a str)>,
    /// Where each label starts in `canonical`, and where the last one ends.
    offsets: Vec<usize>,
}

impl<'a> TargetLabels<'a> {
    pub(super) fn new(labels: &'a Labels) -> Self {
        let (canonical, mut rest) = (labels.canonical(), labels.iter());
        let (mut pairs, mut offsets) = (Vec::new(), vec![0]);
        while let Some(pair) = rest.next().filter(|_| pairs.len() < usize::from(u16::MAX)) {
            pairs.push(pair);
            offsets.push(canonical.len() - rest.rest().len());
        }
        Self { canonical, pairs, offsets }
    }
}

/// Some own labels of a line, followed by some of the target's.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Piece {
    own_bytes: u32,
    target_labels: Range<u16>,
}

/// A line's data starts where that of the previous line ends.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Entry {
    own_end: u32,
    pieces_end: u32,
    label_count: u16,
    kind: MetricType,
    is_tracked: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Line<'a> {
    /// The series as the body spells it.
    pub text: &'a [u8],
    /// The same text has other labels under another type: `le="1"` is `le="1.0"` in a histogram.
    pub kind: MetricType,
    /// Whether the series gets a stale marker when it vanishes.
    pub is_tracked: bool,
    pub label_count: u16,
    own: &'a str,
    pieces: &'a [Piece],
}

impl Line<'_> {
    pub(super) fn is_dropped(&self) -> bool {
        self.label_count == 0
    }

    /// Appends the labels in canonical form.
    #[inline(always)]
    pub(super) fn write_labels(&self, target: &TargetLabels<'_>, out: &mut String) {
        let mut own = self.own;
        for Piece { own_bytes, target_labels: Range { start, end } } in self.pieces {
            let (before, rest) = own.split_at(*own_bytes as usize);
            out.push_str(before);
            out.push_str(&target.canonical[target.offsets[usize::from(*start)]..target.offsets[usize::from(*end)]]);
            own = rest;
        }
        out.push_str(own);
    }
}

#[derive(Default, PartialEq, Eq, Hash)]
pub(super) struct SeriesList {
    lines: TextList<Entry>,
    own: String,
    pieces: Vec<Piece>,
}

impl SeriesList {
    pub(super) const EMPTY: &Self = &Self { lines: TextList::new(), own: String::new(), pieces: Vec::new() };

    pub(super) fn len(&self) -> usize {
        self.lines.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.lines.bytes() + self.own.len() + size_of_val(&self.pieces[..])
    }

    #[inline(always)]
    pub(super) fn line(&self, at: usize) -> Line<'_> {
        let (before, entry) = (self.entry_before(at), self.lines.value(at));
        Line {
            text: self.lines.text(at),
            kind: entry.kind,
            is_tracked: entry.is_tracked,
            label_count: entry.label_count,
            own: &self.own[before.own_end as usize..entry.own_end as usize],
            pieces: &self.pieces[before.pieces_end as usize..entry.pieces_end as usize],
        }
    }

    /// The text of a line, or nothing beyond the last.
    #[inline]
    pub(super) fn text(&self, at: usize) -> &[u8] {
        self.lines.text(at)
    }

    #[inline]
    fn entry_before(&self, at: usize) -> Entry {
        at.checked_sub(1).map_or_else(Entry::default, |before| *self.lines.value(before))
    }

    /// Indexes the first line of each text. That is needed only during a scrape that departs from the last one.
    pub(super) fn index(&self) -> TextIndex<u32> {
        let mut index = TextIndex::with_capacity(self.len());
        for at in 0..self.len() {
            let (text, hash) = (self.text(at), TextHash::of(self.text(at)));
            if index.find(hash, |other| self.text(other as usize) == text).is_none() {
                index.insert(hash, at as u32);
            }
        }
        index
    }

    pub(super) fn find(&self, index: &TextIndex<u32>, text: &[u8]) -> Option<usize> {
        index.find(TextHash::of(text), |at| self.text(at as usize) == text).map(|at| at as usize)
    }

    /// The lines whose series get a stale marker when they vanish.
    pub(super) fn tracked_lines(&self) -> impl Iterator<Item = Line<'_>> {
        (0..self.len()).map(|at| self.line(at)).filter(|line| line.is_tracked && !line.is_dropped())
    }

    /// Copies the first lines.
    pub(super) fn prefix(&self, lines: usize) -> Self {
        let last = self.entry_before(lines);
        Self {
            lines: self.lines.prefix(lines),
            own: self.own[..last.own_end as usize].to_owned(),
            pieces: self.pieces[..last.pieces_end as usize].to_vec(),
        }
    }

    pub(super) fn push(&mut self, line: Line<'_>, is_tracked: bool) {
        self.own.push_str(line.own);
        self.pieces.extend_from_slice(line.pieces);
        let entry = Entry {
            own_end: self.own.len() as u32,
            pieces_end: self.pieces.len() as u32,
            label_count: line.label_count,
            kind: line.kind,
            is_tracked,
        };
        self.lines.push(line.text, entry);
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.lines.shrink_to_fit();
        self.own.shrink_to_fit();
        self.pieces.shrink_to_fit();
    }
}

/// Holds a line that is in no list yet.
#[derive(Default)]
pub(super) struct LineBuffer {
    own: String,
    pieces: Vec<Piece>,
}

impl LineBuffer {
    /// A line without labels is a dropped one.
    pub(super) fn line<'a>(
        &'a mut self,
        text: &'a [u8],
        kind: MetricType,
        labels: &Labels,
        target: &TargetLabels<'_>,
    ) -> Line<'a> {
        self.own.clear();
        self.pieces.clear();
        let (mut label_count, mut piece_start) = (0u16, 0);
        for (name, value) in labels.iter() {
            label_count = label_count.saturating_add(1);
            let Ok(at) = target.pairs.binary_search(&(name, value)).map(|at| at as u16) else {
                push_canonical(&mut self.own, name, value);
                continue;
            };
            let own_bytes = (self.own.len() - piece_start) as u32;
            piece_start = self.own.len();
            match self.pieces.last_mut() {
                Some(piece) if own_bytes == 0 && piece.target_labels.end == at => piece.target_labels.end += 1,
                _ => self.pieces.push(Piece { own_bytes, target_labels: at..at + 1 }),
            }
        }
        Line { text, kind, is_tracked: false, label_count, own: &self.own, pieces: &self.pieces }
    }
}
