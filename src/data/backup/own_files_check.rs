//! Lists this server's backups at its start, and again when the newest one is deleted by hand.

use std::time::Duration;

use k3s_server_base::env::threads::blocking;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;

use super::directory::BackupDirectory;
use super::service::BackupService;
use super::{own_files, places};

const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Keeps [`own_files`] up to date until the future is dropped.
pub async fn run(service: BackupService) {
    let directory = service.directory();
    let clock = &*service.node().env().clock;

    // A listing records its result, and the status page shows its error.
    task_health::allow(super::ITERATION_MAX);
    let _recorded = directory.list();

    // `etcd-snapshot-dir` may be a NAS or a disk that a check would keep awake.
    if directory.place() != places::CARDS {
        return task_health::idle(std::future::pending()).await;
    }

    loop {
        task_health::rest(clock, Timings::of_process().pause(CHECK_INTERVAL)).await;
        if lacks_newest(directory) {
            let _recorded = directory.list();
        }
    }
}

fn lacks_newest(directory: &BackupDirectory) -> bool {
    let Some(newest) = own_files::newest_own() else { return false };
    let path = directory.path().join(newest.name);
    matches!(blocking(|| directory.env().disk.exists(&path)), Ok(false))
}
