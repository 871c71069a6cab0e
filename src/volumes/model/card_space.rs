//! The space that copies of volumes may take on a card which the kubelet also uses.
//!
//! All copies on a card share one limit, and leave a reserve free. Unused images fill a card until
//! about 15 % are left, where the kubelet deletes them. The reserve is smaller, so such a card
//! still accepts backups. It is larger than the share up to which the kubelet evicts pods, which
//! `kubelet_defaults` lowers to 7 %.

use k3s_server_base::limits::nearly_full_below;

/// The share of free space below which the kubelet evicts pods; see `EvictionHard` in K3s'
/// `pkg/daemons/agent/agent.go`.
const EVICTION_PERCENT: u64 = 5;

/// The share that staged files and the data of repositories leave free.
pub const RESERVE_PERCENT: u64 = 12;

/// The share of a card that all copies on it may take is one of this many parts.
const LIMIT_DIVISOR: u64 = 3;

/// The least that one pruning may rewrite. restic rewrites only whole packs of about 4 MiB.
pub(crate) const REPACK_MIN: u64 = 16 << 20;

/// The command that deletes unused images at once.
pub const PRUNE_IMAGES: &str = "k3s crictl rmi --prune";

/// The space of the file system that holds a server's repositories, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CardSpace {
    pub capacity: u64,
    /// What is free for users other than root, as the kubelet counts it.
    pub free: u64,
    /// What all repositories take.
    pub copies: u64,
}

impl CardSpace {
    const fn percent(self, percent: u64) -> u64 {
        self.capacity / 100 * percent
    }

    /// Returns the most that all copies may take.
    pub const fn limit(self) -> u64 {
        self.capacity / LIMIT_DIVISOR
    }

    /// Returns the part of the limit that is left to indexes, and to the packs that a pruning
    /// writes before it deletes the old ones.
    const fn working_space(self) -> u64 {
        self.percent(1)
    }

    /// Returns the size below which a volume's old generations are not worth deleting.
    pub const fn negligible(self) -> u64 {
        self.percent(1)
    }

    /// Returns the bytes of data that backups may add now.
    pub fn usable(self) -> u64 {
        let within_limit = self.limit().saturating_sub(self.copies + self.working_space());
        within_limit.min(self.free.saturating_sub(self.percent(RESERVE_PERCENT)))
    }

    /// Returns the bytes that copies have to free before `added` ones fit within the limit.
    pub const fn lacking_in_limit(self, added: u64) -> u64 {
        (self.copies + self.working_space()).saturating_add(added).saturating_sub(self.limit())
    }

    /// Returns the bytes that have to be freed before `added` ones leave the reserve free.
    pub const fn lacking_on_card(self, added: u64) -> u64 {
        self.percent(RESERVE_PERCENT).saturating_add(added).saturating_sub(self.free)
    }

    /// Returns the bytes that have to be freed before `added` ones fit within both bounds.
    pub fn lacking(self, added: u64) -> u64 {
        self.lacking_in_limit(added).max(self.lacking_on_card(added))
    }

    /// Returns the bytes by which the copies exceed their limit, or the card is nearly full.
    pub fn overuse(self) -> u64 {
        let above_limit = self.copies.saturating_sub(self.limit());
        above_limit.max(nearly_full_below(self.capacity).saturating_sub(self.free))
    }

    /// Returns the bytes that one pruning may rewrite. It may do so at any level, because it then
    /// frees more than that. It writes only a few packs where it could start the eviction of pods.
    pub fn repack_allowance(self) -> u64 {
        let above_eviction = self.free.checked_sub(self.percent(EVICTION_PERCENT));
        let wanted = (self.usable() + self.working_space()).max(REPACK_MIN);
        let harmless = above_eviction.unwrap_or(self.free) / 2;
        wanted.min(harmless).max(REPACK_MIN).min(self.free / 2)
    }

    /// Returns whether a pruning may be unable to rewrite a single pack.
    pub fn is_too_full_to_repack(self) -> bool {
        self.repack_allowance() < REPACK_MIN
    }
}

/// Returns [`CardSpace::negligible`] for a card with this limit.
pub const fn negligible_for_limit(limit: u64) -> u64 {
    CardSpace { capacity: limit.saturating_mul(LIMIT_DIVISOR), free: 0, copies: 0 }.negligible()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    const fn card(free: u64, copies: u64) -> CardSpace {
        CardSpace { capacity: 300 * GB, free: free * GB, copies: copies * GB }
    }

    #[test]
    fn backups_stay_within_a_third_and_leave_the_reserve() {
        assert_eq!(card(250, 0).usable(), 97 * GB);
        assert_eq!(card(160, 90).usable(), 7 * GB);
        assert_eq!(card(100, 150).usable(), 0);
        assert_eq!(card(40, 10).usable(), 4 * GB);
        assert_eq!(card(24, 10).usable(), 0);
    }

    #[test]
    fn pruning_may_write_at_any_level_but_starts_no_eviction() {
        assert_eq!(card(100, 150).repack_allowance(), 3 * GB);
        assert_eq!(card(24, 90).repack_allowance(), 3 * GB);
        assert_eq!(card(17, 90).repack_allowance(), GB);
        assert_eq!(card(15, 90).repack_allowance(), REPACK_MIN);
        assert_eq!(card(2, 90).repack_allowance(), GB);
        assert_eq!(card(0, 90).repack_allowance(), 0);
    }
}
