//! Writes one label set at a time in canonical form, from byte ranges of the request.
//!
//! *Invariants:* [`LabelWriter::finish`] returns canonical form (`model::labels`): names strictly ascending, nothing
//! empty, valid UTF-8. Memory is reused; nothing is allocated per label.
//!
//! *Not here:* wire format, limits of a tenant (`ingest::limits::admit`).
//!
//! Well-behaved senders sort their labels, so labels are written as they arrive and their order is checked using the
//! first eight bytes of each name. UTF-8 is validated once per set, not per label. This is safe because length prefixes
//! are ASCII, so the next name or value cannot complete a truncated character.

use std::ops::Range;

use crate::outcome::Reason;
use metrolith_model::labels::long_length;

/// Maximum size of a label set. Labels may reference one symbol a thousand times, so a small request could otherwise
/// produce a huge set.
const MAX_SET_BYTES: usize = 2 << 20;
/// Lengths from this value up use the long encoding.
const MIN_LONG_LEN: usize = 127;
/// Strings up to this length are copied with one or two fixed-size moves of half this length. Such a move costs a tenth
/// of a `memcpy` call.
const COPY_BLOCK: usize = 64;
/// The space that the fast path makes for one run of labels.
const FAST_PATH_BYTES: usize = 2048;

/// A label set being written.
#[derive(Default)]
pub(super) struct LabelWriter {
    /// Labels in arrival order. The first `len` bytes are valid; the rest is padding for block copies.
    out: Vec<u8>,
    len: usize,
    count: usize,
    is_sorted: bool,
    last_prefix: u64,
    last_name: Range<usize>,
    rejection: Option<Reason>,
    /// Scratch space for sorting: the [`prefix`] of each name, and the range of its label in `out`. The sorted set goes
    /// into `sorted_out`.
    ranges: Vec<(u64, Range<usize>)>,
    sorted_out: Vec<u8>,
}

impl LabelWriter {
    /// Begins a new set.
    pub(super) fn start(&mut self) {
        self.len = 0;
        self.count = 0;
        self.is_sorted = true;
        self.last_prefix = 0;
        self.last_name = 0..0;
        self.rejection = None;
    }

    /// Marks the set as invalid. The first reason wins.
    #[cold]
    pub(super) fn invalidate(&mut self, reason: Reason) {
        self.rejection.get_or_insert(reason);
    }

    /// Adds a label whose name and value are at these ranges of `data`. More than `limit` labels invalidate the set.
    #[inline]
    pub(super) fn push(&mut self, data: &[u8], name: (usize, usize), value: (usize, usize), limit: usize) {
        let (name_len, value_len) = (name.1 - name.0, value.1 - value.0);
        if name_len == 0 {
            return self.invalidate(Reason::LabelInvalid);
        }
        if value_len == 0 {
            return;
        }
        self.count += 1;
        if self.count > limit || self.len + name_len + value_len > MAX_SET_BYTES {
            return self.invalidate(Reason::LabelSetTooLong);
        }
        // Each of the two length prefixes takes up to six bytes.
        let needed = self.len + name_len + value_len + 12 + COPY_BLOCK;
        if self.out.len() < needed {
            self.out.resize(needed.next_power_of_two(), 0);
        }
        self.push_string(data, name.0, name_len);
        let written = self.len - name_len..self.len;
        self.check_order(prefix(data, name.0, name_len), written);
        self.push_string(data, value.0, value_len);
    }

    /// Fast path for remote write 1.0. Adds labels while they have the usual encoding: field 1 of the series,
    /// containing name then value, each of 1 to 126 bytes. Without its protobuf framing, such a label is already in
    /// canonical form. Returns the offset in `data` at which the general parser must continue.
    #[inline]
    pub(super) fn push_fast_path(&mut self, data: &[u8], mut pos: usize, end: usize, limit: usize) -> usize {
        // A label is: TAG_1, its length, TAG_1, name length, name, TAG_2, value length, value. The lookahead holds the
        // longest such label, plus room for fixed-size moves to read past its end.
        const LOOKAHEAD: usize = 2 * (2 + MIN_LONG_LEN) + 2 + COPY_BLOCK + COPY_BLOCK;
        const TAG_1: u8 = 0x0a;
        const TAG_2: u8 = 0x12;
        if self.out.len() < self.len + FAST_PATH_BYTES {
            self.out.resize((self.len + FAST_PATH_BYTES).next_power_of_two(), 0);
        }
        // Work on copies, which stay in registers.
        let (out, mut len, mut count, mut last_prefix) = (&mut self.out[..], self.len, self.count, self.last_prefix);
        let (mut last_name, mut is_sorted) = (self.last_name.clone(), self.is_sorted);
        while count < limit
            && let Some(ahead) = data.get(pos..).and_then(<[u8]>::first_chunk::<LOOKAHEAD>)
            && let Some(room) = out.get_mut(len..).and_then(<[u8]>::first_chunk_mut::<LOOKAHEAD>)
        {
            let name_len = usize::from(ahead[3]);
            // A length of 0x80 or more continues in the next byte, which must not be taken for a tag.
            let has_name = ahead[0] == TAG_1 && ahead[1] < 0x80 && ahead[2] == TAG_1;
            if !has_name || !(1..MIN_LONG_LEN).contains(&name_len) || ahead[4 + name_len] != TAG_2 {
                break;
            }
            // The label's length says where the next one begins, without waiting for the lengths inside it.
            let (value_len, next) = (usize::from(ahead[5 + name_len]), pos + 2 + usize::from(ahead[1]));
            if !(1..MIN_LONG_LEN).contains(&value_len)
                || usize::from(ahead[1]) != 4 + name_len + value_len
                || next > end
            {
                break;
            }
            copy(room, 0, ahead, 3, 1 + name_len);
            copy(room, 1 + name_len, ahead, 5 + name_len, 1 + value_len);
            let (prefix, name) = (prefix(ahead, 4, name_len), len + 1..len + 1 + name_len);
            is_sorted &= is_ascending(out, (last_prefix, &last_name), (prefix, &name));
            (last_prefix, last_name) = (prefix, name);
            (len, count, pos) = (len + 2 + name_len + value_len, count + 1, next);
        }
        (self.len, self.count, self.last_prefix, self.last_name) = (len, count, last_prefix, last_name);
        self.is_sorted = is_sorted;
        pos
    }

