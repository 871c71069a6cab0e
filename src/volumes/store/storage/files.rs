//! Lists, reads, writes and removes a repository's files, in a directory or in a bucket.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use http::StatusCode;

use super::FILE_BYTES_MAX;
use super::file_names::{RepositoryFile, RepositoryFileKind, is_hash};
use crate::board::instant::FreeSpace;
use crate::model::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::rules::old_copies::TargetSpace;
use crate::store::index_space;
use k3s_server_base::env::pieces::{PIECE_BYTES, PieceWriter};
use k3s_server_base::env::{host, small_file};
use k3s_server_cluster::client::block_on;
use k3s_server_data::backup::s3::BucketError;
use k3s_server_data::backup::s3::objects::ObjectFolder;

/// The share of a disk that data leaves free. Other files may use it, because a pruning has to
/// write an index before it can free space.
const DISK_RESERVE_PERCENT: u64 = 5;

/// The file that a write goes to before it is renamed. The next write replaces a leftover.
const INCOMING: &str = "incoming";

#[derive(Clone)]
pub(super) enum Files {
    Directory(PathBuf),
    S3(Arc<ObjectFolder>),
}

pub(super) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the conversion of a bucket's errors, which keeps the bucket's reason. `action` ends with
/// the word that "S3" follows.
pub(super) fn of_bucket(action: &'static str) -> impl Fn(BucketError) -> VolumeFailure {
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

impl Files {
    pub(super) fn list(&self, kind: RepositoryFileKind) -> Result<Vec<(String, u64)>> {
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

    pub(super) fn size(&self, file: &RepositoryFile) -> Result<Option<u64>> {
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

    pub(super) fn read(
        &self,
        file: &RepositoryFile,
        from: u64,
        length: u64,
    ) -> Result<Option<Vec<u8>>> {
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

    pub(super) fn write(&self, file: &RepositoryFile, bytes: &[u8]) -> Result<()> {
        match self {
            Self::Directory(path) => write_file(path, file, bytes),
            Self::S3(folder) => folder.write(&file.path(), bytes).map_err(of_bucket("write to")),
        }
    }

    pub(super) fn remove(&self, file: &RepositoryFile) -> Result<()> {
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

pub(super) fn disk_space(top: &Path) -> Result<TargetSpace> {
    let space = FreeSpace::of(top).cannot("read the free space")?;
    Ok(TargetSpace { capacity: space.capacity, usable: space.bytes_above(DISK_RESERVE_PERCENT) })
}

pub(super) fn check_disk_space(top: &Path, bytes: u64) -> Result<()> {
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
