//! Returns the free pages of the state file to the file system: when `etcdctl defrag` asks for it,
//! and when the card is full.
//!
//! New writes reuse free pages, so they cost nothing while the card has space. A defragmentation
//! rewrites all data, and no entry is applied meanwhile. It therefore never runs on a schedule.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use k3s_server_api::etcd::Defragment;
use k3s_server_base::limits;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_raft::Node;
use k3s_server_store::mvcc::StoreSize;

/// The interval at which a full card is checked for free pages.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The delay after a failed defragmentation.
const RETRY_DELAY: Duration = Duration::from_mins(10);

/// Returns the blocking callback that `etcdctl defrag` runs.
pub(crate) fn defragment(node: Node) -> Defragment {
    let handle = tokio::runtime::Handle::current();
    Arc::new(move || handle.block_on(node.defragment()).map(drop).map_err(io::Error::other))
}

/// Returns whether a defragmentation frees much space, and whether its copy of the data fits into
/// `free_bytes`. Pages are at least half full, so the file needs up to twice the bytes in use.
const fn is_worthwhile(size: StoreSize, free_bytes: u64) -> bool {
    2 * size.in_use + limits::SPACE_LOW_BYTES <= size.total && size.in_use < free_bytes
}

/// Defragments the state file whenever the card is full and most of the file is unused, for as long
/// as the node runs.
pub(crate) async fn free_unused_space(node: Node) {
    let env = node.env();
    let timings = Timings::of_process();
    loop {
        task_health::rest(&*env.clock, timings.pause(POLL_INTERVAL)).await;
        if !node.is_full() {
            continue;
        }

        let Ok(size) = node.store().size() else { continue };
        if !is_worthwhile(size, env.disk.free_bytes(node.store().path()).unwrap_or(0)) {
            continue;
        }

        let StoreSize { total, in_use } = size;
        tracing::info!(total, in_use, "the disk is nearly full; defragmenting the state file");
        task_health::allow(Duration::from_hours(1));
        if let Err(error) = node.defragment().await {
            tracing::warn!(%error, "cannot defragment the state file; retrying later");
            task_health::rest(&*env.clock, timings.pause(RETRY_DELAY)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mostly_unused_file_whose_data_fits_is_defragmented() {
        let decide = |total: u64, in_use: u64, free: u64| {
            is_worthwhile(StoreSize { total: total << 20, in_use: in_use << 20 }, free << 20)
        };
        assert!(decide(2_000, 20, 50));
        assert!(!decide(2_000, 60, 50), "the copy does not fit");
        assert!(!decide(60, 20, 50), "little would be freed");
    }
}