    #[inline(always)]
    fn push_string(&mut self, data: &[u8], from: usize, len: usize) {
        if len < MIN_LONG_LEN {
            self.out[self.len] = len as u8;
            self.len += 1;
        } else {
            self.out[self.len..self.len + 6].copy_from_slice(&long_length(len));
            self.len += 6;
        }
        copy(&mut self.out, self.len, data, from, len);
        self.len += len;
    }

    #[inline(always)]
    fn check_order(&mut self, prefix: u64, name: Range<usize>) {
        self.is_sorted &= is_ascending(&self.out, (self.last_prefix, &self.last_name), (prefix, &name));
        self.last_prefix = prefix;
        self.last_name = name;
    }

    /// Returns the set in canonical form, or the reason it is invalid.
    #[inline]
    pub(super) fn finish(&mut self) -> Result<&str, Reason> {
        if let Some(reason) = self.rejection {
            return Err(reason);
        }
        if !self.is_sorted {
            self.sort()?;
            return std::str::from_utf8(&self.sorted_out[..self.len]).map_err(|_| Reason::LabelInvalid);
        }
        std::str::from_utf8(&self.out[..self.len]).map_err(|_| Reason::LabelInvalid)
    }

    /// vmagent does not sort labels by default.
    fn sort(&mut self) -> Result<(), Reason> {
        let out = &self.out[..];
        self.ranges.clear();
        let mut at = 0;
        while at < self.len {
            let name = string_range(out, at);
            let end = string_range(out, name.end).end;
            self.ranges.push((prefix(out, name.start, name.len()), at..end));
            at = end;
        }
        let name = |label: &Range<usize>| &out[string_range(out, label.start)];
        let compare =
            |a: &(u64, Range<usize>), b: &(u64, Range<usize>)| a.0.cmp(&b.0).then_with(|| name(&a.1).cmp(name(&b.1)));
        self.ranges.sort_unstable_by(compare);
        if self.ranges.windows(2).any(|pair| compare(&pair[0], &pair[1]).is_eq()) {
            return Err(Reason::DuplicateLabelNames);
        }
        self.sorted_out.resize(self.len + COPY_BLOCK, 0);
        let mut at = 0;
        for (_, label) in &self.ranges {
            copy(&mut self.sorted_out, at, out, label.start, label.len());
            at += label.len();
        }
        Ok(())
    }

    /// Number of labels so far.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Size of the set so far, valid or not.
    pub(super) fn written_bytes(&self) -> usize {
        self.len
    }

    /// Approximate heap usage in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        self.out.capacity() + self.sorted_out.capacity() + self.ranges.capacity() * size_of::<(u64, Range<usize>)>()
    }

    /// Formats the labels written so far for an error message. They may be truncated or invalid.
    pub(super) fn describe(&self) -> String {
        let out = &self.out[..self.len];
        let mut text = String::from("{");
        let mut at = 0;
        while at < out.len() && text.len() < 300 {
            let name = string_range(out, at);
            let value = string_range(out, name.end);
            at = value.end;
            let separator = if text.len() > 1 { ", " } else { "" };
            let lossy = |r: Range<usize>| String::from_utf8_lossy(&out[r.start..r.end.min(r.start + 100)]).into_owned();
            text.push_str(&format!("{separator}{}={:?}", lossy(name), lossy(value)));
        }
        text.push_str(if at < out.len() { ", …}" } else { "}" });
        text
    }
}

