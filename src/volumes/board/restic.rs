//! Runs restic against a store, in a sandbox.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use serde::Deserialize;

use super::cache::MetadataCache;
use super::client::{JobLink, StoreSession};
use super::omissions::{self, RestoreErrors};
pub(super) use super::sandbox::SandboxAccess;
use super::sandbox::{self, find_program};
use crate::board::instant::{ListedNode, RESTORED_ATTRIBUTES, SparseFile};
use crate::board::memory;
use crate::model::failure::{
    Context as _, Result, VolumeFailure, VolumeFailureKind, is_report_of_damage,
};
use crate::model::generations::ResticSnapshot;
use crate::model::protocol::{RepositoryFacts, SessionRequest};
use crate::rules::retention::DeletableSnapshots;

/// The number of failed requests after which restic is stopped. By itself, restic 0.17 and later
/// would retry each request for 15 minutes.
const RETRIES_MAX: usize = 8;

/// restic's exit status for a failure, including a restore that has continued after errors.
const FATAL_ERROR: i32 = 1;

/// restic's exit status for a snapshot without some files. These are captured as changes.
const INCOMPLETE_SNAPSHOT: i32 = 3;

/// restic's settings for a small board. It assembles packs in `/tmp`, which is memory here.
const TUNING: [(&str, &str); 5] = [
    ("GOMAXPROCS", "1"),
    ("GOGC", "25"),
    ("RESTIC_PACK_SIZE", "4"),
    ("RESTIC_READ_CONCURRENCY", "1"),
    ("RESTIC_PROGRESS_FPS", "0.3"),
];

/// restic's path in the sandbox, and the options of every command.
const RESTIC: [&str; 3] = ["/restic", "--cacert=/ca.crt", "--option=rest.connections=2"];

/// The longest time between two checks of the board's memory, and of a running restore.
const WATCH_EVERY: Duration = Duration::from_millis(100);

/// The most snapshots on one command line. Each failed backup may have left some.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// A snapshot that is about to be restored.
pub(super) struct RestoredSnapshot<'a> {
    pub(super) id: &'a str,
    /// The number of its devices, which the restore may omit.
    pub(super) devices: u64,
}

/// How far below a directory a listing goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ListingDepth {
    /// The directory's own entries.
    Entries,
    All,
}

/// restic with a session on one repository.
pub(super) struct Restic {
    program: PathBuf,
    authority: PathBuf,
    session: StoreSession,
    cache: MetadataCache,
}

/// The proof that restic has just found every generation of a repository complete.
pub(super) struct WholeRepository(());

enum Line {
    Output(String),
    Error(String),
}

fn forward(stream: Option<impl Read>, to: &mpsc::SyncSender<Line>, wrap: fn(String) -> Line) {
    let lines = stream.into_iter().flat_map(|stream| BufReader::new(stream).split(b'\n'));
    for line in lines.map_while(io::Result::ok) {
        if to.send(wrap(String::from_utf8_lossy(&line).into_owned())).is_err() {
            return;
        }
    }
}

impl Restic {
    /// Opens a session. Only one that writes may find no repository.
    pub(super) fn open(link: &JobLink<'_>, request: &SessionRequest) -> Result<Self> {
        let program = find_program("restic")?;
        find_program("bwrap")?;
        let session = link.open(request)?;
        if !session.granted.facts.is_initialized && !request.writes {
            let message = format!("{} has no repository for it", request.target);
            return Err(VolumeFailure::other(message));
        }

        let cache = MetadataCache::of(link.job, request);
        cache.discard_if_different(&session.granted.facts.metadata_sizes)?;
        Ok(Self { program, authority: link.client.authority.clone(), session, cache })
    }

    /// Returns the state of the repository when the session began.
    pub(super) const fn facts(&self) -> &RepositoryFacts {
        &self.session.granted.facts
    }

