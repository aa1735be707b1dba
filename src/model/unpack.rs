//! Turns the bit-packed deltas of one miniblock into values.
//!
//! *Invariants:* the vector path and the plain one return the same values. Missing bytes are read as zeros.
//!
//! *Not here:* the blocks and headers of the encodings (`block::parquet::delta`, `chunk::columnar`).

/// Turns the deltas of a miniblock into values. Two sums of one addition each run side by side; a single sum would wait
/// for two additions per value.
#[derive(Clone, Copy)]
pub struct Sums {
    deltas: i64,
    base: i64,
    min_delta: i64,
}

impl Sums {
    pub fn new(last: i64, min_delta: i64) -> Self {
        Self { deltas: 0, base: last, min_delta }
    }

    /// The next value, given its delta relative to `min_delta`.
    #[inline(always)]
    fn next(&mut self, delta: u64) -> i64 {
        (self.deltas, self.base) = (self.deltas.wrapping_add(delta as i64), self.base.wrapping_add(self.min_delta));
        self.base.wrapping_add(self.deltas)
    }
}

/// Unpacks deltas of `width` bits, the lowest bits of a byte first, and writes their running sums.
pub fn unpack(packed: &[u8], width: usize, sums: Sums, out: &mut [i64]) {
    #[cfg(target_arch = "x86_64")]
    if avx2::applies(packed, width, out.len()) && crate::simd::has_avx2() {
        // SAFETY: the processor has AVX2, which is the function's only requirement.
        #[allow(
            unsafe_code,
            reason = "three times as fast as the plain loop, which was a tenth of a query over blocks"
        )]
        return unsafe { avx2::unpack(packed, width, sums, out) };
    }
    unpack_plain(packed, width, sums, out);
}

/// The sum of 64 deltas, or `None` if that would take as long as [`unpack`].
pub fn sum_of_64(packed: &[u8], width: usize) -> Option<i64> {
    macro_rules! widths {
        ($($w:literal)*) => {
            match width {
                0 => Some(0),
                $($w => sum_narrow::<$w>(packed),)*
                _ => None,
            }
        };
    }
    widths!(1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16)
}

/// Loads four deltas as a word, and adds them pairwise in two lanes of twice their width.
fn sum_narrow<const W: usize>(packed: &[u8]) -> Option<i64> {
    let packed = packed.get(..8 * W + 8)?;
    let even_mask = ((1u64 << W) - 1) * (1 | 1 << (2 * W));
    // A lane has room for 2^W deltas, and a word adds two.
    let words_per_sum = (1usize << (W - 1)).min(16);
    let (mut sum, mut lanes) = (0, 0);
    for at in 0..16 {
        let word = u64::from_le_bytes(*packed[at * W / 2..].first_chunk()?) >> (4 * at * W % 8);
        lanes += (word & even_mask) + (word >> W & even_mask);
        if (at + 1) % words_per_sum == 0 {
            (sum, lanes) = (sum + (lanes & ((1 << (2 * W)) - 1)) + (lanes >> (2 * W)), 0);
        }
    }
    Some(sum as i64)
}

fn unpack_plain(packed: &[u8], width: usize, mut sums: Sums, out: &mut [i64]) {
    // With a compile-time width, every shift within a group of eight is a constant, which doubles the speed.
    macro_rules! widths {
        ($($w:literal)*) => {
            match width {
                0 => out.fill_with(|| sums.next(0)),
                $($w => unpack_narrow::<$w>(packed, sums, out),)*
                _ => unpack_wide(packed, width, sums, out),
            }
        };
    }
    widths!(1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32);
}

fn unpack_narrow<const W: usize>(packed: &[u8], mut sums: Sums, out: &mut [i64]) {
    // Eight values take W bytes; loading the last one reads up to seven bytes beyond them.
    let groups = (out.len() / 8).min(packed.len().saturating_sub(8) / W);
    let (fast, rest) = out.split_at_mut(8 * groups);
    for (g, out) in fast.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        *out = unpack_eight::<W>(&packed[g * W..g * W + W + 8], &mut sums);
    }
    // The last group may be incomplete or too near the end of the page for such loads, so copy to a padded buffer.
    for (g, out) in rest.chunks_mut(8).enumerate() {
        let left = &packed[((groups + g) * W).min(packed.len())..];
        let mut bytes = [0; 40];
        let n = left.len().min(W);
        bytes[..n].copy_from_slice(&left[..n]);
        out.copy_from_slice(&unpack_eight::<W>(&bytes[..W + 8], &mut sums)[..out.len()]);
    }
}

#[inline(always)]
fn unpack_eight<const W: usize>(bytes: &[u8], sums: &mut Sums) -> [i64; 8] {
    let mask = (1u64 << W) - 1;
    std::array::from_fn(|k| {
        let word = bytes[k * W / 8..].first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
        sums.next(word >> (k * W % 8) & mask)
    })
}

