//! Detects that the data directory was moved, replaced or deleted while the server runs. The server
//! would otherwise keep using files that its next start does not read.
//!
//! The log makes the same check before it acknowledges a write. This module covers an idle server,
//! and finds out where the files are now.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{Clock, Disk, host, small_file};
use k3s_server_base::layout::log_dir;
use k3s_server_base::run_dir;
use k3s_server_cluster::identity;

use super::open::DataDirError;

/// The file in the runtime directory that gives the next start the new path of the files.
pub(crate) const MOVED_TO: &str = "moved-to";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The data directory that a running server has opened.
pub struct DirectoryWatch {
    path: PathBuf,
    /// The open directory of the log; `None` on a simulated disk, which cannot be moved.
    log: Option<File>,
}

impl DirectoryWatch {
    pub fn open(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        let log = match blocking(|| File::open(log_dir(path))) {
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && disk.exists(&log_dir(path))? =>
            {
                None
            }
            opened => Some(opened?),
        };
        Ok(Self { path: path.to_owned(), log })
    }

    /// Fails if the path no longer leads to the open directory.
    pub fn check(&self) -> Result<(), DataDirError> {
        // The open directory keeps its path in the kernel's cache, so this does not read the card.
        let Some(open) = self.log.as_ref().filter(|it| !host::is_at(it, &log_dir(&self.path)))
        else {
            return Ok(());
        };
        let log = host::current_path(open).filter(|path| host::is_at(open, path));
        if let Some((moved, runtime_dir)) =
            log.as_deref().and_then(Path::parent).zip(run_dir::own())
            && let Err(error) = small_file::publish(
                &runtime_dir.join(MOVED_TO),
                moved.as_os_str().as_bytes(),
                0o600,
            )
        {
            tracing::warn!(
                "cannot record that the datastore is now in {}: {error}",
                moved.display()
            );
        }
        let path = self.path.display().to_string();
        Err(if self.path.join(identity::FILE).exists() {
            DataDirError::Replaced { path }
        } else {
            DataDirError::Gone { path }
        })
    }

    /// Waits until [`Self::check`] fails.
    pub async fn failed(&self, clock: &dyn Clock) -> DataDirError {
        loop {
            clock.sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.check() {
                return error;
            }
        }
    }
}
