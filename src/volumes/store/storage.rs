//! Stores the files of one repository in restic's default layout, in a directory or in S3.
//!
//! # Invariants
//!
//! - A file is durable and complete under its name when a write returns, or absent. restic orders
//!   its writes so that this keeps a repository usable after any power cut.
//! - No data takes the free space of a disk below its reserve. `card` does that for a card.
//! - Nothing is written to a read-only target, and nothing is deleted there.
//! - No access to the second target blocks for longer than its timeout.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::StatusCode;
use k3s_server_base::env::pieces::{PIECE_BYTES, PieceWriter};
use k3s_server_base::env::{host, small_file};
use k3s_server_base::fix_steps::quoted_path;
use k3s_server_cluster::client::block_on;
use k3s_server_data::backup::s3::BucketError;
use k3s_server_data::backup::s3::objects::ObjectFolder;
use k3s_server_k3s::storage::backup_target;
use k3s_server_settings::config::{S3, is_file_name};
use sha2::{Digest as _, Sha256};

use super::card::CardDirectory;
use super::index_space;
use crate::board::instant::FreeSpace;
use crate::model::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::model::generations;
use crate::model::{repository_names, store_location};
use crate::rules::old_copies::TargetSpace;
use crate::rules::retention::DeletableRepository;
use crate::rules::trial;

/// The size of the largest file. restic is told to make packs of 4 MiB.
pub(super) const FILE_BYTES_MAX: usize = 64 << 20;

/// The share of a disk that data leaves free. Other files may use it, because a pruning has to
/// write an index before it can free space.
const DISK_RESERVE_PERCENT: u64 = 5;

/// The time that the second target gets for one file or listing.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(2);

/// The size of the nonce and the checksum, which every encrypted file has.
const ENCRYPTION_BYTES: u64 = 32;

/// The file that a write goes to before it is renamed. The next write replaces a leftover.
const INCOMING: &str = "incoming";

/// A type of file in a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepositoryFileKind {
    Snapshots,
    Index,
    Data,
    Config,
    Keys,
}

impl RepositoryFileKind {
    /// All kinds, in an order of deletion that leaves a usable repository at every step.
    const ALL: [Self; 5] = [Self::Snapshots, Self::Index, Self::Data, Self::Config, Self::Keys];

    const fn name(self) -> &'static str {
        match self {
            Self::Snapshots => "snapshots",
            Self::Index => "index",
            Self::Data => "data",
            Self::Config => "config",
            Self::Keys => "keys",
        }
    }

    /// Returns the kind of the files in a directory of the REST API.
    pub(super) fn of_directory(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind != Self::Config && kind.name() == name)
    }
}

/// A valid name of a file in a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RepositoryFile {
    pub(super) kind: RepositoryFileKind,
    /// The SHA-256 of the content; empty for the configuration.
    hash: String,
}

const CONFIG: RepositoryFile =
    RepositoryFile { kind: RepositoryFileKind::Config, hash: String::new() };

fn is_hash(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl RepositoryFile {
    /// Parses a path of the REST API.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let Some((directory, hash)) = path.split_once('/') else {
            return (path == RepositoryFileKind::Config.name()).then_some(CONFIG);
        };
        let kind = RepositoryFileKind::of_directory(directory)?;
        if !is_hash(hash) {
            return None;
        }
        Some(Self { kind, hash: hash.to_owned() })
    }

    /// Returns whether this is the right name for a content.
    pub(super) fn is_name_of(&self, content: &[u8]) -> bool {
        self.kind == RepositoryFileKind::Config || hex::encode(Sha256::digest(content)) == self.hash
    }

    pub(super) fn path(&self) -> String {
        match self.kind {
            RepositoryFileKind::Config => self.kind.name().to_owned(),
            RepositoryFileKind::Data => format!("data/{}/{}", &self.hash[..2], self.hash),
            RepositoryFileKind::Snapshots
            | RepositoryFileKind::Index
            | RepositoryFileKind::Keys => {
                format!("{}/{}", self.kind.name(), self.hash)
            }
        }
    }
}

/// The place of a target's repositories. All methods block.
#[derive(Clone)]
pub(super) struct TargetStorage {
    pub(super) place: Place,
    /// Whether the repositories belong to the real cluster, of which this one is a trial.
    pub(super) is_read_only: bool,
}

#[derive(Clone)]
pub(super) enum Place {
    Card(Arc<CardDirectory>),
    Disk(PathBuf),
    S3(Arc<S3>),
}

