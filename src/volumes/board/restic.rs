//! Runs restic against a store, in a sandbox made by bubblewrap.
//!
//! The sandbox has a read-only root with the system's programs, no `/dev`, no `/proc`, and only the
//! directories that a command needs. So an app's symlinks cannot lead a backup to other files, and
//! a snapshot's symlinks cannot lead a restore out of its new directory. The sandbox lacks
//! `CAP_MKNOD`, and ends with the agent.

use std::env;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;

use super::client::JobLink;
use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::generations::ResticSnapshot;
use crate::instant::ListedNode;
use crate::protocol::SessionRequest;

/// The number of failed requests after which restic is stopped. By itself, restic 0.17 and later
/// would retry each request for 15 minutes.
const RETRIES_MAX: usize = 8;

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

/// The files that a sandbox can access.
#[derive(Clone, Copy)]
pub(super) enum SandboxAccess<'a> {
    /// No data.
    Nothing,
    /// This directory, read-only, at this path.
    Read(&'a Path, &'a str),
    /// These entries of this directory, read-only, at the top.
    ReadEntries(&'a Path, &'a [&'a str]),
    /// This directory at `/target`, with the capabilities to restore owners and modes.
    Write(&'a Path),
}

/// restic with a session on one repository.
pub(super) struct Restic {
    program: PathBuf,
    authority: PathBuf,
    variables: [(&'static str, String); 2],
    token: String,
}

enum Line {
    Output(String),
    Error(String),
}

fn find_program(name: &str, package: &str) -> Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).map(|it| it.join(name)).find(|it| it.is_file());
    found.ok_or_else(|| {
        VolumeFailure::other(format!(
            "{name} is not installed on this board: `apt install {package}`"
        ))
    })
}

fn sandbox(access: SandboxAccess<'_>) -> Result<Command> {
    let mut command = Command::new(find_program("bwrap", "bubblewrap")?);
    command.env_clear().env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    command.args(["--die-with-parent", "--new-session", "--unshare-pid", "--unshare-ipc"]);
    command.args(["--cap-drop", "ALL", "--cap-add", "CAP_DAC_OVERRIDE", "--tmpfs", "/tmp"]);
    for system in ["/usr", "/bin", "/lib", "/lib64"] {
        command.args(["--ro-bind-try", system, system]);
    }
    match access {
        SandboxAccess::Nothing => {}
        SandboxAccess::Read(directory, at) => drop(command.arg("--ro-bind").arg(directory).arg(at)),
        SandboxAccess::ReadEntries(directory, names) => {
            for name in names {
                command.arg("--ro-bind").arg(directory.join(name)).arg(format!("/{name}"));
            }
        }
        SandboxAccess::Write(directory) => {
            command.arg("--bind").arg(directory).arg("/target");
            for capability in ["CAP_CHOWN", "CAP_FOWNER", "CAP_FSETID", "CAP_SETFCAP"] {
                command.args(["--cap-add", capability]);
            }
        }
    }
    Ok(command)
}

/// Removes the paths in a NUL-separated list, relative to a directory and confined to it.
pub(super) fn remove_listed(directory: &Path, list: &[u8]) -> Result<()> {
    let mut command = sandbox(SandboxAccess::Write(directory))?;
    command.args(["--remount-ro", "/", "--chdir", "/target", "xargs", "-0r", "rm", "-rf", "--"]);
    let action = "remove the outdated files of the base snapshot";
    let mut child = command.stdin(Stdio::piped()).spawn().cannot(action)?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(list));
    let status = child.wait().cannot(action)?;
    written.cannot(action)?;
    status.success().then_some(()).ok_or(status).cannot(action)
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
    /// Opens a session, and creates the repository if the session writes and there is none.
    pub(super) fn open(link: &JobLink<'_>, request: &SessionRequest) -> Result<Self> {
        let program = find_program("restic", "restic")?;
        let (store, session) = link.open(request)?;
        let url = format!("rest:https://session:{}@{store}/repository/", session.token);
        let variables = [("RESTIC_REPOSITORY", url), ("RESTIC_PASSWORD", session.password)];
        let authority = link.client.authority.clone();
        let restic = Self { program, authority, variables, token: session.token };
        match (session.is_initialized, request.writes) {
            (true, _) => {}
            (false, true) => restic.run(SandboxAccess::Nothing, &["init"])?,
            (false, false) => {
                return Err(VolumeFailure::other(format!(
                    "{} has no repository for it",
                    request.target
                )));
            }
        }
        Ok(restic)
    }

    fn command(&self, access: SandboxAccess<'_>, arguments: &[&str]) -> Result<Command> {
        let mut command = sandbox(access)?;
        command.envs(TUNING).envs(self.variables.clone());
        command.arg("--ro-bind").arg(&self.program).arg("/restic");
        command.arg("--ro-bind").arg(&self.authority).arg("/ca.crt");
        command.args(["--remount-ro", "/", "--chdir", "/", "/restic", "--cacert=/ca.crt"]);
        command.args(["--no-cache", "--option=rest.connections=2"]).args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    /// Runs a command and passes each line of its output to `each`, which can stop it by failing.
    pub(super) fn stream(
        &self,
        access: SandboxAccess<'_>,
        arguments: &[&str],
        each: &mut dyn FnMut(&str) -> Result<()>,
    ) -> Result<()> {
        let name = arguments.first().copied().unwrap_or_default();
        let mut child = self.command(access, arguments)?.spawn().cannot("start restic")?;
        let (output, errors) = (child.stdout.take(), child.stderr.take());
        let (mut messages, mut retries) = (Vec::new(), 0);
        let consumed = thread::scope(|scope| {
            let (sender, lines) = mpsc::sync_channel(64);
            let second = sender.clone();
            scope.spawn(move || forward(output, &sender, Line::Output));
            scope.spawn(move || forward(errors, &second, Line::Error));
            let consumed = lines.into_iter().try_for_each(|line| match line {
                Line::Output(text) => each(&text),
                Line::Error(text) => {
                    let text = text.replace(&self.token, "***");
                    retries += usize::from(text.contains("retrying after"));
                    let failure = fatal_message(&text, retries);
                    messages.drain(..messages.len().saturating_sub(2));
                    messages.extend(Some(text).filter(|text| !text.trim().is_empty()));
                    failure.map_or(Ok(()), Err)
                }
            });
            consumed.inspect_err(|_| drop(child.kill()))
        });
        let status = child.wait().cannot("wait for restic")?;
        consumed?;
        if status.success() || (name == "backup" && status.code() == Some(INCOMPLETE_SNAPSHOT)) {
            return Ok(());
        }
        Err(VolumeFailure::other(format!(
            "restic {name} failed ({status}): {}",
            messages.join("; ")
        )))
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
        // The first line describes the snapshot itself.
        let mut is_first = true;
        self.stream(SandboxAccess::Nothing, &["ls", "--no-lock", "--json", snapshot], &mut |line| {
            if std::mem::take(&mut is_first) {
                return Ok(());
            }
            each(serde_json::from_str(line).cannot("read restic's listing")?)
        })
    }

    /// Returns the content of a file in a snapshot.
    pub(super) fn dump(&self, snapshot: &str, path: &str) -> Result<Vec<u8>> {
        let mut command =
            self.command(SandboxAccess::Nothing, &["dump", "--no-lock", snapshot, path])?;
        let output = command.output().cannot("start restic")?;
        let message = String::from_utf8_lossy(&output.stderr).replace(&self.token, "***");
        output
            .status
            .success()
            .then_some(output.stdout)
            .ok_or(message)
            .cannot(format!("read {path}"))
    }
}

/// Returns the failure for a line of restic's error output after which waiting is pointless.
fn fatal_message(text: &str, retries: usize) -> Option<VolumeFailure> {
    if text.contains("507 Insufficient Storage") {
        let message = "the target has reached the free space that backups must leave";
        return Some(VolumeFailureKind::Full.because(message));
    }
    let is_refused = ["401 Unauthorized", "403 Forbidden"].iter().any(|it| text.contains(it));
    (is_refused || RETRIES_MAX <= retries).then(|| VolumeFailure::other(format!("restic: {text}")))
}
