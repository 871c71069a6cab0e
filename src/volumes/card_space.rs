//! The free space that copies of volumes leave on a card which the kubelet also uses.
//!
//! Unused images fill a card until [`IMAGE_COLLECTION_PERCENT`] are left. The reserves are smaller,
//! so a copy makes the kubelet delete those images. They are larger than the share up to which
//! the kubelet evicts pods, which `kubelet_defaults` lowers to 7 %.

use std::time::Duration;

/// The share of free space below which the kubelet deletes unused images.
const IMAGE_COLLECTION_PERCENT: u64 = 16;

/// The time in which the kubelet notices that, with a margin. It checks every five minutes.
const IMAGE_COLLECTION_SECONDS: u64 = 6 * 60;

/// The share that staged files and the data of repositories leave free.
pub const RESERVE_PERCENT: u64 = 12;

/// The share that a repository's other files leave free. Pruning has to write an index before it
/// can free space.
pub const INDEX_RESERVE_PERCENT: u64 = 10;

/// The lowest rate to which [`delay_for_image_collection`] slows a copy, in bytes per second.
const RATE_MIN: u64 = 2 << 20;

/// The command that deletes unused images at once.
pub const PRUNE_IMAGES: &str = "k3s crictl rmi --prune";

/// Returns whether a backup may add `growth` bytes to a card with `usable` bytes above its reserve.
///
/// An attempt that does not fit writes all that space, and deletes it again. Half of it stays for
/// the changes of later backups, and for the volumes of other boards.
pub const fn fits(growth: u64, usable: u64) -> bool {
    growth <= usable / 2
}

/// Returns the time to wait before `bytes` are written to a card with `free` of `capacity` bytes.
///
/// A copy that hit the reserve before the kubelet's next check would fail and be pruned, and the
/// kubelet would never see a reason to delete images.
pub fn delay_for_image_collection(bytes: u64, free: u64, capacity: u64) -> Duration {
    if free >= capacity / 100 * IMAGE_COLLECTION_PERCENT {
        return Duration::ZERO;
    }

    let above_reserve = capacity / 100 * (IMAGE_COLLECTION_PERCENT - RESERVE_PERCENT);
    let rate = (above_reserve / IMAGE_COLLECTION_SECONDS).max(RATE_MIN);
    Duration::from_millis(bytes * 1000 / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_copy_reaches_the_reserve_only_after_the_kubelets_next_check() {
        const PACK: u64 = 4 << 20;
        for capacity in [15 << 30, 30 << 30, 500 << 30] {
            let mut free = capacity / 100 * 17;
            assert_eq!(delay_for_image_collection(PACK, free, capacity), Duration::ZERO);

            let mut waited = Duration::ZERO;
            while free - PACK >= capacity / 100 * RESERVE_PERCENT {
                waited += delay_for_image_collection(PACK, free, capacity);
                free -= PACK;
            }
            assert!((300..=360).contains(&waited.as_secs()), "{capacity}: {waited:?}");
        }
    }
}
