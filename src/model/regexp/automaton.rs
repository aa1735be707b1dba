//! Matches short patterns with a position (Glushkov) automaton, whose state is one integer.
//!
//! The regex engine takes as long to compile a pattern as a small query takes to read its samples. This automaton is
//! built in one pass over the syntax tree, and has no states to construct while it matches.
//!
//! *Terms:* a *position* is a character or a class of the pattern, with counted repetitions written out.
//!
//! *Invariants:* the work for a character of a value is bounded by the number of positions and [`MAX_WIDE_RANGES`].
//!
//! *Not here:* longer patterns, large Unicode classes and assertions such as `\b` (`regex-automata`).

use std::ops::RangeInclusive;

use regex_syntax::hir::{Class, Hir, HirKind, Repetition};

/// A set of positions.
type Positions = u128;

/// The position before the first character.
const START: Positions = 1;

/// A character beyond ASCII is compared with each of up to so many ranges.
const MAX_WIDE_RANGES: usize = 128;

pub(super) struct Automaton {
    /// The positions that accept each ASCII character.
    ascii: [Positions; 128],
    wide_ranges: Vec<(RangeInclusive<char>, Positions)>,
    /// The positions that may follow each position.
    follows: Vec<Positions>,
    /// The positions that are followed by the next one, by themselves, and by any other.
    shifts: Positions,
    loops: Positions,
    jumps: Positions,
    ends: Positions,
}

/// The positions at which a part of a pattern may begin and end.
#[derive(Clone, Copy)]
struct PatternPart {
    first: Positions,
    last: Positions,
    is_optional: bool,
}

impl PatternPart {
    const EMPTY: Self = Self { first: 0, last: 0, is_optional: true };

    fn at(positions: Positions) -> Self {
        Self { first: positions, last: positions, is_optional: false }
    }
}

impl Automaton {
    /// The automaton of `parts` in a row, or `None` if they need the engine.
    pub(super) fn new(parts: &[Hir]) -> Option<Box<Self>> {
        let (ascii, wide_ranges, follows) = ([0; 128], Vec::new(), vec![0]);
        let mut automaton = Box::new(Self { ascii, wide_ranges, follows, shifts: 0, loops: 0, jumps: 0, ends: 0 });
        automaton.ends = automaton.add_all(PatternPart::at(START), parts)?.last;
        Some(automaton)
    }

    /// Whether the entire value matches.
    pub(super) fn matches(&self, value: &str) -> bool {
        let mut state = START;
        for c in value.chars() {
            let near = ((state & self.shifts) << 1) | (state & self.loops);
            state = members(state & self.jumps).fold(near, |next, at| next | self.follows[at]) & self.accepting(c);
            if state == 0 {
                return false;
            }
        }
        state & self.ends != 0
    }

    fn accepting(&self, c: char) -> Positions {
        self.ascii.get(c as usize).copied().unwrap_or_else(|| {
            self.wide_ranges.iter().filter(|(range, _)| range.contains(&c)).fold(0, |all, (_, at)| all | *at)
        })
    }

    fn add_all(&mut self, mut all: PatternPart, parts: &[Hir]) -> Option<PatternPart> {
        for part in parts {
            let next = self.add(part)?;
            all = self.concat(all, next);
        }
        Some(all)
    }

    fn add(&mut self, hir: &Hir) -> Option<PatternPart> {
        let mut all = PatternPart::EMPTY;
        match hir.kind() {
            HirKind::Empty => {}
            HirKind::Literal(literal) => {
                for c in std::str::from_utf8(&literal.0).ok()?.chars() {
                    let next = self.add_position(std::iter::once(c..=c))?;
                    all = self.concat(all, next);
                }
            }
            HirKind::Class(Class::Unicode(class)) => {
                all = self.add_position(class.ranges().iter().map(|range| range.start()..=range.end()))?;
            }
            HirKind::Concat(parts) => all = self.add_all(all, parts)?,
            HirKind::Alternation(choices) => {
                all.is_optional = false;
                for choice in choices {
                    let choice = self.add(choice)?;
                    all.first |= choice.first;
                    all.last |= choice.last;
                    all.is_optional |= choice.is_optional;
                }
            }
            HirKind::Repetition(Repetition { min, max, sub, .. }) => {
                let copies = max.unwrap_or((*min).max(1));
                for copy in 1..=copies {
                    let mut next = self.add(sub)?;
                    next.is_optional |= copy > *min;
                    if max.is_none() && copy == copies {
                        self.link(next.last, next.first);
                    }
                    all = self.concat(all, next);
                }
            }
            HirKind::Class(Class::Bytes(_)) | HirKind::Look(_) | HirKind::Capture(_) => return None,
        }
        Some(all)
    }

    fn add_position(&mut self, ranges: impl Iterator<Item = RangeInclusive<char>>) -> Option<PatternPart> {
        let position = START.checked_shl(self.follows.len() as u32)?;
        self.follows.push(0);
        for range in ranges {
            range.clone().take_while(char::is_ascii).for_each(|c| self.ascii[c as usize] |= position);
            if !range.end().is_ascii() {
                self.wide_ranges.push((range, position));
            }
        }
        (self.wide_ranges.len() <= MAX_WIDE_RANGES).then_some(PatternPart::at(position))
    }

    fn concat(&mut self, left: PatternPart, right: PatternPart) -> PatternPart {
        self.link(left.last, right.first);
        PatternPart {
            first: if left.is_optional { left.first | right.first } else { left.first },
            last: if right.is_optional { left.last | right.last } else { right.last },
            is_optional: left.is_optional && right.is_optional,
        }
    }

    /// Lets each of `to` follow each of `from`.
    fn link(&mut self, from: Positions, to: Positions) {
        self.shifts |= from & (to >> 1);
        self.loops |= from & to;
        for at in members(from) {
            let position = START << at;
            self.follows[at] |= to;
            if to & !(position | (position << 1)) != 0 {
                self.jumps |= position;
            }
        }
    }
}

fn members(mut positions: Positions) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lowest = positions.trailing_zeros() as usize;
        positions &= positions.checked_sub(1)?;
        Some(lowest)
    })
}
