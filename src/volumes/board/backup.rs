//! Adds one generation to a repository, and removes the generations that are no longer kept.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use serde::Deserialize;

use super::client::JobLink;
use super::lineage::Lineage;
use super::restic::{Restic, SandboxAccess};
use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::generations::{self, BASE_TAG, ResticSnapshot, StoredGeneration};
use crate::instant::{
    self, BaseReuse, CapturedChanges, MEMORY_BUDGET, REMOVED, ReaderLocks, TreeScan, VOLUME,
};
use crate::protocol::{BackupTask, SessionRequest};
use crate::records::Generation;
use k3s_server_appliance::conditions::formatting::size;

/// The passes of one attempt. A later pass reads only what changed, so less changes meanwhile.
const PASSES: u32 = 3;

/// Every so many backups, one of [`CHECK_PARTS`] parts of the repository is read and verified: all
/// of it in a week, at the default interval. restic would otherwise keep referring to damaged data.
const CHECK_EVERY: u32 = 4;
const CHECK_PARTS: u32 = 7;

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

struct Backup<'a> {
    link: &'a JobLink<'a>,
    task: &'a BackupTask,
    restic: Restic,
    snapshots: Vec<ResticSnapshot>,
    parent: Option<Parent>,
}

/// Runs a backup. `found` receives the repository's generations whenever they could be listed, even
/// if the backup fails.
pub(super) fn run(
    link: &JobLink<'_>,
    task: &BackupTask,
    found: &mut Option<Vec<Generation>>,
) -> Result<String> {
    let (volume, target) = (link.job.volume.clone(), task.target.clone());
    let restic = Restic::open(link, &SessionRequest { volume, target, writes: true })?;
    let snapshots = restic.snapshots()?;
    let newest = generations::complete(&snapshots).pop();
    let parent = newest.map(|it| Parent { id: it.generation.id, unverified: it.unverified });
    let mut backup = Backup { link, task, restic, snapshots, parent };
    // The check comes first. A generation in a damaged repository may refer to the damaged data,
    // and must not push out the older ones.
    let added = backup.check().and_then(|()| backup.add_generation());
    // A failed attempt leaves data behind. The other failures may mean that the store is gone.
    let kind = added.as_ref().err().map(|failure| failure.kind);
    let cleaned = match kind {
        None | Some(VolumeFailureKind::Inconsistent | VolumeFailureKind::Full) => {
            backup.clean_up(kind)
        }
        Some(_) => Ok(()),
    };
    *found = Some(backup.generations());
    let Generation { number, bytes, .. } = added?;
    cleaned?;
    Ok(format!("generation {number} ({}) is on {}", size(bytes), task.target))
}

impl Backup<'_> {
    fn generations(&self) -> Vec<Generation> {
        generations::complete(&self.snapshots).into_iter().map(|it| it.generation).collect()
    }

    fn add_generation(&mut self) -> Result<Generation> {
        let job = self.link.job;
        if fs::symlink_metadata(&job.path).is_err_and(|it| it.kind() == ErrorKind::NotFound) {
            return Err(
                VolumeFailureKind::Missing.because(format!("{} is missing", job.path.display()))
            );
        }
        instant::check_file_system(&job.path)?;
        let (lineage, known) =
            (Lineage::read(job), [job.known.clone(), self.generations()].concat());
        if let Some(newest) = lineage.lacks(&known).filter(|_| !self.task.force) {
            return Err(VolumeFailureKind::Diverged.because(format!(
                "{} is not the directory that generation {} was copied from or restored to, so it \
                 may hold older data",
                job.path.display(),
                newest.number
            )));
        }
        let newest = known.iter().max_by_key(|generation| generation.number);
        let had_data = newest.is_some_and(|newest| 0 < newest.bytes) && !self.task.force;
        let (changes, base) = self.find_instant(had_data)?;
        let number = newest.map_or(1, |newest| newest.number + 1);
        let generation = Generation { number, id: base.id, time: job.time, bytes: changes.bytes };
        // The lineage comes first, so that it covers the generation whenever the power fails.
        lineage.write(job, &job.path, std::slice::from_ref(&generation))?;
        let stored =
            StoredGeneration { generation, changes: String::new(), unverified: base.unverified };
        self.link.step("storing the files that changed meanwhile")?;
        self.commit(changes, &stored.tags())?;
        Ok(stored.generation)
    }

    /// Makes passes until one of them ends with an instant.
    fn find_instant(&mut self, had_data: bool) -> Result<(CapturedChanges, Parent)> {
        let path = &self.link.job.path;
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
    fn clean_up(&mut self, failure: Option<VolumeFailureKind>) -> Result<()> {
        // The last base of an inconsistent attempt saves the next attempt most of its upload.
        let spared =
            self.parent.as_ref().filter(|_| failure == Some(VolumeFailureKind::Inconsistent));
        let obsolete =
            generations::obsolete(&self.snapshots, self.task.keep, spared.map(|it| &*it.id));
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

    /// Verifies a part of the repository if that is due. A failure repeats the same part next time.
    fn check(&self) -> Result<()> {
        if self.task.successes % CHECK_EVERY != CHECK_EVERY - 1 {
            return Ok(());
        }
        self.link.step("checking the repository")?;
        let part = self.task.successes / CHECK_EVERY % CHECK_PARTS + 1;
        let subset = format!("--read-data-subset={part}/{CHECK_PARTS}");
        self.restic.run(SandboxAccess::Nothing, &["check", &subset]).map_err(|failure| {
            let is_damage = failure.message.contains("repository contains errors");
            if is_damage { VolumeFailureKind::Damaged.because(failure.message) } else { failure }
        })
    }
}

/// Removes one of the agent's own directories, if it exists.
pub(super) fn remove_tree(staging: &Path) -> Result<()> {
    match fs::remove_dir_all(staging) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.cannot(format!("remove {}", staging.display())),
    }
}
