//! Remembers the interfaces that a board without `node-ip` has used, so that it returns to one that
//! it was forced to leave.
//!
//! The current routes cannot tell that interface from a new VPN or Wi-Fi, which must move no board.
//! The daemon writes the file, and root's handover reads it too, so that the datastore and K3s
//! choose alike. The names only select among the board's own interfaces.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::libc;
use serde::{Deserialize, Serialize};

use k3s_server_base::env::{host, kept_file, small_file, threads};

/// The file's name in the data directory.
const FILE: &str = "interfaces.json";

/// The interfaces that a board may return to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsedInterfaces {
    /// The interfaces whose address the board has used, in the order of their first use.
    pub(super) used: Vec<String>,
    /// The cables that the first choice may have missed, because their address came late.
    pub(super) awaited: Vec<String>,
}

impl UsedInterfaces {
    /// Returns the position of a known interface. The awaited ones come first.
    pub(super) fn rank(&self, interface: &str) -> Option<usize> {
        self.awaited.iter().chain(&self.used).position(|known| known == interface)
    }

    /// Reads the file. Without a usable one, the board stays where it is, and begins a new record.
    pub(super) fn read(db_dir: &Path) -> Self {
        let read = || {
            // The daemon's user must not make root wait for a pipe, or read another file.
            let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
            let file = fs::File::options().read(true).custom_flags(flags).open(db_dir.join(FILE));
            let mut bytes = Vec::new();
            file.ok()?.take(small_file::BYTES_MAX).read_to_end(&mut bytes).ok()?;
            serde_json::from_slice(&bytes).ok()
        };
        threads::blocking(read).unwrap_or_default()
    }

    pub(super) async fn write(&self, db_dir: &Path) -> io::Result<()> {
        kept_file::ensure(&host::env(), &db_dir.join(FILE), &serde_json::to_vec(self)?).await
    }
}
