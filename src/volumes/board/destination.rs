//! Writes a path of a generation into the directory that the operator has named.
//!
//! restic writes into a subdirectory, from a sandbox that has nothing else. The files get their
//! final names only when all are complete.
//!
//! Root works on the directory by its path for minutes. So that path must not lead through a
//! directory that a pod or another user can change, who could put a link in its place.

use std::cell::RefCell;
use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, RenameFlags};

use super::fetch;
use super::open_generation::OpenGeneration;
use crate::board::instant::{self, FreeSpace};
use crate::model::card_space;
use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::snapshot_paths::VOLUME;
use crate::model::state::Volume;
use crate::rules::restore::search::VolumePath;
use k3s_server_base::formatting::size;
use k3s_server_base::hardware;

/// The name of the subdirectory. No copy has such a name at its top.
const STAGING: &str = ".k3s-server.partial";

const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// The time after which the path of a volume counts as unreachable.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The share of its disk that a small fetch leaves free.
const SMALL_RESERVE_PERCENT: u64 = 2;

/// A directory that was found to be empty or missing.
pub(super) struct Destination {
    path: PathBuf,
    exists: bool,
}

/// The bits of a mode that let the group and all others write.
const GROUP_WRITES: u32 = 0o020;
const OTHERS_WRITE: u32 = 0o002;

/// The bit of a mode with which only an entry's owner can replace it, as in `/tmp`.
const STICKY: u32 = 0o1000;

/// Returns whether an id is root's, or that of the operator in this variable of sudo.
fn is_trusted(id: u32, variable: &str) -> bool {
    id == 0 || std::env::var(variable).is_ok_and(|text| text == id.to_string())
}

/// Returns whether only root and the operator can change a directory's entries.
fn is_private(directory: &Metadata) -> bool {
    let is_group_harmless =
        directory.mode() & GROUP_WRITES == 0 || is_trusted(directory.gid(), "SUDO_GID");
    let can_others_write = directory.mode() & OTHERS_WRITE != 0;
    is_trusted(directory.uid(), "SUDO_UID") && is_group_harmless && !can_others_write
}

/// Returns whether only root and the operator can replace their directories in this parent.
fn is_safe_parent(parent: &Metadata) -> bool {
    is_private(parent) || (parent.uid() == 0 && parent.mode() & STICKY != 0)
}

/// Returns the volume whose directory contains a resolved path, even if a link leads to it.
fn volume_containing<'a>(path: &Path, volumes: &[&'a Volume]) -> Option<&'a Volume> {
    // A volume may be on an NFS server that is off, where its thread blocks until the command ends.
    let (sender, resolved) = mpsc::channel();
    for (index, volume) in volumes.iter().enumerate() {
        let (sender, directory) = (sender.clone(), volume.path.clone());
        thread::spawn(move || sender.send((index, fs::canonicalize(directory))));
    }
    drop(sender);

    while let Ok((index, directory)) = resolved.recv_timeout(RESOLVE_TIMEOUT) {
        if directory.is_ok_and(|directory| path.starts_with(directory)) {
            return Some(volumes[index]);
        }
    }
    None
}

