//! Reads a recorded deletion or a backup, and compares it with the cluster.

use std::collections::BTreeSet;

use crate::backups::{Backup, LazyBackups};
use crate::cluster::Cluster;
use crate::contents::{Contents, Relation};
use crate::deletions::RecordReader;
use crate::differences::{self, Differences};
use crate::error::Result;
use crate::plan::ObjectPlan;
use crate::records::client::DeletionIndex;
use crate::records::groups::DeletionGroup;
use crate::releases;
use crate::undeletion::{Request, Source};
use k3s_server_volumes::model::state::VolumeClusterState;

/// The number of backups that are searched for what the records lack.
const SUPPLEMENTS_MAX: usize = 10;

/// A source that has been compared with the cluster.
pub(crate) struct Candidate {
    pub(crate) source: Source,
    pub(crate) contents: Contents,
    pub(crate) plan: ObjectPlan,
}

/// The places that one command can take objects from.
pub(crate) struct Sources<'a, 'b> {
    pub(crate) backups: &'a mut LazyBackups<'b>,
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) request: &'a Request,
    pub(crate) index: DeletionIndex,
    /// The reasons why backups could not be searched for what the records lack.
    pub(crate) unreadable: BTreeSet<String>,
}

impl Sources<'_, '_> {
    pub(crate) fn with_reader<T>(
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

    pub(crate) fn read_records(&mut self, group: &DeletionGroup) -> Result<Candidate> {
        let contents = self.with_reader(async |reader| reader.contents(group).await)?;
        self.compare(Source::Records { group: group.clone(), backup_with_values: None }, contents)
    }

    /// Reads a backup, and compares it with the cluster.
    pub(crate) fn read_backup(&mut self, backup: &Backup) -> Result<Candidate> {
        let contents = self.backups.get()?.scan(backup, &self.request.scope)?;
        self.compare(Source::Backup(backup.clone()), contents)
    }

    fn compare(&mut self, source: Source, contents: Contents) -> Result<Candidate> {
        self.cluster.list_types_of(&contents)?;
        let plan = ObjectPlan::new(&contents, &self.request.scope, &self.cluster.live);
        Ok(Candidate { source, contents, plan })
    }

    /// Adds what takes too long to read for every candidate: the objects that only a backup can
    /// open or supply, and a deployed revision of each Helm release.
    pub(crate) fn complete(&mut self, chosen: &mut Candidate) -> Result<()> {
        let Candidate { source, contents, plan } = chosen;
        match source {
            Source::Records { backup_with_values, .. } => {
                self.open_with_retired_keys(contents)?;
                *backup_with_values = self.take_missing_values(contents)?;
            }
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

    /// Opens the encrypted records with the keys that were retired since their deletion, which only
    /// the backups still have.
    fn open_with_retired_keys(&mut self, contents: &mut Contents) -> Result<()> {
        if !contents.has_locked_records() {
            return Ok(());
        }

        for backup in self.newest_backups()? {
            // Reading a backup adds its keys to the known ones.
            self.scan_if_readable(&backup)?;
            let keys = &self.backups.get()?.secret_keys;
            for (key, record) in std::mem::take(&mut contents.unreadable) {
                contents.add_record(&self.request.scope, keys, &key, record, Relation::Part);
            }
            if !contents.has_locked_records() {
                break;
            }
        }
        Ok(())
    }

    /// Takes the values for which the records had no room from the backups that have them
    /// unchanged. Returns the one backup whose values are not all in memory, and are read again.
    fn take_missing_values(&mut self, contents: &mut Contents) -> Result<Option<Backup>> {
        let mut backup_to_read_again = None;
        if contents.records_without_value().is_empty() {
            return Ok(None);
        }

        for backup in self.newest_backups()? {
            let Some(mut in_backup) = self.scan_if_readable(&backup)? else { continue };
            let may_read_again = backup_to_read_again.is_none();

            for (key, modified) in contents.records_without_value() {
                let Some((id, object)) = in_backup.take(&key) else { continue };
                let is_in_memory = object.manifest.is_some();
                if object.position.revision != modified || !(is_in_memory || may_read_again) {
                    continue;
                }
                if !is_in_memory {
                    backup_to_read_again = Some(backup.clone());
                }
                contents.insert(id, object);
            }
            if contents.records_without_value().is_empty() {
                break;
            }
        }
        Ok(backup_to_read_again)
    }

    fn newest_backups(&mut self) -> Result<Vec<Backup>> {
        let mut backups = self.backups.get()?.newest_first();
        backups.truncate(SUPPLEMENTS_MAX);
        Ok(backups)
    }

    /// Reads a backup, or notes for the preview why it cannot be read.
    fn scan_if_readable(&mut self, backup: &Backup) -> Result<Option<Contents>> {
        match self.backups.get()?.scan(backup, &self.request.scope) {
            Ok(contents) => Ok(Some(contents)),
            Err(error) => {
                self.unreadable.insert(error.text);
                Ok(None)
            }
        }
    }

    /// Drops the unreadable objects of a backup that still exist in the cluster.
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
    pub(crate) fn differences(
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
