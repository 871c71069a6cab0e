//! Defines when a newer copy continues an older one, for the datastore and for volumes.
//!
//! **A copy is deleted unasked only if the same place holds a newer copy that continues it.** All
//! cards are one place, and each disk or bucket is another. A copy after a sharp shrink does not
//! continue the one before it.

use std::collections::BTreeSet;

/// The smallest loss that counts as a sharp shrink, in bytes.
const SHRINK_MIN: u64 = 4096;

/// Returns whether a copy has lost more than half of the bytes of an earlier one.
pub const fn is_shrink(before: u64, after: u64) -> bool {
    let lost = before.saturating_sub(after);
    after < lost && lost >= SHRINK_MIN
}

/// Returns the positions of the copies before a sharp shrink, given the sizes from the oldest on.
/// Data that shrinks all the time keeps only two: the latest, and then the largest.
pub fn before_shrinks(sizes: &[u64]) -> Vec<usize> {
    let mut all: Vec<_> = (0..sizes.len().saturating_sub(1)).collect();
    all.retain(|&at| is_shrink(sizes[at], sizes[at + 1]));
    all.last().into_iter().chain(all.iter().max_by_key(|at| sizes[**at])).copied().collect()
}

/// Adds the positions of the copies that no newer one continues to those that are `kept` anyway.
pub fn keep_before_shrinks(sizes: &[u64], kept: &mut BTreeSet<usize>) {
    for at in before_shrinks(sizes) {
        // If the data has grown again, only the small copy still shows the shrink.
        let stays_visible = kept.range(at + 1..).next().is_some_and(|&next| {
            sizes[at + 1..=next].iter().all(|&after| is_shrink(sizes[at], after))
        });
        kept.extend(at..=at + usize::from(!stays_visible));
    }
}
