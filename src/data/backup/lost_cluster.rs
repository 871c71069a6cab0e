//! Finds the backups of a cluster that this one may replace.
//!
//! After the loss of all SD cards, new ones with the same configuration bootstrap an empty cluster.
//! Its id differs, so it deletes none of the old backups, and `status` offers their restore.

use std::collections::BTreeMap;
use std::sync::Arc;

use k3s_server_base::env::Env;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::metrics::backups::{self, LostBackup};
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::task_health;
use k3s_server_cluster::identity::Identity;
use k3s_server_settings::config::{Config, S3Texts, is_file_name};
use k3s_server_store::apply;
use tokio::sync::watch;

use super::bucket::{Folder, in_folder};
use super::catalog::BackupCatalog;
use super::directory::BackupDirectory;
use super::name;
use super::retention;
use super::s3::run_on_thread;
use super::schedule::{CHECK_INTERVAL, compare_every};
use super::service::BackupService;

/// Returns the newest backup of each k3s-server cluster, the newest first. Their names are safe in
/// a command line.
pub(crate) fn newest_of_each_cluster(files: &[BackupFile]) -> Vec<&BackupFile> {
    let is_usable = |file: &&BackupFile| {
        (file.ours() || file.other_cluster.is_some()) && is_file_name(&file.name)
    };
    let mut files: Vec<_> = files.iter().filter(is_usable).collect();
    files.sort_by_key(|file| retention::order(file));
    let newest: BTreeMap<_, _> = files.into_iter().map(|file| (file.other_cluster, file)).collect();
    let mut newest: Vec<_> = newest.into_values().collect();
    newest.sort_by_key(|file| std::cmp::Reverse(retention::order(file)));
    newest
}

/// Returns the backup to offer. A cluster that merely shares the target has other node names than
/// `members`, and has made backups since this cluster's oldest one.
fn choose(files: &[BackupFile], members: &[&str]) -> Option<LostBackup> {
    let oldest_own = files.iter().filter(|file| file.ours()).map(|file| file.serial).min();
    let has_our_name = |file: &BackupFile| name::series(&file.name, members).is_some();
    let has_ended = |file: &BackupFile| oldest_own.is_none_or(|own| file.serial < own);
    let mut candidates = newest_of_each_cluster(files);
    candidates.retain(|file| !file.ours() && (has_our_name(file) || has_ended(file)));
    let file = candidates.iter().find(|file| has_our_name(file)).or(candidates.first())?;
    Some(LostBackup {
        name: file.name.clone(),
        made: file.made,
        bytes: file.bytes,
        clusters: candidates.len(),
    })
}

/// Publishes the backup to offer, unless this cluster's data already comes from a restore.
pub async fn run(service: BackupService) {
    let node = service.node();
    let clock = &*node.env().clock;
    let mut in_bucket = Vec::new();
    let mut interval = CHECK_INTERVAL / 4;

    loop {
        task_health::allow(super::ITERATION_MAX);
        let resets = blocking(|| apply::resets(&node.store().read()?)).unwrap_or_default();
        let has_target = service.options().s3.is_on() || service.options().dir.is_some();
        if !has_target || resets.iter().any(|reset| reset.restored) {
            backups::note(|seen| seen.lost = None);
            return task_health::idle(std::future::pending()).await;
        }

        // The schedule reports a target that cannot be listed.
        let in_directory = service.directory().list().unwrap_or_default();
        // The bucket may be slow, so the directory's offer does not wait for it.
        publish_offer(&service, &in_directory, &in_bucket);
        if let Ok(listed) = in_folder(&service, &S3Texts::default(), Folder::list).await {
            in_bucket = listed.unwrap_or_default();
            publish_offer(&service, &in_directory, &in_bucket);
            // A directory with this cluster's backups is not merely an empty mount point.
            if in_directory.iter().any(BackupFile::ours) && backups::seen().lost.is_none() {
                return task_health::idle(std::future::pending()).await;
            }
        }

        // Soon after a start, a NAS may still be booting, and a joining server has no data yet.
        task_health::rest(clock, interval).await;
        interval = (interval * 2).min(compare_every(&service));
    }
}

fn publish_offer(service: &BackupService, in_directory: &[BackupFile], in_bucket: &[BackupFile]) {
    let members = service.node().status().members;
    let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
    let lost = choose(&[in_directory, in_bucket].concat(), &names);
    backups::note(|seen| seen.lost = lost);
}

/// The backups in this board's directory and bucket.
#[derive(Debug, Default)]
pub struct BackupListing {
    pub files: Vec<BackupFile>,
    /// The reasons why a target could not be listed.
    pub errors: Vec<String>,
}

/// Lists the backups that the configuration leads to, without a running server.
pub async fn list_without_server(config: &Config, env: &Env) -> BackupListing {
    let identity = Identity::load(env, &config.db_dir).ok().flatten();
    let catalog = Arc::new(BackupCatalog::new(identity.map(|own| own.cluster).unwrap_or_default()));
    let mut listing = BackupListing::default();
    match BackupDirectory::of(config, env, Arc::clone(&catalog), watch::channel(false).1).list() {
        Ok(files) => listing.files = files,
        Err(error) => listing.errors.push(error.to_string()),
    }
    let s3 = config.backups.s3.clone();
    if s3.is_on() {
        match run_on_thread(move || Folder::open(&s3.read()?, catalog)?.list()).await {
            Ok(files) => listing.files.extend(files),
            Err(error) => listing.errors.push(format!("S3: {error}")),
        }
    }
    listing
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `CLUSTER:NAME`, where the cluster is a number, `own`, or `k3s`.
    fn file(word: &str) -> BackupFile {
        let (cluster, name) = word.split_once(':').unwrap();
        BackupFile {
            name: name.to_owned(),
            serial: name.rsplit('-').next().unwrap().parse().unwrap(),
            ours: Some(cluster == "own"),
            other_cluster: cluster.parse().ok(),
            ..BackupFile::default()
        }
    }

    #[test]
    fn newest_backup_of_a_predecessor_is_offered_and_none_of_a_running_neighbour() {
        for (listed, expected) in [
            ("own:s-pi-30 k3s:s-pi-10", None),
            ("1:s-pi-20 1:s-pi-10 own:s-pi-30", Some(("s-pi-20", 1))),
            // The new cluster's clock is behind.
            ("1:s-pi-20 own:s-pi-5", Some(("s-pi-20", 1))),
            ("1:s-attic-20 own:s-pi-30", Some(("s-attic-20", 1))),
            ("1:s-attic-20 own:s-pi-30 1:s-attic-40", None),
            ("1:s-pi-10 2:s-pi-20 3:s-attic-25", Some(("s-pi-20", 3))),
            ("1:a;b-pi-10", None),
        ] {
            let chosen = choose(&Vec::from_iter(listed.split(' ').map(file)), &["pi"]);
            assert_eq!(chosen.as_ref().map(|it| (&*it.name, it.clusters)), expected, "{listed}");
        }
    }
}
