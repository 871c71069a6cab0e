//! Replaces the content of a volume's path, and keeps the previous content under another name.
//!
//! An ordinary directory is replaced by renames, so no pod can start on a part of the data. A mount
//! point cannot be renamed, so its entries are moved one by one. Its ancestry records that exchange
//! first. Until the exchange has ended the volume counts as missing, and the next restore ends it.

use std::fs::{self, DirBuilder, File, FileTimes};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags};

use super::ancestry::{self, Ancestry, Exchange, OWN_PREFIX};
use super::directories;
use super::fetch::sync;
use super::location::is_mount_point;
use crate::board::instant;
use crate::model::failure::{Context as _, Result};
use crate::model::protocol::VolumeJob;
use crate::model::records::REPLACED;
use crate::rules::retention::ForgottenDirectory;
use k3s_server_base::hardware;

/// Returns the directory in which a restore is prepared. It is on the volume's file system.
pub(super) fn staging(job: &VolumeJob) -> PathBuf {
    if is_mount_point(job) {
        job.path.join(format!("{OWN_PREFIX}.restoring"))
    } else {
        ancestry::state_directory(job).join(format!("{}.restoring", job.volume))
    }
}

/// Returns an unused path for the present content, or `None` if there is no directory.
pub(super) fn kept_path(job: &VolumeJob) -> Option<PathBuf> {
    if !job.path.exists() {
        return None;
    }

    let name = job.path.file_name()?.display();
    let is_inside = is_mount_point(job);
    let path_at = |second| {
        let time = ancestry::time_in_name(second);
        if is_inside {
            job.path.join(format!("{OWN_PREFIX}{REPLACED}{time}"))
        } else {
            job.path.with_file_name(format!("{name}{REPLACED}{time}"))
        }
    };
    (job.time..).map(path_at).find(|path| !path.exists())
}

/// The content that takes the place of a volume's.
pub(super) struct Replacement<'a> {
    pub(super) directory: &'a Path,
    pub(super) ancestry: Ancestry,
}

/// Moves the present content to `kept`, and puts the replacement in its place. Without a
/// replacement, the previous content does not count as rejected.
pub(super) fn run(
    job: &VolumeJob,
    kept: Option<&Path>,
    replacement: Option<Replacement<'_>>,
) -> Result<()> {
    let previous = Ancestry {
        is_rejected: replacement.is_some(),
        restored_by: None,
        ..Ancestry::read(job, &job.path)
    };

    match kept {
        Some(kept) if kept.starts_with(&job.path) => {
            begin_exchange(job, kept, previous, replacement)?;
            end_exchange(job)
        }
        Some(_) | None => rename_directories(job, kept, previous, replacement),
    }
}

/// Replaces an ordinary directory.
fn rename_directories(
    job: &VolumeJob,
    kept: Option<&Path>,
    previous: Ancestry,
    replacement: Option<Replacement<'_>>,
) -> Result<()> {
    // An ancestry belongs to an inode, so both are right whichever rename a power cut prevents.
    let mut ancestries = Vec::new();
    if let Some(replacement) = &replacement {
        ancestries.push((replacement.directory, replacement.ancestry.clone()));
    }
    if kept.is_some() {
        ancestries.push((job.path.as_path(), previous));
    }
    ancestry::write(job, ancestries)?;

    // A power cut between the renames leaves the volume missing, and its data at `kept`.
    if let Some(kept) = kept {
        rename(&job.path, kept)?;
    }
    if let Some(replacement) = replacement {
        rename(replacement.directory, &job.path)?;
    }
    sync(&ancestry::state_directory(job))
}

/// Records that the entries of a mount point are to be exchanged. It moves none of them.
fn begin_exchange(
    job: &VolumeJob,
    kept: &Path,
    previous: Ancestry,
    replacement: Option<Replacement<'_>>,
) -> Result<()> {
    // A power cut here leaves the volume as it was, with one more empty directory.
    DirBuilder::new().mode(0o700).create(kept).cannot(format!("create {}", kept.display()))?;
    copy_attributes(&job.path, kept)?;
    sync(kept)?;

    // From this write on, the volume counts as missing until the exchange has ended.
    let exchange = Exchange {
        kept: kept.to_owned(),
        source: replacement.as_ref().map(|it| it.directory.to_owned()),
        is_cleared: false,
        result: replacement.map(|it| it.ancestry).unwrap_or_default(),
    };
    let begun = Ancestry { exchange: Some(Box::new(exchange)), ..Ancestry::default() };
    ancestry::write(job, vec![(&job.path, begun), (kept, previous)])
}

