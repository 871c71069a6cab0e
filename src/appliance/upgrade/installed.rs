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
use crate::rollout::upgrade::PublicKey;
use k3s_server_base::env::threads::blocking;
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
        let stamp = |path: &Path| {
            let file = fs::metadata(path).ok()?;
            Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
        };
        let read_versions =
            || Self { k3s: k3s::version_of(&program::path()), keys: keys::trusted() };
        let mut known = [None, None];
        if !blocking(program::is_installed) {
            boards.publish(&Self::default());
        }
        let mut found = None;
        loop {
            found.take_if(|(at, _)| *at + Timings::of_process().pause(SEARCH) <= clock.now());
            let (_, program) = found.get_or_insert_with(|| (clock.now(), blocking(program::path)));
            let stamps = blocking(|| [program.as_path(), Path::new(keys::TRUSTED)].map(stamp));
            if stamps != known
                && let Ok(installed) = tokio::task::spawn_blocking(read_versions).await
            {
                boards.publish(&installed);
                known = stamps;
            }
            task_health::rest(&*clock, INTERVAL).await;
        }
    }
}
