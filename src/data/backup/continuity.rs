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

/// Returns the positions of the protected copies, newest first, given the sizes from the oldest on.
///
/// A copy before a sharp shrink is protected until a later such copy reaches its size class. The
/// classes are the powers of two, so that copy has more than half of its size, and data that
/// shrinks all the time keeps one copy per class. Unlike a ratio, a class cannot be undercut by a
/// series of slightly smaller losses. The largest copy is always protected.
pub fn before_shrinks(sizes: &[u64]) -> Vec<usize> {
    let mut losses: Vec<_> = (0..sizes.len().saturating_sub(1)).collect();
    losses.retain(|&position| is_shrink(sizes[position], sizes[position + 1]));
    let largest = losses.iter().copied().max_by_key(|&position| sizes[position]);

    let mut protected = Vec::new();
    let mut highest_later_class = 0;
    for position in losses.into_iter().rev() {
        let class = sizes[position].ilog2();
        if class > highest_later_class || Some(position) == largest {
            protected.push(position);
            highest_later_class = class;
        }
    }
    protected
}

/// Adds the positions of the copies that no newer one continues to those that are `kept` anyway.
pub fn keep_before_shrinks(sizes: &[u64], kept: &mut BTreeSet<usize>) {
    for at in before_shrinks(sizes) {
        // If the data has grown again, only the small copy still shows the shrink.
        let stays_visible = kept.range(at + 1..).next().is_some_and(|&next| {
            sizes[at + 1..=next].iter().all(|&after| is_shrink(sizes[at], after))
        });
        kept.insert(at);
        if !stays_visible {
            kept.insert(at + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: u64 = 20_000;

    /// Fills and empties the data once for each size, and applies a retention of 2 after each
    /// backup. Returns the sizes of the remaining backups that have data.
    fn kept_after_losses(losses: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut sizes = Vec::new();
        for size in losses.into_iter().flat_map(|full| [full, EMPTY, EMPTY, EMPTY]) {
            sizes.push(size);
            let mut kept = (0..sizes.len()).rev().take(2).collect();
            keep_before_shrinks(&sizes, &mut kept);
            sizes = kept.into_iter().map(|position| sizes[position]).collect();
        }

        sizes.retain(|size| *size != EMPTY);
        sizes
    }

    #[test]
    fn small_loss_does_not_displace_a_larger_one() {
        let losses = [4_000_000, 3_000_000, 200_000];
        assert_eq!(kept_after_losses(losses), losses);
    }

    #[test]
    fn repeated_loss_keeps_only_the_largest_and_the_latest() {
        let losses = [3_000_000, 4_000_000, 3_500_000, 200_000, 3_100_000];
        assert_eq!(kept_after_losses(losses), [4_000_000, 3_100_000]);
    }

    #[test]
    fn ever_smaller_losses_keep_one_copy_for_each_halving() {
        let kept = kept_after_losses((1..=100).rev().map(|mib| mib << 20));
        assert_eq!(kept, [100, 64, 32, 16, 8, 4, 2, 1].map(|mib| mib << 20));
    }
}