/// Compares two names in `out`, each given by its [`prefix`] and its range.
#[inline(always)]
fn is_ascending(out: &[u8], first: (u64, &Range<usize>), second: (u64, &Range<usize>)) -> bool {
    first.0 < second.0 || (first.0 == second.0 && out[first.1.clone()] < out[second.1.clone()])
}

/// Copies `len` bytes. Uses fixed-size moves for up to [`COPY_BLOCK`] bytes if both slices are long enough.
#[inline(always)]
fn copy(to: &mut [u8], at: usize, from: &[u8], start: usize, len: usize) {
    match (from[start..].first_chunk::<COPY_BLOCK>(), to[at..].first_chunk_mut::<COPY_BLOCK>()) {
        (Some(source), Some(target)) if len <= COPY_BLOCK => {
            target[..COPY_BLOCK / 2].copy_from_slice(&source[..COPY_BLOCK / 2]);
            if len > COPY_BLOCK / 2 {
                target[COPY_BLOCK / 2..].copy_from_slice(&source[COPY_BLOCK / 2..]);
            }
        }
        _ => to[at..at + len].copy_from_slice(&from[start..start + len]),
    }
}

/// The first eight bytes, zero-padded, as a number with the same ordering.
#[inline(always)]
fn prefix(data: &[u8], from: usize, len: usize) -> u64 {
    match data[from..].first_chunk::<8>() {
        Some(bytes) if len >= 8 => u64::from_be_bytes(*bytes),
        Some(bytes) => u64::from_be_bytes(*bytes) & !(u64::MAX >> (8 * len)),
        None => data[from..from + len.min(8)].iter().enumerate().fold(0, |n, (i, b)| n | u64::from(*b) << (56 - 8 * i)),
    }
}

/// The range of the name or value whose length prefix is at offset `at` of a well-formed set.
fn string_range(out: &[u8], at: usize) -> Range<usize> {
    let first = out[at] as usize;
    if first < MIN_LONG_LEN {
        return at + 1..at + 1 + first;
    }
    let len = out[at + 1..at + 6].iter().fold(0usize, |n, d| n << 7 | *d as usize);
    at + 6..at + 6 + len
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use metrolith_model::Labels;

    fn write(pairs: &[(&[u8], &[u8])]) -> Result<String, Reason> {
        let mut data = Vec::new();
        let mut ranges = Vec::new();
        for (name, value) in pairs {
            let at = data.len();
            data.extend_from_slice(name);
            data.extend_from_slice(value);
            ranges.push(((at, at + name.len()), (at + name.len(), data.len())));
        }
        let mut w = LabelWriter::default();
        w.start();
        for (name, value) in ranges {
            w.push(&data, name, value, 64);
        }
        w.finish().map(str::to_owned)
    }

    proptest! {
        #[test]
        fn writes_the_canonical_form_of_any_set(
            pairs in proptest::collection::btree_map("[a-c]{1,12}", "[a-zé]{0,40}|[x]{120,135}", 0..12),
            rotate in 0usize..12,
        ) {
            let mut list: Vec<_> = pairs.iter().map(|(n, v)| (n.as_bytes(), v.as_bytes())).collect();
            if !list.is_empty() {
                let by = rotate % list.len();
                list.rotate_left(by);
            }
            let want = Labels::from_pairs(&pairs);
            let got = write(&list).unwrap();
            prop_assert_eq!(got.as_str(), want.canonical());
        }
    }

    #[test]
    fn rejects_duplicate_names_at_any_position_and_of_any_length() {
        for names in [[&b"a"[..], b"a", b"b"], [b"a", b"b", b"a"], [b"long_name_x", b"long_name_y", b"long_name_x"]] {
            assert_eq!(write(&names.map(|n| (n, &b"v"[..]))), Err(Reason::DuplicateLabelNames));
        }
        assert!(write(&[(b"long_name_x", b"v"), (b"long_name_xx", b"v"), (b"long_name_y", b"v")]).is_ok());
    }

    #[test]
    fn rejects_a_character_split_over_two_labels() {
        let split = "é".as_bytes();
        assert_eq!(write(&[(b"a", &split[..1]), (b"b", b"v")]), Err(Reason::LabelInvalid));
        assert_eq!(write(&[(b"a", &split[..1])]), Err(Reason::LabelInvalid));
        assert_eq!(write(&[(b"a", &split[..1]), (&split[1..], b"v")]), Err(Reason::LabelInvalid));
    }

    #[test]
    fn names_with_zero_bytes_keep_their_order() {
        let want = write(&[(b"a", b"1"), (b"a\0", b"2"), (b"a\0\0", b"3")]).unwrap();
        assert_eq!(write(&[(b"a\0", b"2"), (b"a\0\0", b"3"), (b"a", b"1")]).unwrap(), want);
        assert!(Labels::from_canonical(&want).is_some());
    }

    #[test]
    fn rejects_more_labels_than_the_limit() {
        let pair = (&b"a"[..], &b"v"[..]);
        assert_eq!(write(&[pair; 65]), Err(Reason::LabelSetTooLong));
    }
}
