//! Finds the retention of each place that holds backups. Where servers differ, the largest applies,
//! so that no server deletes what another one is configured to keep.
//!
//! # Format
//!
//! The file `backup-retention` in the data directory is JSON: for each member id, the places for
//! which that server last reported a larger retention than this one. It counts while that server
//! is off, and does not exist while all servers agree.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use k3s_server_base::env::{Env, kept_file};
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::NodeId;
use k3s_server_settings::config::S3;
use serde::{Deserialize, Serialize};

const FILE: &str = "backup-retention";

/// The name of the place that the data directories of all servers form together.
pub const CARDS: &str = "cards";

/// The name of every `etcd-snapshot-dir`. Each counts only its own backups, but all have one
/// retention, because no path shows whether two servers have mounted the same NAS.
pub const DIRECTORY: &str = "directory";

/// Returns the name of the place that a folder in a bucket is.
pub(super) fn bucket(s3: &S3) -> String {
    format!("s3://{}/{}", s3.bucket, s3.folder.trim_matches('/'))
}

/// The number of backups to keep by the name of a place; 0 keeps all.
pub(super) type PlaceRetention = BTreeMap<String, u64>;

/// The backups that one server has.
#[derive(Clone, Debug)]
pub(super) struct ServerBackups {
    pub(super) server: NodeId,
    pub(super) files: Vec<BackupFile>,
    /// The size of the largest copy that the server would accept now.
    pub(super) available_bytes: u64,
    /// The server's settings.
    pub(super) retention: PlaceRetention,
}

impl ServerBackups {
    /// Returns the backups that are known to be in the same place as this server's.
    pub(super) fn place<'a>(&self, all: &'a [Self]) -> impl Iterator<Item = &'a BackupFile> {
        let is_card = |one: &Self| one.retention.contains_key(CARDS);
        let is_same =
            move |one: &&Self| one.server == self.server || (is_card(self) && is_card(one));
        all.iter().filter(is_same).flat_map(|one| &one.files)
    }
}

/// Returns a sort key that puts the retention which keeps the most last.
const fn rank(count: u64) -> u64 {
    if count == 0 { u64::MAX } else { count }
}

/// The settings of the other servers, as far as they keep more than this server's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LargerRetention(BTreeMap<u64, PlaceRetention>);

impl LargerRetention {
    /// Reads the file. If it is unusable, each of `others` counts as keeping all backups in the
    /// places of `own` until it reports again.
    pub(super) fn load(env: &Env, db_dir: &Path, own: &PlaceRetention, others: &[NodeId]) -> Self {
        match kept_file::read(&*env.disk, &db_dir.join(FILE), kept_file::json).into_result() {
            Ok(stored) => stored.unwrap_or_default(),
            Err(unusable) => {
                tracing::warn!("{unusable}; no backup is deleted until every server has reported");
                let keeps_all: PlaceRetention =
                    own.keys().map(|place| (place.clone(), 0)).collect();
                Self(others.iter().map(|id| (id.get(), keeps_all.clone())).collect())
            }
        }
    }

    pub(super) async fn store(&self, env: &Env, db_dir: &Path) -> io::Result<()> {
        let path = db_dir.join(FILE);
        if self.0.is_empty() && !env.disk.exists(&path)? {
            return Ok(());
        }
        kept_file::ensure_json(env, &path, self).await
    }

    /// Takes over what servers have just reported, and forgets those that are no longer members.
    pub(super) fn update(
        &mut self,
        own: &PlaceRetention,
        reports: &[ServerBackups],
        members: &[NodeId],
    ) {
        for ServerBackups { server, retention, .. } in reports {
            let mut larger = retention.clone();
            larger
                .retain(|place, count| own.get(place).is_some_and(|own| rank(*own) < rank(*count)));
            self.0.insert(server.get(), larger);
        }
        self.0.retain(|id, larger| !larger.is_empty() && members.iter().any(|it| it.get() == *id));
    }

    /// Returns the retention of a place, for which this server has the value `own`.
    pub(super) fn of(&self, place: &str, own: usize) -> usize {
        let all = self.0.values().filter_map(|it| it.get(place).copied()).chain([own as u64]);
        all.max_by_key(|count| rank(*count)).and_then(|count| count.try_into().ok()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::FaultDisk;

    #[test]
    fn damaged_file_keeps_all_backups_until_the_other_server_reports() {
        let dir = Path::new("db");
        let disk = FaultDisk::with_files(&[(dir.join(FILE), vec![0; 20])].into());
        let own = PlaceRetention::from([(CARDS.to_owned(), 5)]);
        let server = NodeId::new(2);

        let mut larger = LargerRetention::load(&disk.env(), dir, &own, &[server]);
        larger.update(&own, &[], &[server]);
        assert_eq!(larger.of(CARDS, 5), 0);

        let retention = own.clone();
        let report = ServerBackups { server, files: Vec::new(), available_bytes: 0, retention };
        larger.update(&own, &[report], &[server]);
        assert_eq!(larger.of(CARDS, 5), 5);
    }
}
