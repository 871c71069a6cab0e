//! Copies the files of volumes into their repositories, as they were at one instant.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::ancestry;
use super::client::JobLink;
use super::fetch::RESERVE_PERCENT;
use super::restic::{Restic, SandboxAccess};
use crate::board::instant::{
    self, BaseReuse, Capture, Excludes, FreeSpace, Pods, StagedChanges, TreeScan,
};
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::generations::{self, BASE_TAG, ResticSnapshot};
use crate::model::protocol::{BackupTask, SessionRequest};
use crate::model::snapshot_paths::VOLUME;
use crate::rules::retention::DeletableSnapshots;
use k3s_server_base::formatting::size;

/// The passes of one attempt. A pass is repeated if what changed meanwhile cannot be staged. The
/// next one reads only that, so less changes.
const PASSES: u32 = 3;

/// The seconds after which every file is read again, whatever its stamp says.
const FULL_READ_EVERY: i64 = 14 * 86_400;

/// The host name of all snapshots. A constant keeps them in one group when a volume moves.
pub(super) const HOST: &str = "--host=k3s-server";

/// One line of the output of `restic backup --json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct BackupMessage {
    snapshot_id: String,
    bytes_done: u64,
    total_bytes: u64,
    total_files_processed: u64,
}

/// A base snapshot that the next pass can take unchanged files from.
#[derive(Clone)]
struct Parent {
    id: String,
    unverified: Option<(i64, i64)>,
    /// The identity of the mount in which its stamps were taken.
    mount: String,
    /// The time at which every file was last read.
    read: i64,
}

impl Parent {
    /// Returns the base of the newest generation, unless an agent without these tags has made it.
    fn newest(snapshots: &[ResticSnapshot]) -> Option<Self> {
        let newest = generations::complete(snapshots).pop()?;
        let changes = snapshots.iter().find(|snapshot| snapshot.id == newest.changes)?;
        Some(Self {
            id: newest.generation.id,
            unverified: newest.unverified,
            mount: changes.value("mount")?.to_owned(),
            read: changes.value("read")?.parse().ok()?,
        })
    }

    /// Returns whether a file with the same stamp as in this base can be assumed to be the same.
    fn is_trusted(&self, mount: &str, now: i64) -> bool {
        self.mount == mount && (0..FULL_READ_EVERY).contains(&now.saturating_sub(self.read))
    }
}

/// One volume with its open repository.
pub(super) struct VolumeCopy<'a> {
    pub(super) link: &'a JobLink<'a>,
    pub(super) task: &'a BackupTask,
    pub(super) restic: Restic,
    /// The snapshots that the repository holds now.
    pub(super) snapshots: Vec<ResticSnapshot>,
    /// Whether an empty directory is refused.
    pub(super) had_data: bool,
    /// What the operator should know about the copy.
    pub(super) notes: Vec<String>,
    parent: Option<Parent>,
}

/// A copy that only lacks the snapshot which commits it.
pub(super) struct Copied {
    /// The short id of the base snapshot.
    pub(super) id: String,
    /// The total size of the files.
    pub(super) bytes: u64,
    /// Whether the files may be from different instants.
    pub(super) is_unverified: bool,
    /// The range of the ctimes of those files in the base whose content is not verified.
    pub(super) unverified_ctimes: Option<(i64, i64)>,
}

