//! Derives the kernel's random numbers from the seed, which removes the last source of
//! nondeterminism from the process.
//!
//! The standard library keys its hash maps with `getrandom`, and tokio seeds its own generator with
//! such a key, so the order in which waiting tasks wake would differ from run to run. This binary
//! defines the symbol itself, and the linker prefers it to the C library's. Each run needs its own
//! process, because tokio also counts its runtimes per process.

#![allow(unsafe_code, reason = "this test binary replaces a symbol of the C library")]

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use k3s_server::testkit::Random;

static SEED: AtomicU64 = AtomicU64::new(0);
static CALLS: AtomicU64 = AtomicU64::new(0);

/// Makes all later results of `getrandom` a function of `seed`. Must be called before anything else
/// in the run.
pub(crate) fn seed(seed: u64) {
    SEED.store(seed, Relaxed);
    k3s_server::raft::runtime::seed_this_thread(seed);
}

/// Fills `buffer` with bytes derived from the seed, in place of the C library's `getrandom`.
///
/// # Safety
///
/// `buffer` must point to `len` writable bytes, as the C library requires.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, _flags: u32) -> isize {
    let call = CALLS.fetch_add(1, Relaxed);
    // SAFETY: the caller guarantees that `buffer` points to `len` writable bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, len) };
    Random::new(SEED.load(Relaxed) ^ call.wrapping_mul(0x9e37_79b9_7f4a_7c15)).fill(bytes);
    isize::try_from(len).unwrap_or(isize::MAX)
}
