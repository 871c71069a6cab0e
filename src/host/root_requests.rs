//! The daemon's requests for work that needs root. The daemon may call neither systemd nor
//! Kubernetes, so it creates an empty file, and a `.path` unit starts a service in response.
//!
//! # Invariants
//!
//! - The service deletes the file before it starts its work, and the `.path` unit uses
//!   `PathExists=`. A request made while the service is running therefore starts it once more.

use std::io;
use std::path::Path;

use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;

/// A kind of work that the daemon can request from a root unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootRequest {
    /// Regenerate K3s' configuration, because the data was restored or an address changed.
    Handover,
    /// Label this server's Node, and delete the Nodes of removed members.
    Role,
    /// Read the expiry dates of K3s' certificates.
    ReadCertificates,
}

impl RootRequest {
    pub const ALL: [Self; 3] = [Self::Handover, Self::Role, Self::ReadCertificates];

    /// Returns the name of the request file.
    pub const fn file(self) -> &'static str {
        match self {
            Self::Handover => "handover",
            Self::Role => "role",
            Self::ReadCertificates => "look",
        }
    }

    /// Returns the service that handles the request.
    pub const fn unit(self) -> &'static str {
        match self {
            Self::Handover => "k3s-server-handover",
            Self::Role => "k3s-server-role",
            Self::ReadCertificates => "k3s-server-turn",
        }
    }

    /// Creates the request file. Does nothing without systemd, since no unit would handle it.
    pub fn make(self) -> io::Result<()> {
        run_dir::own().map_or(Ok(()), |own| std::fs::write(own.join(self.file()), ""))
    }

    /// Deletes the request file. The root unit calls this before its work; sandboxed services do so
    /// in `ExecCondition=`.
    pub fn take(self) -> io::Result<()> {
        small_file::withdraw(&Path::new(run_dir::DAEMON).join(self.file())).map(drop)
    }
}
