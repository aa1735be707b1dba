//! Runs a loop with the widest vector instructions that the processor has.
//!
//! *Invariants:* both paths are compiled from the same source, and Rust neither reorders nor fuses floating-point
//! operations, so their results are equal bit for bit.
//!
//! *Not here:* the loops. Each must be written so that the compiler can vectorise it: over slices, without branches.

/// Calls `kernel`, compiled for AVX2 if the processor has it. Only inlined code is compiled that way, so mark the
/// closure and the functions that it calls `#[inline(always)]`.
#[inline(always)]
pub(crate) fn vectorised<R>(kernel: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if x86::is_supported() && !is_plain_forced() {
        // SAFETY: `is_supported` has checked every feature that `run` enables.
        #[allow(unsafe_code, reason = "release builds must run on any x86-64; docs/performance.md has the gain")]
        return unsafe { x86::run(kernel) };
    }
    kernel()
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    #[inline(always)]
    pub(super) fn is_supported() -> bool {
        is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi2")
    }

    #[target_feature(enable = "avx2,bmi2")]
    pub(super) fn run<R>(kernel: impl FnOnce() -> R) -> R {
        kernel()
    }
}

/// Whether any value passes `test`. Testing a run of values without a branch is several times as fast as `any`.
#[inline(always)]
pub(crate) fn any(values: &[f64], test: impl Fn(f64) -> bool) -> bool {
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

#[cfg(all(target_arch = "x86_64", not(any(test, feature = "testkit"))))]
#[inline(always)]
fn is_plain_forced() -> bool {
    false
}

#[cfg(all(target_arch = "x86_64", any(test, feature = "testkit")))]
fn is_plain_forced() -> bool {
    IS_PLAIN_FORCED.get()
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
