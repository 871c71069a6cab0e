//! Runs K3s on the datastore of this board, from the same file and with the same token.
//!
//! # Shape
//!
//! [`detect`] finds its unit and its program. [`handover`] writes K3s' configuration before
//! each of its starts. [`existing_config`] reads what a K3s that was there before is told by its unit and
//! its files. [`token`] keeps one token for K3s and the datastore. [`objects`] reads Kubernetes'
//! objects in the datastore. On a board with `agent: true` there is no datastore, and K3s becomes a
//! [`worker`].
//!
//! # Invariants
//!
//! - A K3s that its owner has configured with a datastore is left alone, whatever else happens.
//! - What the daemon's user can write is checked before root copies it, and no link in its
//!   directory is followed.
//! - K3s never starts a datastore of its own on a board that was handed over: the file that names
//!   ours stays there.
//!
//! # Not here
//!
//! When K3s is started and stopped: the units in `systemd/`.

pub mod detect;
pub mod empty_keys;
pub mod existing_config;
pub mod grant;
pub mod handover;
pub mod kubeconfig;
pub mod kubectl;
pub mod objects;
pub mod own_address;
pub mod owner_file;
pub mod program;
pub mod runs;
pub mod token;
pub mod units;
pub mod unpacked;
pub mod worker;

pub mod install;
pub mod inventory;
pub mod node_sync;

use std::path::{Path, PathBuf};

/// Where K3s and this program meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct K3sPaths {
    /// K3s' own configuration file.
    pub k3s_file: PathBuf,
    /// Where systemd looks for units, the administrator's directory first.
    pub units: Vec<PathBuf>,
    /// Variables for K3s, which count while it has no unit.
    pub variables: PathBuf,
}

/// Name of the file that is written for K3s. The last one of a directory wins.
pub const FILE: &str = "99-k3s-server.yaml";

/// Ends the name of a second file, which follows drop-ins of the owner that K3s reads after
/// [`FILE`].
const LAST_FILE_END: &str = ".k3s-server.yaml";

impl Default for K3sPaths {
    /// The places of an installed system.
    fn default() -> Self {
        Self {
            k3s_file: PathBuf::from(k3s_server_settings::config::keys::UPSTREAM_FILE),
            units: ["/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib"]
                .map(|dir| Path::new(dir).join("systemd/system"))
                .into(),
            variables: PathBuf::from("/etc/default/k3s"),
        }
    }
}

impl K3sPaths {
    /// The directory of K3s' drop-ins.
    pub fn dropins(&self) -> PathBuf {
        let mut name = self.k3s_file.clone().into_os_string();
        name.push(".d");
        PathBuf::from(name)
    }

    /// What is written for K3s.
    pub fn file(&self) -> PathBuf {
        self.dropins().join(FILE)
    }

    /// Whether K3s on this board has been handed over.
    pub fn is_handed_over(&self) -> bool {
        self.file().exists()
    }
}

/// A file in K3s' data directory.
pub fn server_file(data_dir: &Path, name: &str) -> PathBuf {
    data_dir.join("server").join(name)
}
