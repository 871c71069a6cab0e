//! Lists this server's backups while no node runs. That is when the operator chooses between a
//! reset and a restore.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::env::{Env, threads};
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::ClusterId;
use k3s_server_settings::config::Config;
use tokio::sync::watch;

use super::catalog::BackupCatalog;
use super::directory::BackupDirectory;

/// The delay before the first listing. A normal start ends sooner, and lists nothing here.
const FIRST_LISTING_AFTER: Duration = Duration::from_secs(5);

/// The interval between listings. After a power cut, a NAS may start later than the server.
const LISTING_INTERVAL: Duration = Duration::from_mins(1);

/// The configured backup directory of a server whose node does not run.
pub struct OfflineDirectory {
    env: Env,
    directory: BackupDirectory,
}

impl OfflineDirectory {
    pub fn new(
        config: &Config,
        env: &Env,
        cluster: ClusterId,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let catalog = Arc::new(BackupCatalog::new(cluster));
        Self { env: env.clone(), directory: BackupDirectory::of(config, env, catalog, stopping) }
    }

    /// Lists the backups, oldest first. A directory that hangs blocks no other task.
    pub async fn list(&self) -> io::Result<Vec<BackupFile>> {
        let directory = self.directory.clone();
        threads::apart("list backups", move || directory.list()).await?
    }

    /// Keeps [`super::last_listing`] up to date, until the future is dropped.
    pub async fn keep_listed(&self) -> Infallible {
        self.env.clock.sleep(FIRST_LISTING_AFTER).await;
        loop {
            // The listing records its own result, also a failure.
            let _recorded = self.list().await;
            self.env.clock.sleep(LISTING_INTERVAL).await;
        }
    }
}
