//! Asks the processor to load memory ahead of its use.
//!
//! A loop over series waits for several dependent cache misses per series. Prefetching overlaps those of many series.

const CACHE_LINE_BYTES: usize = 64;

/// Prefetches all of `value`.
#[inline(always)]
pub fn prefetch<T: ?Sized>(value: &T) {
    let (start, len) = (std::ptr::from_ref(value).cast::<u8>(), size_of_val(value));
    let offset = start.addr() % CACHE_LINE_BYTES;
    let mut at = 0;
    while at < offset + len {
        prefetch_line(start.wrapping_sub(offset).wrapping_add(at));
        at += CACHE_LINE_BYTES;
    }
}

#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn prefetch_line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 has SSE. A prefetch does not fault, whatever the address, and changes no program state.
    #[allow(unsafe_code, reason = "series look-ups and instant queries are bound by cache misses")]
    unsafe {
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
}

/// Stable Rust has no prefetch for other processors.
#[cfg(not(target_arch = "x86_64"))]
#[inline(always)]
fn prefetch_line(_: *const u8) {}