/// The place of one repository. All methods block.
#[derive(Clone)]
pub(super) struct RepositoryStorage {
    pub(super) target: TargetStorage,
    /// The name of its directory.
    directory: String,
    files: Files,
}

#[derive(Clone)]
enum Files {
    Directory(PathBuf),
    S3(Arc<ObjectFolder>),
}

fn checked(volume: &str) -> Result<&str> {
    let invalid = || VolumeFailure::other(format!("{volume:?} cannot be the name of a repository"));
    is_file_name(volume).then_some(volume).ok_or_else(invalid)
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the conversion of a bucket's errors, which keeps the bucket's reason. `action` ends with
/// the word that "S3" follows.
fn of_bucket(action: &'static str) -> impl Fn(BucketError) -> VolumeFailure {
    move |error| {
        let message = format!("cannot {action} S3: {error}");
        let BucketError::Refused { status, .. } = &error else {
            return VolumeFailure::other(message);
        };

        if error.is_transient() {
            VolumeFailure::other(message)
        } else if *status == StatusCode::RANGE_NOT_SATISFIABLE {
            VolumeFailure::damaged("an object is shorter than it was written")
        } else {
            VolumeFailureKind::Refused.because(message)
        }
    }
}

impl TargetStorage {
    /// Runs an access, and gives it up if the second target does not respond.
    fn access<T: Send + 'static>(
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
    pub(super) fn check(&self, on_card: PathBuf) -> Result<()> {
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

    fn check_changeable(&self) -> Result<()> {
        if self.is_read_only { Err(trial::refusal()) } else { Ok(()) }
    }

    /// Fails if this user or this cluster cannot write to the target. It can still serve a restore.
    pub(super) fn check_writable(&self) -> Result<()> {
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
    pub(super) fn space(&self) -> Result<Option<TargetSpace>> {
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
    pub(super) fn repository(&self, name: &str) -> Result<RepositoryStorage> {
        self.in_directory(&repository_names::directory_of(name, &self.successors(name)?))
    }

    /// Returns the place for a repository that is to succeed a volume's present one.
    pub(super) fn successor(&self, volume: &str) -> Result<RepositoryStorage> {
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
    pub(super) fn listings(&self) -> Result<BTreeMap<String, String>> {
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
    fn snapshots(&self) -> Result<BTreeMap<String, Vec<String>>> {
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

impl RepositoryStorage {
    pub(super) const fn is_on_card(&self) -> bool {
        matches!(self.target.place, Place::Card(_))
    }

    /// Has a card measure this repository again.
    pub(super) fn forget_size(&self) {
        if let Place::Card(card) = &self.target.place {
            card.forget_size(&self.directory);
        }
    }

    fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(Files) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let files = self.files.clone();
        self.target.access(TRANSFER_TIMEOUT, || work(files))
    }

    /// Returns the names and sizes of the files of a kind.
    pub(super) fn list(&self, kind: RepositoryFileKind) -> Result<Vec<(String, u64)>> {
        self.access(move |files| files.list(kind))
    }

    pub(super) fn size(&self, file: RepositoryFile) -> Result<Option<u64>> {
        self.access(move |files| files.size(&file))
    }

    /// Reads at most `length` bytes from an offset on.
    pub(super) fn read(
        &self,
        file: RepositoryFile,
        from: u64,
        length: u64,
    ) -> Result<Option<Vec<u8>>> {
        self.access(move |files| files.read(&file, from, length))
    }

    /// Writes a file. Data has to fit within the limit of a card, or above the reserve of a disk.
    pub(super) fn write(&self, file: RepositoryFile, bytes: Bytes) -> Result<()> {
        if file.kind != RepositoryFileKind::Data {
            return self.write_at_any_level(file, bytes);
        }

        self.target.check_changeable()?;
        let Self { target, directory, .. } = self.clone();
        let written = self.access(move |files| {
            match &target.place {
                Place::Card(card) => card.admit(&directory, bytes.len() as u64)?,
                Place::Disk(top) => check_disk_space(top, bytes.len() as u64)?,
                Place::S3(_) => {}
            }
            files.write(&file, &bytes)
        });
        written.inspect_err(|_| self.forget_size())
    }

    /// Writes a file whatever the free space, as a pruning has to.
    pub(super) fn write_at_any_level(&self, file: RepositoryFile, bytes: Bytes) -> Result<()> {
        self.target.check_changeable()?;
        let written = self.access(move |files| files.write(&file, &bytes));
        self.forget_size();
        written
    }

    pub(super) fn remove(&self, file: RepositoryFile) -> Result<()> {
        self.target.check_changeable()?;
        let place = self.target.place.clone();
        let removed = self.access(move |files| {
            if let (Place::Card(card), Files::Directory(path)) = (&place, &files)
                && file.kind == RepositoryFileKind::Data
            {
                if_found(index_space::replace_with(&card.path, &path.join(file.path())))
                    .cannot("keep space for an index")?;
            }
            files.remove(&file)
        });
        self.forget_size();
        removed
    }

    pub(super) fn is_initialized(&self) -> Result<bool> {
        Ok(self.size(CONFIG)?.is_some())
    }

    /// Returns whether there is a repository, and fails if its configuration or its key is lost. A
    /// new key among the old files would make them unreadable even after the lost file is back.
    pub(super) fn check_exists(&self) -> Result<bool> {
        use RepositoryFileKind::{Data, Index, Keys, Snapshots};
        let Some(config_bytes) = self.size(CONFIG)? else {
            for kind in [Snapshots, Index, Data] {
                if !self.list(kind)?.is_empty() {
                    return Err(VolumeFailure::damaged("its file `config` is missing"));
                }
            }
            return Ok(false);
        };
        if config_bytes <= ENCRYPTION_BYTES {
            return Err(VolumeFailure::damaged("its file `config` is cut off"));
        }

        for (hash, bytes) in self.list(Keys)? {
            let key = RepositoryFile { kind: Keys, hash };
            if bytes > 0 && self.read(key.clone(), 0, bytes)?.is_some_and(|it| key.is_name_of(&it))
            {
                return Ok(true);
            }
        }
        Err(VolumeFailure::damaged("it has no intact key"))
    }

    /// Prepares `restic init`. It removes the key of an interrupted one, which would make restic
    /// refuse, but never a key that protects data.
    pub(super) fn create(&self) -> Result<()> {
        if self.check_exists()? {
            return Ok(());
        }
        self.remove_kind(RepositoryFileKind::Keys)
    }

    fn remove_kind(&self, kind: RepositoryFileKind) -> Result<()> {
        if kind == RepositoryFileKind::Config {
            return self.remove(CONFIG);
        }
        self.list(kind)?
            .into_iter()
            .try_for_each(|(hash, _)| self.remove(RepositoryFile { kind, hash }))
    }

    /// Returns the space that the files take, each in whole blocks.
    pub(super) fn bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for kind in
            RepositoryFileKind::ALL.into_iter().filter(|it| *it != RepositoryFileKind::Config)
        {
            bytes += self.list(kind)?.iter().map(|it| it.1.next_multiple_of(4096)).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Deletes the whole repository.
    pub(super) fn destroy(&self, decision: &DeletableRepository) -> Result<()> {
        self.target.check_changeable()?;
        let snapshots = self.list(RepositoryFileKind::Snapshots)?;
        if !decision.covers(&generations::listing(snapshots.iter().map(|it| &*it.0))) {
            return Err("it has changed since it was last read").cannot("delete a repository");
        }
        RepositoryFileKind::ALL.into_iter().try_for_each(|kind| self.remove_kind(kind))?;
        self.access(|files| {
            let Files::Directory(path) = files else { return Ok(()) };
            if_found(fs::remove_dir_all(&path))
                .map(drop)
                .cannot(format!("remove {}", path.display()))
        })
    }
}

impl Files {
    fn list(&self, kind: RepositoryFileKind) -> Result<Vec<(String, u64)>> {
        let mut files = match self {
            Self::Directory(path) => list_directory(&path.join(kind.name()))
                .cannot(format!("list {}", path.display()))?,
            Self::S3(folder) => {
                folder.list(&format!("{}/", kind.name())).map_err(of_bucket("list"))?
            }
        };
        for (name, _) in &mut files {
            name.drain(..name.rfind('/').map_or(0, |slash| slash + 1));
        }
        files.retain(|(name, _)| is_hash(name));
        Ok(files)
    }

    fn size(&self, file: &RepositoryFile) -> Result<Option<u64>> {
        let name = file.path();
        match self {
            Self::Directory(path) => {
                let found = if_found(fs::metadata(path.join(&name)));
                Ok(found.cannot(format!("inspect {}/{name}", path.display()))?.map(|it| it.len()))
            }
            Self::S3(folder) => {
                let mut found = folder.list(&name).map_err(of_bucket("list"))?.into_iter();
                Ok(found.find(|(key, _)| *key == name).map(|(_, size)| size))
            }
        }
    }

    fn read(&self, file: &RepositoryFile, from: u64, length: u64) -> Result<Option<Vec<u8>>> {
        let length = length.min(FILE_BYTES_MAX as u64);
        match self {
            Self::Directory(path) => {
                let path = path.join(file.path());
                let read = File::open(&path).and_then(|mut file| {
                    let mut bytes = Vec::new();
                    file.seek(SeekFrom::Start(from))?;
                    file.take(length).read_to_end(&mut bytes).map(|_| bytes)
                });
                if_found(read).cannot(format!("read {}", path.display()))
            }
            Self::S3(folder) => {
                folder.read(&file.path(), from, length).map_err(of_bucket("read from"))
            }
        }
    }

    fn write(&self, file: &RepositoryFile, bytes: &[u8]) -> Result<()> {
        match self {
            Self::Directory(path) => write_file(path, file, bytes),
            Self::S3(folder) => folder.write(&file.path(), bytes).map_err(of_bucket("write to")),
        }
    }

    fn remove(&self, file: &RepositoryFile) -> Result<()> {
        match self {
            Self::Directory(path) => {
                let path = path.join(file.path());
                // restic relies on the order of deletions: an index must be gone before its data.
                let sync = |_| host::env().disk.sync_dir(path.parent().unwrap_or(&path));
                let removed = if_found(small_file::withdraw(&path).and_then(sync));
                removed.map(drop).cannot(format!("remove {}", path.display()))
            }
            Self::S3(folder) => folder.remove(&file.path()).map_err(of_bucket("delete from")),
        }
    }
}

fn list_directory(directory: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for entry in if_found(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        match entry.metadata()? {
            found if found.is_dir() => files.extend(list_directory(&entry.path())?),
            found => files.push((entry.file_name().to_string_lossy().into_owned(), found.len())),
        }
    }
    Ok(files)
}

fn disk_space(top: &Path) -> Result<TargetSpace> {
    let space = FreeSpace::of(top).cannot("read the free space")?;
    Ok(TargetSpace { capacity: space.capacity, usable: space.bytes_above(DISK_RESERVE_PERCENT) })
}

fn check_disk_space(top: &Path, bytes: u64) -> Result<()> {
    if bytes <= disk_space(top)?.usable {
        return Ok(());
    }
    let message = format!("{} must keep {DISK_RESERVE_PERCENT} % free", top.display());
    Err(VolumeFailureKind::Full.because(message))
}

fn write_file(repository: &Path, file: &RepositoryFile, bytes: &[u8]) -> Result<()> {
    let written = block_on(write_paced(repository, &file.path(), bytes)).flatten();
    let action = format!("write to {}", repository.display());
    if !written.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull) {
        return written.cannot(action);
    }

    small_file::withdraw(&repository.join(INCOMING)).cannot(&action)?;
    let top = repository.parent().unwrap_or(repository);
    if file.kind == RepositoryFileKind::Index
        && block_on(index_space::write(top, &repository.join(file.path()), bytes)).flatten().is_ok()
    {
        return Ok(());
    }
    Err(VolumeFailureKind::Full.because(format!("{} has no free space", top.display())))
}

/// Writes a file in pieces, and leaves the card idle after each for as long as it took.
async fn write_paced(repository: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let disk = host::env().disk;
    let path = repository.join(name);
    let incoming = repository.join(INCOMING);
    let directory = path.parent().unwrap_or(repository);
    if !directory.exists() {
        disk.create_dir_all(directory)?;
        let parents = directory.ancestors().skip(1);
        let top = repository.parent().unwrap_or(repository);
        parents.take_while(|it| it.starts_with(top)).try_for_each(|it| disk.sync_dir(it))?;
    }
    small_file::withdraw(&incoming)?;
    let mut file = PieceWriter::create(&*disk, &incoming)?;
    for piece in bytes.chunks(PIECE_BYTES) {
        let began = Instant::now();
        file.append(piece).await?;
        thread::sleep(began.elapsed());
    }
    file.finish().await?;
    disk.rename(&incoming, &path)?;
    disk.sync_dir(directory)
}
