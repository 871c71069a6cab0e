//! Writes a path of a generation into the directory that the operator has named.
//!
//! restic writes into a subdirectory, from a sandbox that has nothing else. The files get their
//! final names only when all are complete.

use std::cell::{Cell, RefCell};
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{CWD, RenameFlags};

use super::fetch;
use super::open_generation::OpenGeneration;
use crate::failure::{Context as _, Result, VolumeFailure};
use crate::instant::{self, FreeSpace, VOLUME};
use crate::restore::search::VolumePath;
use k3s_server_appliance::conditions::formatting::size;
use k3s_server_base::limits::nearly_full_below;

/// The name of the subdirectory. No copy has such a name at its top.
const STAGING: &str = ".k3s-server.partial";

const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// A directory that was found to be empty or missing.
pub(super) struct Destination {
    path: PathBuf,
    exists: bool,
}

impl Destination {
    pub(super) fn check(path: &Path) -> Result<Self> {
        let action = format!("write to {}", path.display());
        let refusal = |cause: &str| {
            VolumeFailure::other(format!("cannot {action}: {cause}"))
                .with_fix("give --into a new or empty directory whose parent exists")
        };

        // A trailing slash would make the next call follow a link.
        let path: PathBuf = std::path::absolute(path).cannot(&action)?.components().collect();
        let exists = match fs::symlink_metadata(&path) {
            Ok(found) if found.is_symlink() => return Err(refusal("it is a symbolic link")),
            Ok(found) if !found.is_dir() => return Err(refusal("it is not a directory")),
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(refusal(&error.to_string())),
        };

        if !exists && !path.parent().is_some_and(Path::is_dir) {
            return Err(refusal("its parent does not exist"));
        }
        if exists && let Some(entry) = fs::read_dir(&path).cannot(&action)?.next() {
            let name = entry.cannot(&action)?.file_name();
            return Err(refusal(&format!("it already contains {}", name.display())));
        }
        Ok(Self { path, exists })
    }

    /// Restores a path below this directory. A failure leaves the directory as it was found.
    pub(super) fn fill(
        &self,
        generation: &OpenGeneration<'_>,
        path: &VolumePath,
        print: &mut dyn FnMut(&str),
    ) -> Result<()> {
        // Only root may enter, because the volume's own parents have kept other users out.
        let create = |directory: &Path| {
            let created = DirBuilder::new().mode(0o700).create(directory);
            created.cannot(format!("create {}", directory.display()))
        };
        let staging = self.path.join(STAGING);
        if !self.exists {
            create(&self.path)?;
        }
        create(&staging)?;

        let written = write(generation, path, &staging, print).and_then(|()| self.take(&staging));
        let removed = instant::remove_tree(&staging);
        if written.is_err() && !self.exists {
            // The first failure is the one to report.
            fs::remove_dir(&self.path).unwrap_or_default();
        }
        written.and(removed)?;
        fetch::sync(&self.path)
    }

    /// Moves the restored entries out of the subdirectory, and replaces nothing.
    fn take(&self, staging: &Path) -> Result<()> {
        let action = format!("move the files to {}", self.path.display());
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

fn write(
    generation: &OpenGeneration<'_>,
    path: &VolumePath,
    staging: &Path,
    print: &mut dyn FnMut(&str),
) -> Result<()> {
    let free_space = || FreeSpace::of(staging).cannot("read the free space");
    let before = free_space()?;
    let reserve = (nearly_full_below(before.capacity) * 100).div_ceil(before.capacity.max(1));

    let (selection, needs) = generation.select(path, staging)?;
    fetch::check_space(staging, needs, reserve).map_err(|failure| {
        failure.with_fix("name a smaller path, or a directory on another disk")
    })?;

    let print = RefCell::new(print);
    let printed_at = Cell::new(Instant::now());
    let watch = || {
        if printed_at.get().elapsed() >= PROGRESS_EVERY {
            printed_at.set(Instant::now());
            // restic before 0.16 reports no progress, but the disk shows it.
            let taken = before.bytes_above(0).saturating_sub(free_space()?.bytes_above(0));
            let done = size(taken.min(needs.bytes));
            print.borrow_mut()(&format!("about {done} of {} written", size(needs.bytes)));
        }
        fetch::check_not_filling(staging, reserve)
    };
    fetch::restore_snapshots(generation.restic, &generation.stored, &selection, staging, &watch)
}
