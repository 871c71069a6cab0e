//! Checks a target, and finds its repositories.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file_names::{CONFIG, RepositoryFileKind, is_hash};
use super::files::{Files, disk_space, of_bucket};
use super::{Place, RepositoryStorage, TRANSFER_TIMEOUT, TargetStorage};
use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::{generations, repository_names, store_location};
use crate::rules::old_copies::TargetSpace;
use crate::rules::trial;
use k3s_server_base::fix_steps::quoted_path;
use k3s_server_data::backup::s3::objects::ObjectFolder;
use k3s_server_k3s::storage::backup_target;
use k3s_server_settings::config::{S3, is_file_name};

fn checked(volume: &str) -> Result<&str> {
    let invalid = || VolumeFailure::other(format!("{volume:?} cannot be the name of a repository"));
    is_file_name(volume).then_some(volume).ok_or_else(invalid)
}

impl TargetStorage {
    /// Runs an access, and gives it up if the second target does not respond.
    pub(super) fn access<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let name = match &self.place {
            Place::Card(_) => return work(),
            Place::Disk(path) => path,
            Place::S3(_) => Path::new("S3"),
        };
        let timed_out = |_| VolumeFailure::other(format!("{} is not responding", name.display()));
        backup_target::call(name, timeout, || Ok(work())).map_err(timed_out)?
    }

    /// Fails if the target does not respond, or is a disk that is not mounted, whose mount point is
    /// then on the card. `on_card` is a directory of that card.
    pub(in crate::store) fn check(&self, on_card: PathBuf) -> Result<()> {
        let target = self.clone();
        self.access(backup_target::TIMEOUT, move || {
            let Place::Disk(directory) = &target.place else {
                return target.in_directory("any")?.files.size(&CONFIG).map(drop);
            };
            let action = format!("use {}", directory.display());
            backup_target::check_mounted(directory).cannot(&action)?;
            let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).cannot(&action);
            if [device(&on_card)?, device(Path::new("/"))?].contains(&device(directory)?) {
                return Err("it is on the server's card, not on a disk").cannot(action);
            }
            // Unlike the attributes above, a NAS cannot serve these from the cache.
            rustix::fs::statvfs(directory).map(drop).cannot(action)
        })
    }

    pub(super) fn check_changeable(&self) -> Result<()> {
        if self.is_read_only { Err(trial::refusal()) } else { Ok(()) }
    }

    /// Fails if this user or this cluster cannot write to the target. It can still serve a restore.
    pub(in crate::store) fn check_writable(&self) -> Result<()> {
        self.check_changeable()?;
        let Place::Disk(directory) = self.place.clone() else { return Ok(()) };
        self.access(backup_target::TIMEOUT, move || {
            let writable = rustix::fs::access(&directory, rustix::fs::Access::WRITE_OK);
            let action = format!("write to {} as the user k3s-server", directory.display());
            match writable {
                Err(rustix::io::Errno::ACCESS) => writable.cannot(action).map_err(|failure| {
                    failure.with_fix(format!(
                        "give that user a directory of its own, or this one: run `chown \
                         k3s-server: {}` on the board with the disk, and then `k3s-server volume \
                         backup`",
                        quoted_path(&directory)
                    ))
                }),
                _ => writable.cannot(action),
            }
        })
    }

    /// Returns the space of a card or a disk; `None` for a bucket.
    pub(in crate::store) fn space(&self) -> Result<Option<TargetSpace>> {
        match self.place.clone() {
            Place::Card(card) => {
                let space = card.space()?;
                Ok(Some(TargetSpace { capacity: space.capacity, usable: space.usable() }))
            }
            Place::Disk(top) => {
                self.access(backup_target::TIMEOUT, move || disk_space(&top).map(Some))
            }
            Place::S3(_) => Ok(None),
        }
    }

    /// Returns the place of the repository with this name.
    pub(in crate::store) fn repository(&self, name: &str) -> Result<RepositoryStorage> {
        self.in_directory(&repository_names::directory_of(name, &self.successors(name)?))
    }

    /// Returns the place for a repository that is to succeed a volume's present one.
    pub(in crate::store) fn successor(&self, volume: &str) -> Result<RepositoryStorage> {
        let successors = self.successors(volume)?;
        self.in_directory(&repository_names::directory_of_successor(volume, &successors))
    }

    /// Returns the directories of the repositories that have succeeded a volume's first one.
    fn successors(&self, volume: &str) -> Result<Vec<String>> {
        let prefix = repository_names::prefix_of_successors(checked(volume)?);
        let target = self.clone();
        self.access(TRANSFER_TIMEOUT, move || {
            let mut directories = match &target.place {
                Place::Card(card) => directories_in(&card.path)?,
                Place::Disk(top) => directories_in(top)?,
                Place::S3(s3) => {
                    let keys = ObjectFolder::open(s3, "volumes").and_then(|it| it.list(&prefix));
                    let keys = keys.map_err(of_bucket("list"))?;
                    keys.iter()
                        .filter_map(|(key, _)| Some(key.split_once('/')?.0.to_owned()))
                        .collect()
                }
            };
            directories.retain(|name| name.starts_with(&prefix));
            Ok(directories)
        })
    }

    /// Returns the place of the repository in a directory, without an access.
    fn in_directory(&self, name: &str) -> Result<RepositoryStorage> {
        let name = checked(name)?;
        let files = match &self.place {
            Place::Card(card) => Files::Directory(card.path.join(name)),
            Place::Disk(top) => Files::Directory(top.join(name)),
            Place::S3(s3) => Files::S3(
                ObjectFolder::open(s3, &format!("volumes/{name}")).cannot("use S3")?.into(),
            ),
        };
        Ok(RepositoryStorage { target: self.clone(), directory: name.to_owned(), files })
    }

    /// Returns the digest of the snapshots of everything that may be a repository, by its name.
    pub(in crate::store) fn listings(&self) -> Result<BTreeMap<String, String>> {
        let target = self.clone();
        let mut snapshots = self.access(TRANSFER_TIMEOUT, move || target.snapshots())?;
        snapshots.retain(|name, _| is_file_name(name));
        let directories: Vec<_> = snapshots.keys().cloned().collect();

        let mut listings = BTreeMap::new();
        for (directory, ids) in snapshots {
            let name = repository_names::name_of(&directory, &directories);
            listings.insert(name, generations::listing(ids.iter().map(String::as_str)));
        }
        Ok(listings)
    }

    /// Returns the ids of the snapshots in each directory.
    pub(super) fn snapshots(&self) -> Result<BTreeMap<String, Vec<String>>> {
        match &self.place {
            Place::Card(card) => snapshots_below(&card.path),
            Place::Disk(top) => snapshots_below(top),
            Place::S3(s3) => snapshots_in_bucket(s3),
        }
    }
}