impl Destination {
    /// Checks a directory. The pods of this board's `volumes` may have the id of root or of the
    /// operator.
    pub(super) fn check<'a>(
        named: &Path,
        volumes: impl Iterator<Item = &'a Volume>,
    ) -> Result<Self> {
        let action = format!("write to {}", named.display());
        let refusal = |cause: &str| {
            VolumeFailure::other(format!("cannot {action}: {cause}")).with_fix(
                "give --into a new or empty directory, such as one in your home directory or in \
                 /var/tmp",
            )
        };

        let absolute = std::path::absolute(named).cannot(&action)?;
        let Some((parent, name)) = absolute.parent().zip(absolute.file_name()) else {
            return Err(refusal("it has no name of its own"));
        };
        let parent = fs::canonicalize(parent)
            .map_err(|error| refusal(&format!("cannot find its parent: {error}")))?;
        let path = parent.join(name);
        let volumes: Vec<_> = volumes.filter(|volume| volume.path.is_absolute()).collect();
        let contains_it = |top: &Path| path.starts_with(top) || absolute.starts_with(top);
        let by_name = volumes.iter().copied().find(|volume| contains_it(&volume.path));
        if let Some(volume) = by_name.or_else(|| volume_containing(&path, &volumes)) {
            return Err(refusal(&format!("the pods of {} can change it", volume.claim)));
        }

        let device = fs::metadata(&parent).cannot(&action)?.dev();
        for ancestor in parent.ancestors() {
            let metadata = fs::symlink_metadata(ancestor).cannot(&action)?;
            if !is_safe_parent(&metadata) {
                return Err(refusal(&format!("other users can change {}", ancestor.display())));
            }
            // Debian 13 lets /tmp take half of a board's memory.
            let is_temporary = metadata.mode() & STICKY != 0 && metadata.dev() == device;
            if is_temporary && hardware::is_volatile(ancestor) {
                return Err(refusal(&format!("{} is in memory", ancestor.display())));
            }
        }

        let exists = match fs::symlink_metadata(&path) {
            Ok(found) if found.is_symlink() => return Err(refusal("it is a symbolic link")),
            Ok(found) if !found.is_dir() => return Err(refusal("it is not a directory")),
            Ok(found) if !is_private(&found) => return Err(refusal("other users can change it")),
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(refusal(&error.to_string())),
        };
        if exists && let Some(entry) = fs::read_dir(&path).cannot(&action)?.next() {
            let name = entry.cannot(&action)?.file_name();
            return Err(refusal(&format!("it already contains {}", name.display())));
        }
        Ok(Self { path, exists })
    }

    /// Restores a path below this directory. If restic fails, none of its files stay.
    pub(super) fn fill(
        &self,
        generation: &OpenGeneration<'_>,
        path: &VolumePath,
        print: &mut dyn FnMut(&str),
    ) -> Result<()> {
        let action = format!("write to {}", self.path.display());
        let create = |directory: &Path| DirBuilder::new().mode(0o700).create(directory);
        if !self.exists {
            create(&self.path).cannot(&action)?;
        }
        let staging = self.path.join(STAGING);
        create(&staging).cannot(&action)?;

        let written = write(generation, path, &staging, print).and_then(|()| self.take(&staging));
        if let Err(failure) = written {
            // This failure is the one to report, and not one of the cleanup.
            instant::remove_tree(&staging).unwrap_or_default();
            if !self.exists {
                fs::remove_dir(&self.path).unwrap_or_default();
            }
            return Err(failure);
        }

        instant::remove_tree(&staging)?;
        fetch::sync(&self.path)
    }

    /// Moves the restored entries out of the subdirectory, and replaces nothing.
    fn take(&self, staging: &Path) -> Result<()> {
        let action = format!("move the files to {}", self.path.display());
        // The volume's own parents have kept other users from its files, which may be setuid.
        fs::set_permissions(&self.path, Permissions::from_mode(0o700)).cannot(&action)?;

        for entry in fs::read_dir(staging.join(VOLUME)).cannot(&action)? {
            let entry = entry.cannot(&action)?;
            let to = self.path.join(entry.file_name());
            match rustix::fs::renameat_with(CWD, entry.path(), CWD, &to, RenameFlags::NOREPLACE) {
                // NFS does not know the flag.
                Err(rustix::io::Errno::INVAL) => fs::rename(entry.path(), &to).cannot(&action)?,
                renamed => renamed.cannot(&action)?,
            }
        }
        Ok(())
    }
}

fn free_bytes(directory: &Path) -> Result<u64> {
    Ok(FreeSpace::of(directory).cannot("read the free space")?.bytes_above(0))
}

/// The progress of a restore. restic before 0.16 reports none, but the disk's free space shows it.
struct Progress<'a> {
    print: &'a mut dyn FnMut(&str),
    printed_at: Instant,
    free_before: u64,
    total_bytes: u64,
}

impl Progress<'_> {
    fn print_if_due(&mut self, staging: &Path) -> Result<()> {
        if self.printed_at.elapsed() < PROGRESS_EVERY {
            return Ok(());
        }

        self.printed_at = Instant::now();
        let taken = self.free_before.saturating_sub(free_bytes(staging)?);
        let done = size(taken.min(self.total_bytes));
        (self.print)(&format!("about {done} of {} written", size(self.total_bytes)));
        Ok(())
    }
}

/// Returns the share of a disk that must stay free. A card deletes old copies to regain its
/// reserve, so only a fetch of at most a thousandth of the disk may use that.
const fn reserve_percent(bytes: u64, capacity: u64) -> u64 {
    if bytes <= capacity / 1_000 { SMALL_RESERVE_PERCENT } else { card_space::RESERVE_PERCENT }
}

fn write(
    generation: &OpenGeneration<'_>,
    path: &VolumePath,
    staging: &Path,
    print: &mut dyn FnMut(&str),
) -> Result<()> {
    let (selection, needs) = generation.select(path, staging)?;
    let capacity = FreeSpace::of(staging).cannot("read the free space")?.capacity;
    let reserve = reserve_percent(needs.bytes, capacity);
    fetch::check_space(staging, needs, reserve).map_err(|failure| {
        failure.with_fix("name a smaller path, or a directory on another disk")
    })?;

    let progress = RefCell::new(Progress {
        print,
        printed_at: Instant::now(),
        free_before: free_bytes(staging)?,
        total_bytes: needs.bytes,
    });
    let watch = || {
        progress.borrow_mut().print_if_due(staging)?;
        fetch::check_not_filling(staging, reserve)
    };
    fetch::restore_snapshots(generation.restic, &generation.stored, &selection, staging, &watch)
}
