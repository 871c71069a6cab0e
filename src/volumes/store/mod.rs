//! The store: a process on every server that holds repositories and hands out jobs.
//!
//! It is separate from the daemon so that a backup shares neither its memory nor its processor and
//! I/O priority, and cannot stop it. `control` serves the agents, `rest` serves restic, `storage`
//! reads and writes the files, `passwords` and `keys` change the repositories' password, and
//! `upkeep` deletes whole repositories. `card` measures the server's own card, `space_jobs`
//! keeps that within its budget, and `index_space` lets a full one be pruned.
//! `datastore` reads the cluster's state for all of them.

mod card;
mod control;
mod datastore;
mod http;
mod index_space;
mod keyring_backup;
mod keys;
mod passwords;
mod rest;
mod service;
mod space_jobs;
mod storage;
mod upkeep;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use self::service::{ClusterRole, StoreDirectories, StoreService};
use crate::model::failure::{Context as _, Result};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::pki::ClientPaths;
use k3s_server_settings::config::S3Texts;

/// The time between two checks of the settings.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(5);

/// The settings that the daemon passes to the store, in a file that only their user can read.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreSettings {
    /// The name of this server.
    pub name: String,
    /// The addresses to listen on.
    pub addresses: Vec<SocketAddr>,
    /// The client URLs of this server's datastore.
    pub endpoints: Vec<String>,
    /// The daemon's directory of certificates.
    pub tls: PathBuf,
    /// The `etcd-s3` settings; empty if S3 is not usable.
    pub s3: BTreeMap<String, String>,
    /// K3s' `data-dir`, which the repositories may follow to another disk.
    pub data_dir: Option<PathBuf>,
    /// Whether this cluster is a trial restore, which only reads the disk or the bucket.
    pub is_trial: bool,
}

/// Serves the repositories, by default below `directory`, until the file of settings is removed, or
/// SIGTERM.
///
/// A thread that hangs on a NAS may keep the process from ending. So the store takes new settings
/// without a restart, and closes its ports itself.
pub fn run(settings_file: &Path, directory: &Path) -> Result<()> {
    loop {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.cannot("start the runtime")?;
        if runtime.block_on(serve(settings_file, directory))?.is_break() {
            runtime.shutdown_background();
            return Ok(());
        }
    }
}

/// Serves with the present settings, and returns whether new ones follow.
async fn serve(settings_file: &Path, directory: &Path) -> Result<ControlFlow<()>> {
    let mut terminate = signal(SignalKind::terminate()).cannot("handle SIGTERM")?;
    let action = format!("read {}", settings_file.display());
    let bytes = fs::read(settings_file).cannot(&action)?;
    let StoreSettings { name, addresses, endpoints, tls, s3, data_dir, is_trial } =
        serde_json::from_slice(&bytes).cannot(action)?;
    let [authority, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|it| tls.join(it));
    let datastore = ClientTarget { endpoints, files: ClientPaths { authority, certificate, key } };
    let directories = StoreDirectories { default: directory.to_owned(), data_dir };
    let s3 = S3Texts::new(s3).read().ok();
    let role = if is_trial { ClusterRole::Trial } else { ClusterRole::Real };
    let service = Arc::new(StoreService::new(name, directories, datastore, s3, role));

    for address in addresses {
        let listener = TcpListener::bind(address).await.cannot(format!("listen on {address}"))?;
        tokio::spawn(http::serve(listener, tls.clone(), Arc::clone(&service)));
        tracing::info!("the volume store listens on {address}");
    }
    tokio::spawn(passwords::run(Arc::clone(&service)));
    tokio::spawn(upkeep::run(service));
    let interval = Timings::of_process().pause(SETTINGS_INTERVAL);
    while tokio::time::timeout(interval, terminate.recv()).await.is_err() {
        match fs::read(settings_file) {
            Ok(current) if current == bytes => {}
            Ok(_) => return Ok(ControlFlow::Continue(())),
            Err(_) => break,
        }
    }
    Ok(ControlFlow::Break(()))
}
