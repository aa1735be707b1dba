//! Answers that are encoded chunk by chunk, so that a large one is never held whole.
//!
//! *Not here:* sending the chunks (`api::http::body`).

use std::collections::VecDeque;

use bytes::Bytes;

pub const BODY_CHUNK_BYTES: usize = 64 << 10;

/// A body that is encoded incrementally.
pub trait ChunkedBody: Send + 'static {
    /// Appends to `out` until it holds [`BODY_CHUNK_BYTES`] or the body ends; returns `false` at the end.
    fn fill(&mut self, out: &mut Vec<u8>) -> bool;
}

impl ChunkedBody for String {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        out.extend_from_slice(std::mem::take(self).as_bytes());
        false
    }
}

impl ChunkedBody for Bytes {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        out.extend_from_slice(&self.split_to(self.len().min(BODY_CHUNK_BYTES)));
        !self.is_empty()
    }
}

/// Several bodies, one after the other.
#[derive(Default)]
pub struct Concatenation(VecDeque<Box<dyn ChunkedBody>>);

impl Concatenation {
    pub fn then(mut self, part: impl ChunkedBody) -> Self {
        self.0.push_back(Box::new(part));
        self
    }
}

impl ChunkedBody for Concatenation {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while self.0.front_mut().is_some_and(|part| !part.fill(out)) {
            self.0.pop_front();
        }
        !self.0.is_empty()
    }
}

/// A JSON array that is encoded item by item.
pub struct JsonList<I: Iterator> {
    items: I,
    has_started: bool,
    write: fn(&mut Vec<u8>, I::Item),
}

impl<I: Iterator> JsonList<I> {
    /// Creates a list whose items are encoded by `write`.
    pub fn new(items: I, write: fn(&mut Vec<u8>, I::Item)) -> Self {
        Self { items, has_started: false, write }
    }
}

impl<I: Iterator + Send + 'static> ChunkedBody for JsonList<I> {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while out.len() < BODY_CHUNK_BYTES {
            let Some(item) = self.items.next() else {
                out.extend_from_slice(if self.has_started { b"]" } else { b"[]" });
                return false;
            };
            out.push(if self.has_started { b',' } else { b'[' });
            self.has_started = true;
            (self.write)(out, item);
        }
        true
    }
}