    /// Checks that every file which the snapshots need exists, and has its size. It reads only the
    /// index and the directories, and takes those of a bucket from the cache.
    pub(super) fn check(&self) -> Result<WholeRepository> {
        self.run(SandboxAccess::Nothing, &["check", "--with-cache"])?;
        Ok(WholeRepository(()))
    }

    /// Checks like [`Self::check`], and also reads and verifies one of several parts of the data.
    pub(super) fn check_with_data(&self, part: u32, parts: u32) -> Result<WholeRepository> {
        let subset = format!("--read-data-subset={part}/{parts}");
        self.run(SandboxAccess::Nothing, &["check", "--with-cache", &subset])?;
        Ok(WholeRepository(()))
    }

    /// Deletes snapshots, and frees as much space as `limits`, options of `restic prune`, allow.
    /// restic itself would delete the snapshots first, and notice damage only afterwards.
    pub(super) fn delete(
        &self,
        _checked: WholeRepository,
        snapshots: &DeletableSnapshots,
        limits: &[&str],
    ) -> Result<()> {
        let ids: Vec<_> = snapshots.ids().iter().map(String::as_str).collect();
        let mut batches = ids.chunks(FORGOTTEN_AT_ONCE);
        let arguments = match batches.next_back() {
            Some(last) => [&["forget", "--prune"], limits, last].concat(),
            None => [&["prune"], limits].concat(),
        };
        for batch in batches {
            self.run(SandboxAccess::Nothing, &[&["forget"], batch].concat())?;
        }

        match self.run(SandboxAccess::Nothing, &arguments) {
            Err(failure) if failure.kind == VolumeFailureKind::Full => {
                self.run(SandboxAccess::Nothing, &["prune", "--max-repack-size=0"])
            }
            pruned => pruned,
        }
    }

    /// Returns the space that the data of these snapshots takes in the repository.
    pub(super) fn stored_bytes(&self, snapshots: &[String]) -> Result<u64> {
        #[derive(Deserialize)]
        struct Statistics {
            total_size: u64,
        }

        let mut arguments = vec!["stats", "--no-lock", "--json", "--mode=raw-data"];
        arguments.extend(snapshots.iter().map(String::as_str));
        let mut statistics: Option<Statistics> = None;
        self.stream(SandboxAccess::Nothing, &arguments, &mut |line| {
            statistics = serde_json::from_str(line).ok().or(statistics.take());
            Ok(())
        })?;
        Ok(statistics
            .ok_or("restic has printed no size")
            .cannot("measure a repository")?
            .total_size)
    }

    /// Removes the cache after a failure, which it may have caused.
    pub(super) fn discard_cache(&self) {
        self.cache.discard();
    }

    fn without_token(&self, text: &str) -> String {
        text.replace(&self.session.granted.token, "***")
    }

    /// Returns the cause of a failure that restic has reported.
    fn explain(&self, failure: VolumeFailure) -> VolumeFailure {
        cause_of(failure, self.session.last_failure())
    }

    fn check_status(&self, name: &str, (status, messages): (ExitStatus, String)) -> Result<()> {
        if status.success() {
            return Ok(());
        }
        let message = format!("restic {name} failed ({status}): {messages}");
        Err(self.explain(VolumeFailure::other(message)))
    }

    /// Returns the 18 of restic 0.18.1, or the largest number for a later or unknown version.
    pub(super) fn minor_version(&self) -> u32 {
        let output = Command::new(&self.program).arg("version").output();
        let text = output.map(|it| String::from_utf8_lossy(&it.stdout).into_owned());
        let minor = |text: String| text.strip_prefix("restic 0.")?.split('.').next()?.parse().ok();
        text.ok().and_then(minor).unwrap_or(u32::MAX)
    }

    /// Returns whether `restic restore` can leave the large holes of a file unwritten.
    pub(super) fn restores_holes(&self) -> bool {
        self.minor_version() >= 15
    }

