//! Copies the files of volumes into their repositories, as they were at one instant.

use std::fs;

use serde::Deserialize;

use super::backup::remove_tree;
use super::client::JobLink;
use super::restic::{Restic, SandboxAccess};
use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::generations::{self, BASE_TAG, ResticSnapshot};
use crate::instant::{
    self, BaseReuse, CapturedChanges, MEMORY_BUDGET, REMOVED, ReaderLocks, TreeScan, VOLUME,
};
use crate::protocol::{BackupTask, SessionRequest};
use crate::retention;
use k3s_server_appliance::conditions::formatting::size;

/// The passes of one attempt. A later pass reads only what changed, so less changes meanwhile.
const PASSES: u32 = 3;

/// The host name of all snapshots. A constant keeps them in one group when a volume moves.
const HOST: &str = "--host=k3s-server";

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
struct Parent {
    id: String,
    unverified: Option<(i64, i64)>,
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

/// Copies volumes, and returns one result for each. `describe` receives the index of a volume before
/// its copy is committed, and returns the tags that make the copy a generation.
pub(super) fn run(
    volumes: &mut [VolumeCopy<'_>],
    describe: &mut dyn FnMut(usize, &Copied) -> Result<Vec<String>>,
) -> Vec<Result<()>> {
    let copy = |(index, volume): (usize, &mut VolumeCopy<'_>)| {
        let (changes, base) = volume.find_instant()?;
        let (id, bytes, unverified_ctimes) = (base.id, changes.bytes, base.unverified);
        let tags = describe(index, &Copied { id, bytes, is_unverified: false, unverified_ctimes })?;
        volume.link.step("storing the files that changed meanwhile")?;
        volume.commit(changes, &tags)
    };
    volumes.iter_mut().enumerate().map(copy).collect()
}

impl<'a> VolumeCopy<'a> {
    /// Opens the repository of a job for writing.
    pub(super) fn open(link: &'a JobLink<'a>, task: &'a BackupTask) -> Result<Self> {
        let (volume, target) = (link.job.volume.clone(), task.target.clone());
        let restic = Restic::open(link, &SessionRequest { volume, target, writes: true })?;
        let snapshots = restic.snapshots()?;
        let newest = generations::complete(&snapshots).pop();
        let parent = newest.map(|it| Parent { id: it.generation.id, unverified: it.unverified });
        Ok(Self { link, task, restic, snapshots, had_data: false, parent })
    }

    /// Makes passes until one of them ends with an instant.
    fn find_instant(&mut self) -> Result<(CapturedChanges, Parent)> {
        let (path, had_data) = (&self.link.job.path, self.had_data);
        let refuse_empty = |bytes| match had_data && bytes == 0 {
            true => {
                Err(VolumeFailureKind::Diverged.because(format!("{} is empty", path.display())))
            }
            false => Ok(()),
        };
        let mut pass = 1;
        loop {
            let mut scan = TreeScan::take(path)?;
            refuse_empty(scan.bytes())?;
            let locks = ReaderLocks::take(&scan);
            if locks.is_some() {
                scan = TreeScan::take(path)?;
            }
            scan.settle()?;
            let id = self.read_base(&scan, pass)?;
            let compared = self.restic.list(&id, &mut |node| scan.compare(&node));
            let base = Parent { id, unverified: scan.unverified };
            let is_compared = compared.is_ok();
            match compared.and_then(|()| instant::capture(scan, MEMORY_BUDGET)) {
                Ok(changes) => return refuse_empty(changes.bytes).map(|()| (changes, base)),
                Err(failure) => {
                    if is_compared {
                        self.parent = Some(base);
                    }
                    if failure.kind != VolumeFailureKind::Inconsistent || pass == PASSES {
                        return Err(failure);
                    }
                    tracing::info!("{}: pass {pass} is repeated: {failure}", self.link.job.claim);
                }
            }
            pass += 1;
        }
    }

    /// Stores the live directory as a base snapshot, and returns its short id.
    fn read_base(&mut self, scan: &TreeScan, pass: u32) -> Result<String> {
        let options = match self.parent.as_ref().map(|it| (&it.id, scan.reuse(it.unverified))) {
            Some((id, BaseReuse::Except(patterns))) => {
                let excludes = patterns.iter().map(|pattern| format!("--exclude={pattern}"));
                excludes.chain([format!("--parent={id}")]).collect()
            }
            Some((_, BaseReuse::Nothing)) | None => vec!["--force".to_owned()],
        };
        let (link, top) = (self.link, format!("/{VOLUME}"));
        let access = SandboxAccess::Read(&link.job.path, &top);
        let options = [options, vec![top.clone()]].concat();
        let summary = self.snapshot(access, &[BASE_TAG.to_owned()], &options, &mut |message| {
            let (done, total) = (size(message.bytes_done), size(message.total_bytes));
            link.step(format!("pass {pass}: {done} of {total}")).map(drop)
        })?;
        Ok(summary.snapshot_id.chars().take(8).collect())
    }

    /// Stores the changes with the tags that make them a generation.
    fn commit(&mut self, changes: CapturedChanges, tags: &[String]) -> Result<()> {
        let staging = self.link.scratch.join("changes");
        let action = format!("write {}", staging.display());
        remove_tree(&staging)?;
        let written = fs::create_dir(&staging).and_then(|()| changes.write(&staging));
        let stored = written.cannot(action).and_then(|files| {
            let options = ["--force".to_owned(), format!("/{REMOVED}"), format!("/{VOLUME}")];
            let access = SandboxAccess::ReadEntries(&staging, &[REMOVED, VOLUME]);
            let summary = self.snapshot(access, tags, &options, &mut |_| Ok(()))?;
            if summary.total_files_processed == files {
                return Ok(());
            }
            self.snapshots.pop();
            self.restic.run(SandboxAccess::Nothing, &["forget", &summary.snapshot_id])?;
            Err(VolumeFailure::other("restic did not store all of the changed files"))
        });
        remove_tree(&staging).and(stored)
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
                message if 0 < message.bytes_done => progress(&message)?,
                _ => {}
            }
            Ok(())
        })?;
        let summary = summary.ok_or_else(|| VolumeFailure::other("restic reported no snapshot"))?;
        self.snapshots
            .push(ResticSnapshot { id: summary.snapshot_id.clone(), tags: tags.to_vec() });
        Ok(summary)
    }

    /// Forgets obsolete snapshots and frees their space.
    pub(super) fn clean_up(&mut self, failure: Option<VolumeFailureKind>) -> Result<()> {
        // The last base of an inconsistent attempt saves the next attempt most of its upload.
        let spared =
            self.parent.as_ref().filter(|_| failure == Some(VolumeFailureKind::Inconsistent));
        let obsolete =
            retention::obsolete(&self.snapshots, self.task.keep, spared.map(|it| &*it.id));
        if obsolete.is_empty() && failure != Some(VolumeFailureKind::Full) {
            return Ok(());
        }
        self.link.step("removing old generations")?;
        // Repacking wears the card, so much unused data is tolerated. A full target cannot repack.
        let limit = if failure.is_some() { "--max-repack-size=0" } else { "--max-unused=40%" };
        let mut arguments =
            if obsolete.is_empty() { vec!["prune"] } else { vec!["forget", "--prune"] };
        arguments.extend([limit].into_iter().chain(obsolete.iter().map(String::as_str)));
        self.snapshots.retain(|snapshot| !obsolete.contains(&snapshot.id));
        match self.restic.run(SandboxAccess::Nothing, &arguments) {
            Err(failure) if failure.kind == VolumeFailureKind::Full => {
                self.restic.run(SandboxAccess::Nothing, &["prune", "--max-repack-size=0"])
            }
            pruned => pruned,
        }
    }
}
