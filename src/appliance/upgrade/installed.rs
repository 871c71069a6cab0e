//! Reports this server's K3s version and trusted signing keys to the other servers.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use k3s_server_base::env::Clock;

use super::{k3s, keys};
use crate::boards::{ReportRegistry, ReportSection};
use crate::k3s_version::InstalledK3s;
use crate::rollout::record::upgrade::PublicKey;
use k3s_server_base::env::threads::{self, blocking};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::service::program;

/// The interval at which the K3s binary and the key file are checked for changes.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);

/// The interval between searches for the K3s binary, each of which reads all of the host's units.
const SEARCH: Duration = Duration::from_secs(30);

/// The report section with a server's installed software. It only lets a command fail early; the
/// root unit checks again in the node's step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstalledSoftware {
    /// The version of the K3s binary, if it reports one.
    pub k3s: Option<K3sVersion>,
    /// The signing keys that root trusts.
    pub keys: Vec<PublicKey>,
}

impl ReportSection for InstalledSoftware {
    const NAME: &'static str = InstalledK3s::NAME;
}

impl InstalledSoftware {
    /// Keeps this section up to date, for as long as the node runs.
    pub async fn publish(boards: ReportRegistry, clock: Arc<dyn Clock>) {
        if !blocking(program::is_installed) {
            boards.publish(&Self::default());
        }

        let mut published_stamps = [None, None];
        let mut searched_at = clock.now();
        let mut binary = blocking(program::path);
        loop {
            if clock.now() >= searched_at + Timings::of_process().pause(SEARCH) {
                searched_at = clock.now();
                binary = blocking(program::path);
            }

            let stamps =
                blocking(|| [binary.as_path(), Path::new(keys::TRUSTED)].map(FileStamp::of));
            if stamps != published_stamps
                && let Ok(installed) = threads::for_feature(Self::read).await
            {
                boards.publish(&installed);
                published_stamps = stamps;
            }
            task_health::rest(&*clock, INTERVAL).await;
        }
    }

    fn read() -> Self {
        Self { k3s: k3s::version_of(&program::path()), keys: keys::trusted() }
    }
}

/// The metadata that changes whenever a file is written or replaced.
#[derive(PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    length: u64,
    changed: (i64, i64),
}

impl FileStamp {
    fn of(path: &Path) -> Option<Self> {
        let file = fs::metadata(path).ok()?;
        Some(Self {
            inode: file.ino(),
            length: file.len(),
            changed: (file.ctime(), file.ctime_nsec()),
        })
    }
}