/// Ends the exchange of a mount point's entries, if one has begun. It can be repeated after a power
/// cut at any step.
pub(super) fn end_exchange(job: &VolumeJob) -> Result<()> {
    let mut ancestry = Ancestry::read(job, &job.path);
    let Some(mut exchange) = ancestry.exchange.clone() else { return Ok(()) };

    // The record keeps a repetition from taking the new entries for previous ones.
    if !exchange.is_cleared {
        move_entries(&job.path, &exchange.kept, &exchange.kept)?;
        exchange.is_cleared = true;
        ancestry.exchange = Some(exchange.clone());
        ancestry::write(job, vec![(&job.path, ancestry)])?;
    }

    // A source that is gone was moved in completely before a power cut.
    if let Some(source) = &exchange.source
        && source.exists()
    {
        move_into_volume(job, source, &exchange.kept)?;
    }
    ancestry::write(job, vec![(&job.path, exchange.result)])
}

/// Gives a mount point the entries, the owner, the mode and the time of `source`.
fn move_into_volume(job: &VolumeJob, source: &Path, kept: &Path) -> Result<()> {
    // Moving the entries changes this time.
    let modified = fs::metadata(source).and_then(|it| it.modified());
    move_entries(source, &job.path, kept)?;
    copy_attributes(source, &job.path)?;
    // What is left of a restored snapshot goes with the staging directory.
    drop(fs::remove_dir(source));

    let action = format!("set the time of {}", job.path.display());
    let times = FileTimes::new().set_modified(modified.cannot(&action)?);
    File::open(&job.path).cannot(&action)?.set_times(times).cannot(&action)?;
    sync(&job.path)
}

/// Deletes a renamed directory. After a power cut, the next survey deletes the rest.
pub(super) fn delete(job: &VolumeJob, directory: &ForgottenDirectory<'_>) -> Result<()> {
    let path = directory.path();
    let action = format!("remove {}", path.display());
    let resolved = path.canonicalize().cannot(&action)?;
    if Ancestry::read(job, &job.path).exchange.is_some() {
        return Err("an interrupted restore may need it").cannot(action);
    } else if hardware::host_mounts().iter().any(|mount| mount.point.starts_with(&resolved)) {
        return Err("a file system is mounted in it").cannot(action);
    }
    instant::remove_tree(path)?;
    sync(path.parent().unwrap_or(path))
}

/// Moves the app's entries durably. An entry that an app has created at the destination since an
/// interruption goes to `kept`.
fn move_entries(from: &Path, to: &Path, kept: &Path) -> Result<()> {
    let listed = fs::read_dir(from).and_then(|all| all.map(|it| Ok(it?.file_name())).collect());
    let names: Vec<_> = listed.cannot(format!("list {}", from.display()))?;
    let is_used = |path: &Path| fs::symlink_metadata(path).is_ok();
    for name in names.iter().filter(|name| directories::is_data(name)) {
        if is_used(&to.join(name)) {
            let mut others =
                (1_u32..).map(|count| kept.join(format!("{}.{count}", name.display())));
            rename(&to.join(name), &others.find(|it| !is_used(it)).unwrap_or_default())?;
        }
        rename(&from.join(name), &to.join(name))?;
    }
    sync(to)
}

fn copy_attributes(from: &Path, to: &Path) -> Result<()> {
    let copied = fs::metadata(from).and_then(|found| {
        chown(to, Some(found.uid()), Some(found.gid()))?;
        fs::set_permissions(to, found.permissions())
    });
    copied.cannot(format!("set the owner and mode of {}", to.display()))
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    let renamed = rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE);
    renamed.cannot(format!("rename {} to {}", from.display(), to.display()))
}
