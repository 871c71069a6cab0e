//! Remembers the interfaces that a board without `node-ip` has used, so that it returns to one that
//! it was forced to leave.
//!
//! The current routes cannot tell that interface from a new VPN or Wi-Fi, which must move no board.
//! The daemon writes the file, and root's handover reads it too, so that the datastore and K3s
//! choose alike. The names only select among the board's own interfaces.
//!
//! A server records an interface only once its cluster lists that address. A network in which it
//! reaches no other server therefore never competes with the cluster's.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::libc;
use serde::{Deserialize, Serialize};

use super::interface_kind::is_cable;
use super::subnet::Subnet;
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
    /// The subnet in which the board has last used each interface.
    #[serde(default)]
    pub(super) subnets: BTreeMap<String, Subnet>,
    /// The interface that the board has used last.
    #[serde(default)]
    pub(super) current: Option<String>,
}

impl UsedInterfaces {
    /// Returns the remembered interfaces, in the order of the board's preference.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.used.iter().chain(&self.awaited).map(String::as_str)
    }

    /// Returns the address that the board has used last. Release 0.9.0 has not recorded it.
    pub(super) fn last_address(&self) -> Option<IpAddr> {
        Some(self.subnets.get(self.current.as_ref()?)?.address)
    }

    /// Notes that the board now uses this address of an interface.
    pub(super) fn add_use(&mut self, interface: &str, subnet: Subnet) {
        if self.last_address() == Some(subnet.address)
            && let Some(previous) = self.current.take()
        {
            self.rename(&previous, interface);
        }
        self.hand_over_rank(interface, subnet);

        if !self.used.iter().any(|name| name == interface) {
            self.used.push(interface.to_owned());
        }
        self.subnets.insert(interface.to_owned(), subnet);
        self.current = Some(interface.to_owned());
    }

    /// Gives an interface the rank of the one whose address it has taken over.
    fn rename(&mut self, previous: &str, interface: &str) {
        let is_either = |name: &String| name == previous || name == interface;
        let Some(rank) = self.used.iter().position(is_either) else { return };

        self.used.retain(|name| !is_either(name));
        self.used.insert(rank, interface.to_owned());
        self.subnets.remove(previous);
    }

    /// Ranks the cable that has replaced an interface in its previous subnet before that interface,
    /// which is now in another one.
    fn hand_over_rank(&mut self, interface: &str, subnet: Subnet) {
        let Some(rank) = self.used.iter().position(|name| name == interface) else { return };
        let Some(previous) = self.subnets.get(interface) else { return };
        if previous.is_same_as(subnet) {
            return;
        }

        let is_replacement = |name: &String| {
            is_cable(name) && self.subnets.get(name).is_some_and(|it| it.is_same_as(*previous))
        };
        if let Some(distance) = self.used[rank + 1..].iter().position(is_replacement) {
            self.used[rank..=rank + 1 + distance].rotate_right(1);
        }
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
