//! Runs K3s on the datastore of this board, with one configuration file and one token for both.
//!
//! # Structure
//!
//! Each group of modules below builds on the earlier ones.
//!
//! | job | modules |
//! |---|---|
//! | find and control the installed K3s | [`service`], [`release`] |
//! | prepare the board | [`network`], [`storage`], [`repair`] |
//! | share the token and the CA with the datastore | [`credentials`], [`token`], [`pki`] |
//! | look after Nodes and pods | [`objects`], [`node_sync`], [`pod_memory`], [`pod_stop`], [`test_pod`] |
//! | run a board that has no datastore | [`worker`] |
//! | compare and edit the operator's settings | [`shared_settings`], [`existing_config`], [`config_editor`], [`boot_file`] |
//! | configure K3s before each start | [`generated_config`], [`handover`] |
//! | install and remove K3s | [`install`] |
//!
//! The units in `systemd/` determine when K3s starts and stops.
//!
//! # Invariants
//!
//! - A K3s that the operator has configured with a datastore is always left alone.
//! - Root validates every file that the daemon's user can write before copying it, and follows no
//!   link in that user's directory.
//! - After a handover, K3s never creates a datastore of its own, because the file that names ours
//!   stays in place.

pub mod credentials;
pub mod datastore_error;
pub mod release;
pub mod service;

pub mod generated_config;
pub mod network;
pub mod objects;
pub mod pod_memory;
pub mod repair;
pub mod storage;
pub mod token;

pub mod node_sync;
pub mod pki;
pub mod pod_stop;
pub mod test_pod;

pub mod worker;

pub mod shared_settings;

pub mod existing_config;

pub mod config_editor;
pub mod handover;

pub mod boot_file;

pub mod install;

use std::path::{Path, PathBuf};

use k3s_server_base::isolation::k3s_location;
use k3s_server_settings::config::Config;

/// The role of a board in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BoardRole {
    /// A board that runs the datastore and `k3s server`.
    Server,
    /// A board that runs `k3s agent`, and has no datastore.
    Worker,
}

impl BoardRole {
    /// Both roles, with the server first.
    pub const ALL: [Self; 2] = [Self::Server, Self::Worker];

    /// Returns the role that a configuration gives its board.
    pub fn of(config: &Config) -> Self {
        Self::worker_if(config.boolean("agent"))
    }

    /// Returns `Worker` if the condition holds, and `Server` otherwise.
    pub const fn worker_if(is_worker: bool) -> Self {
        if is_worker { Self::Worker } else { Self::Server }
    }

    /// Returns whether this is the role of a worker.
    pub const fn is_worker(self) -> bool {
        matches!(self, Self::Worker)
    }
}

/// The locations of K3s' configuration and units.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct K3sPaths {
    /// K3s' own configuration file.
    pub k3s_file: PathBuf,
    /// systemd's unit directories, with the administrator's first.
    pub units: Vec<PathBuf>,
    /// The environment file that applies while K3s has no unit.
    pub variables: PathBuf,
}

/// The name of the drop-in that the handover writes. K3s gives precedence to the last drop-in.
pub const FILE: &str = "99-k3s-server.yaml";

/// The suffix of a second drop-in, which follows any drop-ins that K3s reads after [`FILE`].
const LAST_FILE_END: &str = ".k3s-server.yaml";

/// The environment file for K3s' unit, in the handover's runtime directory.
const VARIABLES_FILE: &str = "k3s-lease.env";

/// The start of the comment in [`FILE`] that names the CA to which K3s' state belongs.
const AUTHORITY_LINE: &str = "authority ";

impl Default for K3sPaths {
    /// Returns the locations on an installed system.
    fn default() -> Self {
        Self {
            k3s_file: k3s_location(k3s_server_settings::config::keys::UPSTREAM_FILE),
            units: ["/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib"]
                .map(|dir| k3s_location(dir).join("systemd/system"))
                .into(),
            variables: k3s_location("/etc/default/k3s"),
        }
    }
}

impl K3sPaths {
    /// Returns the directory of K3s' drop-ins.
    pub fn dropins(&self) -> PathBuf {
        let mut name = self.k3s_file.clone().into_os_string();
        name.push(".d");
        PathBuf::from(name)
    }

    /// Returns the path of the drop-in that the handover writes.
    pub fn file(&self) -> PathBuf {
        self.dropins().join(FILE)
    }

    /// Returns whether K3s on this board has been handed over.
    pub fn is_handed_over(&self) -> bool {
        self.file().exists()
    }

    /// Returns whether K3s has been handed a running datastore. A handover that finds no datastore
    /// yet writes the file too, but without the line that names the cluster's CA.
    pub fn has_served(&self) -> bool {
        let text = std::fs::read_to_string(self.file()).unwrap_or_default();
        text.lines()
            .any(|line| line.strip_prefix("# ").is_some_and(|it| it.starts_with(AUTHORITY_LINE)))
    }
}

/// Returns the path of a file in the `server` directory of K3s.
pub fn server_file(data_dir: &Path, name: &str) -> PathBuf {
    data_dir.join("server").join(name)
}
