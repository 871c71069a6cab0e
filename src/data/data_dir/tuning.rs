//! Detects the storage medium, and derives the write timings from it.
//!
//! # Structure
//!
//! [`medium_of`] looks up the block device in sysfs, and [`tuning`] maps the medium to timings. A
//! value that the operator set takes precedence.
//!
//! # Invariants
//!
//! No medium weakens durability: an acknowledged write is always durable on a quorum. The timings
//! differ only in how long work may be delayed.

use std::path::Path;
use std::time::Duration;

use k3s_server_base::hardware;
use k3s_server_base::limits;
use k3s_server_base::types::ByteCount;
use k3s_server_raft::storage::checkpoint::CheckpointPolicy;
use k3s_server_settings::config::StorageMedium;

/// The detected type of a block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetectedMedium {
    /// An SD card, eMMC or USB stick, which wears out quickly and stalls.
    Card,
    /// An SSD or a hard disk.
    Drive,
    /// A device whose type is hidden, for example by virtualization.
    Unknown,
}

/// The times for which writes may be delayed so that they can be batched.
#[derive(Clone, Copy, Debug)]
pub struct BatchTuning {
    /// The time for which a lease renewal waits to share an fsync with other writes.
    pub linger: Duration,
    /// The pause between pieces when new log segments are zero-filled while clients write.
    pub fill_pause: Duration,
    /// The policy for when the state is made durable.
    pub checkpoint: CheckpointPolicy,
}

/// Returns the timings to use. `configured` and `linger` come from the configuration, and `found`
/// from detection.
pub fn tuning(
    configured: StorageMedium,
    found: DetectedMedium,
    linger: Option<Duration>,
) -> BatchTuning {
    let medium = match configured {
        StorageMedium::Auto => found,
        StorageMedium::Sd => DetectedMedium::Card,
        StorageMedium::Ssd => DetectedMedium::Drive,
    };
    let (default_linger, fill_pause_ms) = match medium {
        // On an idle cluster, the longest wait saves two of three fsyncs.
        DetectedMedium::Card => (limits::WAL_LINGER_MAX, 500),
        DetectedMedium::Drive => (Duration::from_millis(50), 5),
        DetectedMedium::Unknown => (Duration::from_millis(250), 500),
    };
    BatchTuning {
        linger: linger.unwrap_or(default_linger),
        fill_pause: Duration::from_millis(fill_pause_ms),
        checkpoint: CheckpointPolicy {
            interval: limits::CHECKPOINT_INTERVAL,
            log_bytes: ByteCount::new(limits::CHECKPOINT_LOG_BYTES),
        },
    }
}

/// Detects the medium that holds `dir`, which must exist.
pub fn medium_of(dir: &Path) -> DetectedMedium {
    let is_physical = |name: &str| name.starts_with("nvme") || name.starts_with("sd");
    match hardware::card(Path::new("/"), dir) {
        Some(card) if card.medium.wears() => DetectedMedium::Card,
        Some(card) if is_physical(&card.device) => DetectedMedium::Drive,
        Some(_) | None => DetectedMedium::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_medium_overrides_the_detected_one() {
        let linger = |configured, found, set| tuning(configured, found, set).linger.as_millis();

        assert_eq!(linger(StorageMedium::Auto, DetectedMedium::Card, None), 700);
        assert_eq!(linger(StorageMedium::Auto, DetectedMedium::Drive, None), 50);
        assert_eq!(linger(StorageMedium::Auto, DetectedMedium::Unknown, None), 250);
        assert_eq!(linger(StorageMedium::Ssd, DetectedMedium::Card, None), 50);
        assert_eq!(linger(StorageMedium::Sd, DetectedMedium::Drive, None), 700);
        let set = Some(Duration::from_millis(5));
        assert_eq!(linger(StorageMedium::Sd, DetectedMedium::Card, set), 5);
    }
}