    /// Returns a command that runs restic, or passes restic's command line to `wrapper`.
    fn command(
        &self,
        access: SandboxAccess<'_>,
        wrapper: &[&str],
        arguments: &[&str],
    ) -> Result<Command> {
        let files = [(&*self.program, RESTIC[0]), (&*self.authority, "/ca.crt")];
        let (option, cache) = match &self.cache {
            MetadataCache::None => ("--no-cache", None),
            MetadataCache::Memory => ("--cache-dir=/tmp/cache", None),
            MetadataCache::Directory(path) => ("--cache-dir=/cache", Some(&**path)),
        };
        let mut command = sandbox::command(access, &files, cache)?;
        let StoreSession { store, granted, .. } = &self.session;
        let url = format!("rest:https://session:{}@{store}/repository/", granted.token);
        command
            .envs(TUNING)
            .env("RESTIC_REPOSITORY", url)
            .env("RESTIC_PASSWORD", &granted.password);
        command.args(wrapper).args(RESTIC).arg(option).args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    /// Runs a command and passes its lines to `each`, which can stop it by failing. `each` gets
    /// `None` at intervals while there is no line. Returns the status and the last error messages.
    fn supervise(
        &self,
        mut command: Command,
        each: &mut dyn FnMut(Option<&Line>) -> Result<()>,
    ) -> Result<(ExitStatus, String)> {
        let mut child = command.spawn().cannot("start restic")?;
        let output = child.stdout.take();
        let errors = child.stderr.take();

        let messages = thread::scope(|scope| {
            let (output_sender, lines) = mpsc::sync_channel(64);
            let error_sender = output_sender.clone();
            scope.spawn(move || forward(output, &output_sender, Line::Output));
            scope.spawn(move || forward(errors, &error_sender, Line::Error));

            // The two threads end only when restic closes its pipes.
            self.consume(lines, each).inspect_err(|_| drop(child.kill()))
        });

        let status = child.wait().cannot("wait for restic")?;
        Ok((status, messages?.join("; ")))
    }

    /// Passes restic's lines to `each` until restic ends or has no chance of success. Returns the
    /// last three error messages, after the last one about a missing permission.
    fn consume(
        &self,
        lines: mpsc::Receiver<Line>,
        each: &mut dyn FnMut(Option<&Line>) -> Result<()>,
    ) -> Result<Vec<String>> {
        let mut messages = Vec::new();
        let mut last_denied = None;
        let mut retries = 0;
        let mut checked_at = Instant::now();
        loop {
            if checked_at.elapsed() >= WATCH_EVERY {
                memory::check(0)?;
                checked_at = Instant::now();
            }

            let line = match lines.recv_timeout(WATCH_EVERY) {
                Ok(line) => Some(line),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => {
                    return Ok(last_denied.into_iter().chain(messages).collect());
                }
            };
            each(line.as_ref())?;

            let Some(Line::Error(text)) = line else { continue };
            let text = self.without_token(&text);
            // Each omitted device has such a line, which must not displace the cause of a failure.
            if omissions::is_denied(&text) {
                last_denied = Some(text);
                continue;
            }
            if text.contains("retrying after") {
                retries += 1;
            }
            if let Some(failure) = fatal_message(&text, retries) {
                return Err(self.explain(failure));
            }

            messages.drain(..messages.len().saturating_sub(2));
            if !text.trim().is_empty() {
                messages.push(text);
            }
        }
    }

    /// Runs a command and passes each line of its output to `each`, which can stop it by failing.
    pub(super) fn stream(
        &self,
        access: SandboxAccess<'_>,
        arguments: &[&str],
        each: &mut dyn FnMut(&str) -> Result<()>,
    ) -> Result<()> {
        let name = arguments.first().copied().unwrap_or_default();
        let command = self.command(access, &[], arguments)?;
        let ended = self.supervise(command, &mut |line| match line {
            Some(Line::Output(text)) => each(text),
            Some(Line::Error(_)) | None => Ok(()),
        })?;
        if name == "backup" && ended.0.code() == Some(INCOMPLETE_SNAPSHOT) {
            return Ok(());
        }
        self.check_status(name, ended)
    }

    /// Restores a snapshot into a directory, without the paths that match `excludes`. `watch` is
    /// called at short intervals, and can stop the restore by failing.
    pub(super) fn restore(
        &self,
        snapshot: &RestoredSnapshot<'_>,
        target: &Path,
        excludes: &[String],
        watch: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        let mut options: Vec<_> = excludes.iter().map(|it| format!("--exclude={it}")).collect();
        if self.restores_holes() {
            options.push("--sparse".to_owned());
        }
        if self.minor_version() >= 18 {
            options.extend(RESTORED_ATTRIBUTES.map(|name| format!("--include-xattr={name}")));
        }
        let mut arguments = vec!["restore", "--no-lock", "--target=/target", snapshot.id];
        arguments.extend(options.iter().map(String::as_str));
        let command = self.command(SandboxAccess::Write(target), &[], &arguments)?;

        let mut errors = RestoreErrors::default();
        let ended = self.supervise(command, &mut |line| {
            if let Some(Line::Error(text)) = line {
                errors.add(text);
            }
            watch()
        })?;

        if ended.0.code() == Some(FATAL_ERROR) {
            let omitted_devices = match snapshot.devices {
                0 => 0,
                listed => listed.saturating_sub(omissions::count_devices(target)),
            };
            if errors.are_expected(omitted_devices) {
                return Ok(());
            }
        }
        self.check_status("restore", ended)
    }

    /// Restores one file of a snapshot with all its holes and hard links.
    pub(super) fn restore_sparse(
        &self,
        snapshot: &str,
        target: &Path,
        file: &SparseFile,
        watch: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        let SparseFile { paths, owner: (user, group), mode, modified, .. } = file;
        let first = paths.first().ok_or("a file has no path").cannot("restore a sparse file")?;
        let values = [format!("+{user}:+{group}"), format!("{mode:o}"), modified.clone()];
        let values = [&values[..], &[paths.len().to_string()], paths].concat();
        let mut wrapper = vec!["bash", "-c", include_str!("write-sparse.sh"), "bash"];
        wrapper.extend(values.iter().map(String::as_str));
        let dump = ["dump", "--no-lock", "--", snapshot, first];
        let command = self.command(SandboxAccess::Write(target), &wrapper, &dump)?;
        self.check_status("dump", self.supervise(command, &mut |_| watch())?)
    }

    /// Runs a command whose output is not needed.
    pub(super) fn run(&self, access: SandboxAccess<'_>, arguments: &[&str]) -> Result<()> {
        self.stream(access, arguments, &mut |_| Ok(()))
    }

    /// Returns all snapshots.
    pub(super) fn snapshots(&self) -> Result<Vec<ResticSnapshot>> {
        let mut snapshots = Vec::new();
        self.stream(SandboxAccess::Nothing, &["snapshots", "--no-lock", "--json"], &mut |line| {
            let listed: Option<_> = serde_json::from_str(line).cannot("read restic's snapshots")?;
            snapshots.extend::<Vec<_>>(listed.unwrap_or_default());
            Ok(())
        })?;
        Ok(snapshots)
    }

    /// Passes each node of a snapshot to `each`.
    pub(super) fn list(
        &self,
        snapshot: &str,
        each: &mut dyn FnMut(ListedNode) -> Result<()>,
    ) -> Result<()> {
        self.list_with(&[snapshot], each)
    }

    /// Passes the node at an absolute path, and those below it, to `each`. The path is no pattern,
    /// and restic reads no directory beside it.
    pub(super) fn list_path(
        &self,
        snapshot: &str,
        path: &str,
        depth: ListingDepth,
        each: &mut dyn FnMut(ListedNode) -> Result<()>,
    ) -> Result<()> {
        match depth {
            ListingDepth::Entries => self.list_with(&[snapshot, path], each),
            ListingDepth::All => self.list_with(&["--recursive", snapshot, path], each),
        }
    }

    fn list_with(
        &self,
        arguments: &[&str],
        each: &mut dyn FnMut(ListedNode) -> Result<()>,
    ) -> Result<()> {
        let arguments = [&["ls", "--no-lock", "--json"], arguments].concat();
        // The first line describes the snapshot itself.
        let mut is_first = true;
        self.stream(SandboxAccess::Nothing, &arguments, &mut |line| {
            if std::mem::take(&mut is_first) {
                return Ok(());
            }
            each(serde_json::from_str(line).cannot("read restic's listing")?)
        })
    }

    /// Returns the content of a file in a snapshot.
    pub(super) fn dump(&self, snapshot: &str, path: &str) -> Result<Vec<u8>> {
        let mut command =
            self.command(SandboxAccess::Nothing, &[], &["dump", "--no-lock", snapshot, path])?;
        let output = command.output().cannot("start restic")?;
        if output.status.success() {
            return Ok(output.stdout);
        }

        let message = self.without_token(&String::from_utf8_lossy(&output.stderr));
        Err(message).cannot(format!("read {path}")).map_err(|failure| self.explain(failure))
    }
}

/// Returns the cause of restic's failure. restic calls a file damaged that it merely cannot read,
/// so its report counts only if the store responds, and has seen no failure of the storage.
fn cause_of(of_restic: VolumeFailure, of_store: Result<Option<VolumeFailure>>) -> VolumeFailure {
    if of_restic.kind == VolumeFailureKind::Full {
        return of_restic;
    }

    match of_store {
        Ok(Some(of_storage)) => of_storage,
        Ok(None) if is_report_of_damage(&of_restic.message) => VolumeFailure::damaged(of_restic),
        Ok(None) => of_restic,
        Err(_) => of_restic.into_interruption(),
    }
}

/// Returns the failure for a line of restic's error output after which waiting is pointless.
fn fatal_message(text: &str, retries: usize) -> Option<VolumeFailure> {
    if text.contains("507 Insufficient Storage") {
        let message = "the target has no more space for backups";
        return Some(VolumeFailureKind::Full.because(message));
    }

    let refusals = ["401 Unauthorized", "403 Forbidden", "424 Failed Dependency"];
    // restic 0.14 retries even a pack that the store has not found.
    let is_missing = text.starts_with("Load(<data/") && text.ends_with("does not exist");
    if retries >= RETRIES_MAX || is_missing || refusals.iter().any(|status| text.contains(status)) {
        return Some(VolumeFailure::other(format!("restic failed: {text}")));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_storage_is_retried_and_a_refusal_is_not() {
        let line = |status| format!("Load(<data/8a>) returned error, retrying after 5s: {status}");

        assert_eq!(fatal_message(&line("503 Service Unavailable"), RETRIES_MAX - 1), None);
        assert!(fatal_message(&line("503 Service Unavailable"), RETRIES_MAX).is_some());
        assert!(fatal_message(&line("424 Failed Dependency"), 1).is_some());
    }

    #[test]
    fn repository_that_cannot_be_read_is_not_damaged() {
        use VolumeFailureKind::{Damaged, Interrupted, Other, Refused};
        let timeout = VolumeFailure::other("timeout");
        for (of_store, expected) in [
            (Ok(None), Damaged),
            (Ok(Some(Refused.because("archived"))), Refused),
            (Ok(Some(timeout.clone())), Other),
            (Err(timeout), Interrupted),
        ] {
            let of_restic = VolumeFailure::other("Fatal: repository contains errors");
            assert_eq!(cause_of(of_restic, of_store).kind, expected);
        }
        assert_eq!(cause_of(VolumeFailure::other("out of memory"), Ok(None)).kind, Other);
    }
}