fn directories_in(top: &Path) -> Result<Vec<String>> {
    store_location::directories_in(top).cannot(format!("list {}", top.display()))
}

fn snapshots_below(top: &Path) -> Result<BTreeMap<String, Vec<String>>> {
    let mut snapshots = BTreeMap::new();
    for name in directories_in(top)? {
        let files = Files::Directory(top.join(&name)).list(RepositoryFileKind::Snapshots);
        // A name that is no hash stands for the unreadable content.
        let files = files.unwrap_or_else(|_| vec![("unknown".to_owned(), 0)]);
        snapshots.insert(name, files.into_iter().map(|(id, _)| id).collect());
    }
    Ok(snapshots)
}

fn snapshots_in_bucket(s3: &S3) -> Result<BTreeMap<String, Vec<String>>> {
    let keys = ObjectFolder::open(s3, "volumes").and_then(|it| it.list(""));
    let keys = keys.map_err(of_bucket("list"))?;

    let mut snapshots = BTreeMap::<String, Vec<String>>::new();
    for (name, file) in keys.iter().filter_map(|(key, _)| key.split_once('/')) {
        let id = file.strip_prefix("snapshots/").filter(|id| is_hash(id));
        snapshots.entry(name.to_owned()).or_default().extend(id.map(str::to_owned));
    }
    Ok(snapshots)
}