/// Unpacks any width up to 64, one value at a time.
fn unpack_wide(packed: &[u8], width: usize, mut sums: Sums, out: &mut [i64]) {
    let mask = if width == 64 { u64::MAX } else { (1 << width) - 1 };
    for (i, value) in out.iter_mut().enumerate() {
        let bit = i * width;
        let rest = &packed[(bit / 8).min(packed.len())..];
        let mut word = [0; 16];
        let n = rest.len().min(9);
        word[..n].copy_from_slice(&rest[..n]);
        *value = sums.next((u128::from_le_bytes(word) >> (bit % 8)) as u64 & mask);
    }
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use std::arch::x86_64::*;

    use crate::unpack::Sums;

    /// Two deltas of this width fit into a word after a shift of up to six bits.
    const MAX_WIDTH: usize = 29;

    /// The bytes from the start of a group of eight deltas that its loads may touch.
    const GROUP_BYTES: usize = 40;

    /// By width, the position of each of eight deltas in its word. Each pair of deltas is loaded as a word, from the
    /// byte in which the pair starts.
    static SHIFTS: [[i64; 8]; MAX_WIDTH + 1] = {
        let mut shifts = [[0; 8]; MAX_WIDTH + 1];
        let mut at = 0;
        while at < 8 * shifts.len() {
            let (width, delta) = (at / 8, at % 8);
            shifts[width][delta] = (delta / 2 * 2 * width % 8 + delta % 2 * width) as i64;
            at += 1;
        }
        shifts
    };

    /// The number of deltas that are copied to a padded buffer, if they are not whole groups with enough bytes after
    /// them.
    const MAX_PADDED: usize = 64;

    pub(super) fn applies(packed: &[u8], width: usize, count: usize) -> bool {
        width <= MAX_WIDTH && (count <= MAX_PADDED || is_padded(packed, width, count))
    }

    fn is_padded(packed: &[u8], width: usize, count: usize) -> bool {
        count.is_multiple_of(8) && packed.len() >= count / 8 * width + GROUP_BYTES
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn unpack(packed: &[u8], width: usize, sums: Sums, out: &mut [i64]) {
        if is_padded(packed, width, out.len()) {
            return unpack_groups(packed, width, sums, out);
        }
        let (mut padded, mut values) = ([0; MAX_PADDED / 8 * MAX_WIDTH + GROUP_BYTES], [0; MAX_PADDED]);
        let len = packed.len().min(MAX_PADDED / 8 * width);
        padded[..len].copy_from_slice(&packed[..len]);
        unpack_groups(&padded, width, sums, &mut values[..out.len().next_multiple_of(8)]);
        out.copy_from_slice(&values[..out.len()]);
    }

    #[target_feature(enable = "avx2")]
    fn unpack_groups(packed: &[u8], width: usize, sums: Sums, out: &mut [i64]) {
        let offsets = [0, width / 4, width / 2, 3 * width / 4];
        let [a, b, c, d, e, f, g, h] = SHIFTS[width];
        let shifts = [_mm256_setr_epi64x(a, b, c, d), _mm256_setr_epi64x(e, f, g, h)];
        let (mask, min) = (_mm256_set1_epi64x((1 << width) - 1), _mm256_set1_epi64x(sums.min_delta));
        let mut last = _mm256_set1_epi64x(sums.base.wrapping_add(sums.deltas));
        for (group, out) in out.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            let Some(bytes) = packed[group * width..].first_chunk::<GROUP_BYTES>() else { return };
            let word = |pair: usize| bytes[offsets[pair]..].first_chunk().map_or(0, |word| i64::from_le_bytes(*word));
            for (half, out) in out.as_chunks_mut::<4>().0.iter_mut().enumerate() {
                let (low, high) = (_mm256_set1_epi64x(word(2 * half)), _mm256_set1_epi64x(word(2 * half + 1)));
                let words = _mm256_blend_epi32::<0xf0>(low, high);
                let deltas = _mm256_and_si256(_mm256_srlv_epi64(words, shifts[half]), mask);
                let sums = running_sums(_mm256_add_epi64(deltas, min));
                let values = _mm256_add_epi64(last, sums);
                *out = [
                    _mm256_extract_epi64::<0>(values),
                    _mm256_extract_epi64::<1>(values),
                    _mm256_extract_epi64::<2>(values),
                    _mm256_extract_epi64::<3>(values),
                ];
                // The total comes from `sums`, so that the next four values wait for a single addition.
                last = _mm256_add_epi64(last, _mm256_permute4x64_epi64::<0b11_11_11_11>(sums));
            }
        }
    }

    /// Maps the lanes `a, b, c, d` to `a, a+b, a+b+c, a+b+c+d`.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn running_sums(lanes: __m256i) -> __m256i {
        let pairs = _mm256_add_epi64(lanes, _mm256_slli_si256::<8>(lanes));
        let first_pair = _mm256_permute4x64_epi64::<0b01_01_01_01>(pairs);
        _mm256_add_epi64(pairs, _mm256_blend_epi32::<0xf0>(_mm256_setzero_si256(), first_pair))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_sum_equals_the_last_unpacked_value(
            packed in prop_oneof![Just(vec![0xff; 136]), prop::collection::vec(any::<u8>(), 136)],
        ) {
            for width in 0..=16 {
                let mut values = [0; 64];
                unpack_wide(&packed, width, Sums::new(0, 0), &mut values);
                prop_assert_eq!(sum_of_64(&packed, width), Some(values[63]), "width {}", width);
            }
        }

        #[test]
        fn all_paths_return_the_same_values(
            packed in prop::collection::vec(any::<u8>(), 0..400),
            count in prop_oneof![Just(64), 0usize..70],
            (last, min_delta) in any::<(i64, i64)>(),
        ) {
            for width in 0..=40 {
                let values = |path: fn(&[u8], usize, Sums, &mut [i64])| {
                    let mut out = vec![0; count];
                    path(&packed, width, Sums::new(last, min_delta), &mut out);
                    out
                };
                prop_assert_eq!(values(unpack), values(unpack_wide), "width {}", width);
                prop_assert_eq!(values(unpack_plain), values(unpack_wide), "width {}", width);
            }
        }
    }
}