/// Copies volumes, and returns one result for each. `describe` receives the index of a volume
/// before its copy is committed, and returns the tags that make the copy a generation.
pub(super) fn run(
    volumes: &mut [VolumeCopy<'_>],
    describe: &mut dyn FnMut(usize, &Copied) -> Result<Vec<String>>,
) -> Vec<Result<()>> {
    let mut results = vec![Ok(()); volumes.len()];
    for pass in 1..=PASSES {
        let mut bases = Vec::new();
        let mut captures = Vec::new();
        for (index, volume) in volumes.iter_mut().enumerate() {
            match results[index].clone().and_then(|()| volume.read_base(pass)) {
                Ok((base, capture)) => {
                    bases.push((index, base));
                    captures.push(capture);
                }
                Err(failure) => results[index] = Err(failure),
            }
        }
        let Some(outcome) = stage(volumes, &mut captures, pass).transpose() else { continue };
        for ((index, base), capture) in bases.into_iter().zip(captures) {
            results[index] = outcome.clone().and_then(|Staged { is_unverified, note }| {
                volumes[index].notes.extend(note);
                volumes[index].commit(capture, base, is_unverified, &mut |it| describe(index, it))
            });
        }
        break;
    }
    results
}

/// The outcome of staging the changes of a pass.
#[derive(Clone)]
struct Staged {
    is_unverified: bool,
    note: Option<String>,
}

/// Stages the changes of all volumes. Returns `None` if the pass has to be repeated.
fn stage(
    volumes: &[VolumeCopy<'_>],
    captures: &mut [Capture],
    pass: u32,
) -> Result<Option<Staged>> {
    let Some(first) = volumes.first() else { return Ok(None) };
    let pods = Pods {
        uids: volumes.iter().flat_map(|volume| volume.task.options.pod_uids.clone()).collect(),
        is_pause_forbidden: volumes.iter().any(|volume| volume.task.options.is_pause_forbidden),
        scratch: first.link.scratch,
    };

    let cause = match instant::find_instant(captures, &pods) {
        Ok(pauses) => {
            let note = describe_pauses(&pauses);
            return Ok(Some(Staged { is_unverified: false, note }));
        }
        Err(failure) if is_inconsistent(&failure) => failure,
        Err(failure) => return Err(failure),
    };

    // No instant was found, so the files are staged as they are, for an unverified generation.
    for capture in captures {
        match capture.check_names().and_then(|()| capture.read_unverified()) {
            Err(failure) if is_inconsistent(&failure) && pass < PASSES => {
                tracing::info!("{}: pass {pass} is repeated: {failure}", first.link.job.claim);
                return Ok(None);
            }
            Err(failure) if is_inconsistent(&failure) => capture.keep_only_base()?,
            read => read?,
        }
    }
    Ok(Some(Staged { is_unverified: true, note: Some(cause.message) }))
}

fn is_inconsistent(failure: &VolumeFailure) -> bool {
    failure.kind == VolumeFailureKind::Inconsistent
}

fn describe_pauses(pauses: &[Duration]) -> Option<String> {
    if pauses.is_empty() {
        return None;
    }
    let durations: Vec<_> = pauses.iter().map(|it| format!("{} ms", it.as_millis())).collect();
    Some(format!("the app was paused for {}", durations.join(" and ")))
}

impl<'a> VolumeCopy<'a> {
    /// Opens the repository of a job, without writing to it yet.
    pub(super) fn open(
        link: &'a JobLink<'a>,
        task: &'a BackupTask,
        request: &SessionRequest,
    ) -> Result<Self> {
        instant::remove_abandoned_stages(&ancestry::state_directory(link.job))?;
        let restic = Restic::open(link, request)?;
        let mut snapshots = Vec::new();
        if restic.facts().is_initialized {
            snapshots = restic.snapshots().inspect_err(|_| restic.discard_cache())?;
        }

        let parent = Parent::newest(&snapshots);
        Ok(Self { link, task, restic, snapshots, had_data: false, notes: Vec::new(), parent })
    }

    fn stage_directory(&self) -> PathBuf {
        instant::stage_directory(&ancestry::state_directory(self.link.job), &self.link.job.volume)
    }

    fn refuse_empty(&self, bytes: u64) -> Result<()> {
        if self.had_data && bytes == 0 {
            let message = format!("{} is empty", self.link.job.path.display());
            return Err(VolumeFailureKind::Diverged.because(message));
        }
        Ok(())
    }

    /// Stores the live directory as a base snapshot, and compares that with the directory.
    fn read_base(&mut self, pass: u32) -> Result<(Parent, Capture)> {
        let job = self.link.job;
        let stage = self.stage_directory();
        let mount = instant::mount_identity(&job.path)?;

        let excludes = Excludes::new(&self.task.options.excludes);
        let mut left_out: Vec<_> = excludes.for_restic().collect();
        let mut scan = TreeScan::take(&job.path, excludes)?;
        self.refuse_empty(scan.bytes())?;
        scan.settle()?;
        left_out.extend(scan.staged_anyway(&stage));

        let mut reuse_option = "--force".to_owned();
        let mut fully_read_at = job.time;
        // The last pass leaves no file out, because it may have to serve without any changes.
        if let Some(parent) = &self.parent
            && parent.is_trusted(&mount, job.time)
            && let BaseReuse::Except(suspects) = scan.reuse(parent.unverified)
            && (suspects.is_empty() || pass < PASSES)
        {
            left_out.extend(suspects);
            reuse_option = format!("--parent={}", parent.id);
            fully_read_at = parent.read;
        }

        let id = self.store_base(pass, &left_out, reuse_option)?;
        self.restic.list(&id, &mut |node| scan.compare(&node))?;

        let base = Parent { id, unverified: scan.unverified, mount, read: fully_read_at };
        self.parent = Some(base.clone());
        Ok((base, Capture::new(scan, &stage)?))
    }

    /// Runs restic on the live directory, without the paths that match the patterns `left_out`.
    /// Returns the short id of the snapshot.
    fn store_base(
        &mut self,
        pass: u32,
        left_out: &[String],
        reuse_option: String,
    ) -> Result<String> {
        let link = self.link;
        let top = format!("/{VOLUME}");
        let excludes = left_out.iter().map(|pattern| format!("--exclude={pattern}"));
        let options: Vec<_> = excludes.chain([reuse_option, top.clone()]).collect();

        let access = SandboxAccess::Read(&link.job.path, &top);
        let summary = self.snapshot(access, &[BASE_TAG.to_owned()], &options, &mut |message| {
            let done = size(message.bytes_done);
            let total = size(message.total_bytes);
            link.step(format!("pass {pass}: {done} of {total}")).map(drop)
        })?;
        Ok(summary.snapshot_id.chars().take(8).collect())
    }

    /// Stores the changes with the tags that make them a generation.
    fn commit(
        &mut self,
        capture: Capture,
        base: Parent,
        is_unverified: bool,
        describe: &mut dyn FnMut(&Copied) -> Result<Vec<String>>,
    ) -> Result<()> {
        let changes = capture.write()?;
        let StagedChanges { directory, names, files, inventory, .. } = &changes;
        self.refuse_empty(inventory.bytes)?;

        let mut tags = describe(&Copied {
            id: base.id,
            bytes: inventory.bytes,
            is_unverified,
            unverified_ctimes: base.unverified,
        })?;
        tags.extend([
            format!("mount={}", base.mount),
            format!("read={}", base.read),
            format!("space={}", inventory.space),
            format!("inodes={}", inventory.inodes),
            format!("sparse={}", inventory.sparse.len()),
        ]);

        self.link.step("storing the files that changed meanwhile")?;
        let options = names.iter().map(|name| format!("/{name}"));
        let options: Vec<_> = options.chain(["--force".to_owned()]).collect();
        let access = SandboxAccess::ReadEntries(directory, names);
        let summary = self.snapshot(access, &tags, &options, &mut |_| Ok(()))?;
        if summary.total_files_processed != *files {
            self.snapshots.pop();
            self.restic.run(SandboxAccess::Nothing, &["forget", &summary.snapshot_id])?;
            return Err(VolumeFailure::other("restic did not store all of the changed files"));
        }

        self.notes.extend(inventory.losses(self.restic.minor_version()));
        let capacity = FreeSpace::of(&self.link.job.path).map_or(u64::MAX, |it| it.capacity);
        if inventory.space > capacity / 100 * (100 - RESERVE_PERCENT) {
            let note =
                format!("a restore leaves {RESERVE_PERCENT} % free, and needs a larger disk");
            self.notes.push(note);
        }

        tracing::info!("{}: staging wrote {}", self.link.job.claim, size(changes.written()));
        changes.finish()
    }

    fn snapshot(
        &mut self,
        access: SandboxAccess<'_>,
        tags: &[String],
        options: &[String],
        progress: &mut dyn FnMut(&BackupMessage) -> Result<()>,
    ) -> Result<BackupMessage> {
        let tag_option = format!("--tag={}", tags.join(","));
        let mut arguments = vec!["backup", "--json", HOST, &tag_option];
        arguments.extend(options.iter().map(String::as_str));
        let mut summary = None;
        self.restic.stream(access, &arguments, &mut |line| {
            match serde_json::from_str::<BackupMessage>(line).unwrap_or_default() {
                message if !message.snapshot_id.is_empty() => summary = Some(message),
                message if message.bytes_done > 0 => progress(&message)?,
                _ => {}
            }
            Ok(())
        })?;
        let summary = summary.ok_or_else(|| VolumeFailure::other("restic reported no snapshot"))?;
        self.snapshots
            .push(ResticSnapshot { id: summary.snapshot_id.clone(), tags: tags.to_vec() });
        Ok(summary)
    }

    /// Deletes the snapshots that the retention no longer keeps, if there are any.
    pub(super) fn apply_retention(&mut self) -> Result<()> {
        if DeletableSnapshots::after_backup(&self.snapshots, &self.task.retention).ids().is_empty()
        {
            return Ok(());
        }
        self.clean_up(Some(VolumeFailureKind::Full))
    }

    /// Checks the repository with its new generation, and only then deletes obsolete snapshots and
    /// frees their space.
    pub(super) fn clean_up(&mut self, failure: Option<VolumeFailureKind>) -> Result<()> {
        let checked = self.restic.check()?;
        let obsolete = DeletableSnapshots::after_backup(&self.snapshots, &self.task.retention);
        if obsolete.ids().is_empty() && failure != Some(VolumeFailureKind::Full) {
            return Ok(());
        }

        self.link.step("removing old generations")?;
        // Repacking wears the card, so much unused data is tolerated. A full target cannot repack.
        let limit = if failure.is_some() { "--max-repack-size=0" } else { "--max-unused=40%" };
        self.snapshots.retain(|snapshot| !obsolete.ids().contains(&snapshot.id));
        let deleted = self.restic.delete(checked, &obsolete, &[limit]);

        // A bucket that refuses deletions still has those generations.
        if deleted.is_err()
            && let Ok(remaining) = self.restic.snapshots()
        {
            self.snapshots = remaining;
        }
        deleted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_are_trusted_only_in_the_same_mount_and_for_two_weeks() {
        let snapshot = |id: &str, tags: &str| ResticSnapshot {
            id: id.to_owned(),
            tags: tags.split(',').map(str::to_owned).collect(),
        };
        let released = "k3s-server-changes,generation=1,base=0000000a,time=9,bytes=1";
        let parent =
            |tags: &str| Parent::newest(&[snapshot("0000000a", BASE_TAG), snapshot("c", tags)]);
        assert!(parent(released).is_none());
        let parent = parent(&format!("{released},mount=m,read=100")).unwrap();
        assert!(parent.is_trusted("m", 100) && parent.is_trusted("m", 99 + FULL_READ_EVERY));
        assert!(!parent.is_trusted("other", 100));
        assert!(!parent.is_trusted("m", 99) && !parent.is_trusted("m", 100 + FULL_READ_EVERY));
    }
}
