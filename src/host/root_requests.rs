//! The daemon's requests to root. It may call neither systemd nor Kubernetes, so it makes an empty
//! file, for which a `.path` unit starts a service.
//!
//! # Invariants
//!
//! - The file stays until the service takes it, before its work, and the `.path` unit has
//!   `PathExists=`. So a request that comes while the service runs starts it once more.

use std::io;
use std::path::Path;

use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;

/// What root is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootRequest {
    /// Run the handover again: the data was restored, or an address has changed.
    Handover,
    /// Label this server's Node, and delete those of removed members.
    Role,
    /// Read the dates of K3s' certificates.
    Look,
}

impl RootRequest {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Handover, Self::Role, Self::Look];

    /// The file's name.
    pub const fn file(self) -> &'static str {
        match self {
            Self::Handover => "handover",
            Self::Role => "role",
            Self::Look => "look",
        }
    }

    /// The service that does it.
    pub const fn unit(self) -> &'static str {
        match self {
            Self::Handover => "k3s-server-handover",
            Self::Role => "k3s-server-role",
            Self::Look => "k3s-server-turn",
        }
    }

    /// Asks. Without systemd there is no unit to ask, and nothing happens.
    pub fn make(self) -> io::Result<()> {
        run_dir::own().map_or(Ok(()), |own| std::fs::write(own.join(self.file()), ""))
    }

    /// Whether root has yet to take it.
    pub fn is_waiting(self) -> bool {
        run_dir::own().is_some_and(|own| own.join(self.file()).exists())
    }

    /// For root, before its work. Services in a sandbox have `ExecCondition=` do this.
    pub fn take(self) -> io::Result<()> {
        small_file::withdraw(&Path::new(run_dir::DAEMON).join(self.file())).map(drop)
    }
}
