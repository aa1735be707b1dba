//! Runs a loop with the widest vector instructions that the processor has.
//!
//! *Invariants:* both paths are compiled from the same source, and Rust neither reorders nor fuses floating-point
//! operations, so their results are equal bit for bit.
//!
//! *Not here:* the loops. Each must be written so that the compiler can vectorise it: over slices, without branches.

/// 2⁵² + 2⁵¹. The last bit of its mantissa is worth 1, so adding an integer below 2⁵¹ to its bits adds that integer to
/// its value. This converts integers to doubles, for which AVX2 has no instruction.
pub const INTEGER_BIAS: f64 = 6_755_399_441_055_744.0;

/// Calls `kernel`, compiled for AVX2 if the processor has it. Only inlined code is compiled that way, so mark the
/// closure and the functions that it calls `#[inline(always)]`.
#[inline(always)]
pub fn vectorised<R>(kernel: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if has_avx2() {
        // SAFETY: `has_avx2` has checked every feature that `with_avx2` enables.
        #[allow(unsafe_code, reason = "builds must run on any x86-64, and the scans are bound by their instructions")]
        return unsafe { with_avx2(kernel) };
    }
    kernel()
}

/// Whether the processor has AVX2, and the bit instructions that were introduced with it.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
pub(crate) fn has_avx2() -> bool {
    #[cfg(any(test, feature = "testkit"))]
    if IS_PLAIN_FORCED.get() {
        return false;
    }
    is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi2")
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi2")]
fn with_avx2<R>(kernel: impl FnOnce() -> R) -> R {
    kernel()
}

/// Whether any value passes `test`. Testing a run of values without a branch is several times as fast as `any`.
#[inline(always)]
pub fn any(values: &[f64], test: impl Fn(f64) -> bool) -> bool {
    vectorised(
        #[inline(always)]
        || {
            let mut found = false;
            for v in values {
                found |= test(*v);
            }
            found
        },
    )
}

#[cfg(any(test, feature = "testkit"))]
thread_local! {
    static IS_PLAIN_FORCED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Calls `work` with vector instructions switched off on this thread, for tests that compare both paths.
#[cfg(any(test, feature = "testkit"))]
pub fn plain<R>(work: impl FnOnce() -> R) -> R {
    let was_forced = IS_PLAIN_FORCED.replace(true);
    let result = work();
    IS_PLAIN_FORCED.set(was_forced);
    result
}
