//! Keeps the histograms that a query has finished with, so that the next series is decoded into the same memory.
//!
//! A histogram takes three or four allocations, which cost more than decoding it and computing its rate.
//!
//! *Invariants:* a thread keeps at most [`MAX_SPARE_BYTES`]. A reused list has at most about twice the room it needs.
//!
//! *Not here:* decoding (`chunk::histogram`, `runs`).

use std::cell::RefCell;
use std::sync::Arc;

use super::Histogram;
use super::runs::HistogramView;

/// Enough for the series that a block decodes together, over some hours.
const MAX_SPARE_BYTES: usize = 4 << 20;

#[derive(Default)]
struct Spare {
    histograms: Vec<Arc<Histogram>>,
    bytes: usize,
}

thread_local! {
    static SPARE: RefCell<Spare> = RefCell::default();
}

/// Drops `histograms`, but keeps the memory of those that nothing else refers to.
pub fn recycle(histograms: impl Iterator<Item = Arc<Histogram>>) {
    SPARE.with_borrow_mut(|spare| {
        for histogram in histograms {
            if Arc::strong_count(&histogram) == 1 && spare.bytes + histogram.heap_bytes() <= MAX_SPARE_BYTES {
                spare.bytes += histogram.heap_bytes();
                spare.histograms.push(histogram);
            }
        }
    });
}

/// Frees what this thread has kept.
pub fn release() {
    SPARE.take();
}

/// Returns a new histogram. `fill` gets one with arbitrary contents, and must set every field.
#[inline(always)]
pub fn build(fill: impl FnOnce(&mut Histogram)) -> Arc<Histogram> {
    let kept = SPARE.with_borrow_mut(|spare| {
        let histogram = spare.histograms.pop()?;
        spare.bytes -= histogram.heap_bytes();
        Some(histogram)
    });
    let mut histogram = kept.unwrap_or_default();
    fill(Arc::make_mut(&mut histogram));
    histogram
}

/// Empties `list`, and gives it room for `len` elements.
#[inline(always)]
pub fn make_room<T>(list: &mut Vec<T>, len: usize) {
    list.clear();
    if !(len..=2 * len + 4).contains(&list.capacity()) {
        *list = Vec::with_capacity(len);
    }
}

/// Replaces the contents of `list`.
#[inline(always)]
pub fn assign<T: Copy>(list: &mut Vec<T>, elements: &[T]) {
    make_room(list, elements.len());
    match elements {
        // Most lists of spans are this short, and copying a slice is a call.
        [] => {}
        [only] => list.push(*only),
        _ => list.extend_from_slice(elements),
    }
}

#[inline(always)]
pub fn copy_of(original: &HistogramView<'_>) -> Arc<Histogram> {
    build(|h| {
        h.integer = original.integer;
        h.schema = original.schema;
        h.reset_hint = original.reset_hint;
        h.zero_threshold = original.zero_threshold;
        h.zero_count = original.zero_count;
        h.count = original.count;
        h.sum = original.sum;
        assign(&mut h.positive_spans, original.positive_spans);
        assign(&mut h.positive, original.positive);
        assign(&mut h.negative_spans, original.negative_spans);
        assign(&mut h.negative, original.negative);
        assign(&mut h.custom_values, original.custom_values);
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::histogram::tests::{custom, of};

    #[test]
    fn a_copy_shows_nothing_of_the_histogram_whose_memory_it_takes() {
        let earlier = Arc::new(Histogram { negative: vec![1.0; 500], sum: 3.0, ..custom(&[1.0, 2.0], &[1.0, 2.0]) });
        let address = Arc::as_ptr(&earlier);
        recycle([earlier].into_iter());
        let original = of(3, -2, &[4.0, 5.0, 6.0]);
        let copy = copy_of(&(&original).into());
        assert_eq!((Arc::as_ptr(&copy), &*copy), (address, &original));
        assert!(copy.heap_bytes() < 2 * original.heap_bytes());
    }

    #[test]
    fn shared_histograms_and_those_beyond_the_limit_are_not_kept() {
        let shared = Arc::new(of(0, 0, &[1.0]));
        recycle([Arc::clone(&shared)].into_iter());
        assert_eq!(Arc::strong_count(&shared), 1);
        recycle((0..100).map(|_| Arc::new(of(0, 0, &[1.0; 10_000]))));
        assert!(SPARE.with_borrow(|spare| (MAX_SPARE_BYTES / 2..=MAX_SPARE_BYTES).contains(&spare.bytes)));
        release();
        assert!(SPARE.with_borrow(|spare| spare.histograms.is_empty()));
    }
}
