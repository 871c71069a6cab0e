//! Reads a recorded deletion or a backup, and compares it with the cluster.

use std::collections::BTreeSet;

use k3s_server_volumes::state::VolumeClusterState;

use super::backups::{Backup, LazyBackups};
use super::cluster::Cluster;
use super::contents::{Contents, Relation};
use super::deletions::RecordReader;
use super::differences::{self, Differences};
use super::error::{Result, UndeleteError};
use super::plan::ObjectPlan;
use super::records::client::DeletionIndex;
use super::records::groups::DeletionGroup;
use super::releases;
use super::undeletion::{Request, Source};

/// The number of backups that are searched for what the records lack.
const SUPPLEMENTS_MAX: usize = 10;

/// A source that has been compared with the cluster.
pub(super) struct Candidate {
    pub(super) source: Source,
    pub(super) contents: Contents,
    pub(super) plan: ObjectPlan,
}

/// The places that one command can take objects from.
pub(super) struct Sources<'a, 'b> {
    pub(super) backups: &'a mut LazyBackups<'b>,
    pub(super) cluster: &'a mut Cluster,
    pub(super) request: &'a Request,
    pub(super) index: DeletionIndex,
    /// The namespaces in the backups that were read.
    pub(super) namespaces: BTreeSet<String>,
    /// The reasons why backups could not be read.
    pub(super) unreadable: Vec<UndeleteError>,
}

impl Sources<'_, '_> {
    pub(super) fn with_reader<T>(
        &self,
        read: impl AsyncFnOnce(&mut RecordReader<'_>) -> Result<T>,
    ) -> Result<T> {
        self.cluster.with_records(async |records| {
            let keys = &self.cluster.keys.secret_keys;
            read(&mut RecordReader {
                records,
                index: &self.index,
                scope: &self.request.scope,
                keys,
            })
            .await
        })
    }

    pub(super) fn read_records(&mut self, group: &DeletionGroup) -> Result<Candidate> {
        let contents = self.with_reader(async |reader| reader.contents(group).await)?;
        self.compare(Source::Records { group: group.clone(), supplement: None }, contents)
    }

    /// Reads a backup, and compares it with the cluster. Returns `None` if it cannot be read.
    pub(super) fn read_backup(&mut self, backup: &Backup) -> Result<Option<Candidate>> {
        let Some(contents) = self.scan(backup)? else { return Ok(None) };
        self.namespaces.extend(contents.namespaces.iter().cloned());
        self.compare(Source::Backup(backup.clone()), contents).map(Some)
    }

    fn scan(&mut self, backup: &Backup) -> Result<Option<Contents>> {
        let scanned = self.backups.get()?.scan(backup, &self.request.scope);
        Ok(scanned.map_err(|error| self.unreadable.push(error)).ok())
    }

    fn compare(&mut self, source: Source, contents: Contents) -> Result<Candidate> {
        self.cluster.list_types_of(&contents)?;
        let plan = ObjectPlan::new(&contents, &self.request.scope, &self.cluster.live);
        Ok(Candidate { source, contents, plan })
    }

    /// Adds to the chosen source what only that one is worth the time for.
    pub(super) fn complete(&mut self, chosen: &mut Candidate) -> Result<()> {
        let Candidate { source, contents, plan } = chosen;
        match source {
            Source::Records { supplement, .. } => *supplement = self.fill_from_backups(contents)?,
            Source::Backup(_) => self.forget_existing_unreadable(contents)?,
        }

        let scope = &self.request.scope;
        self.cluster.list_types_of(contents)?;
        releases::add_deployed_revisions(contents, self.cluster, scope)?;
        *plan = ObjectPlan::new(contents, scope, &self.cluster.live);

        if !scope.selector.selects_all() {
            let selected = plan.work().chain(&plan.existing);
            let needs: BTreeSet<_> =
                selected.flat_map(|id| contents.objects[id].needs.clone()).collect();
            contents.unreadable.retain(|key, _| needs.contains(key));
        }
        Ok(())
    }

    /// Takes from the backups the keys that were retired since a deletion, and the values for which
    /// the records had no room. Returns the backup with the values that are not in memory.
    fn fill_from_backups(&mut self, contents: &mut Contents) -> Result<Option<Backup>> {
        let mut supplement = None;
        if contents.unreadable.is_empty() {
            return Ok(supplement);
        }

        for backup in self.backups.get()?.newest_first().into_iter().take(SUPPLEMENTS_MAX) {
            let Some(mut in_backup) = self.scan(&backup)? else { continue };
            let keys = &self.backups.get()?.secret_keys;

            for (key, record) in std::mem::take(&mut contents.unreadable) {
                let modified = record.modified;
                contents.add_record(&self.request.scope, keys, &key, record, Relation::Part);
                if contents.unreadable.contains_key(&key)
                    && let Some((id, object)) = in_backup.take(&key)
                    && object.position.revision == modified
                    && (object.manifest.is_some()
                        || *supplement.get_or_insert(backup.clone()) == backup)
                {
                    contents.insert(id, object);
                }
            }
            if contents.unreadable.is_empty() {
                break;
            }
        }
        Ok(supplement)
    }

    /// Drops the unreadable objects of a backup that the cluster does not lack.
    fn forget_existing_unreadable(&self, contents: &mut Contents) -> Result<()> {
        if contents.unreadable.is_empty() {
            return Ok(());
        }
        self.cluster.with_records(async |records| {
            for key in Vec::from_iter(contents.unreadable.keys().cloned()) {
                if records.get(key.clone()).await?.is_some() {
                    contents.unreadable.remove(&key);
                }
            }
            Ok(())
        })
    }

    /// Returns how the existing objects differ from those of a source.
    pub(super) fn differences(
        &mut self,
        candidate: &Candidate,
        state: &VolumeClusterState,
    ) -> Result<Differences> {
        let Candidate { source, contents, plan } = candidate;
        let ids = differences::candidates(contents, plan, &self.cluster.live);
        let mut found = Differences::new();
        self.backups.each_manifest(source.backup(), contents, &ids, &mut |id, stored| {
            let difference = differences::compare(self.cluster, contents, state, id, &stored)?;
            found.extend(difference.map(|difference| (id.clone(), difference)));
            Ok(())
        })?;
        differences::protect_new_data(&mut found, contents);
        Ok(found)
    }
}
