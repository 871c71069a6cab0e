//! Builds the sandbox in which restic runs.
//!
//! The sandbox has a read-only root with the system's programs, no `/dev`, no `/proc`, and only the
//! directories that a command needs. So an app's symlinks cannot lead a backup to other files, and
//! a snapshot's symlinks cannot lead a restore out of its new directory. The sandbox lacks
//! `CAP_MKNOD`, and ends with the agent.
//!
//! bubblewrap makes it where it can. From Ubuntu 25.04 on, AppArmor denies all capabilities to
//! bubblewrap's children, which then can neither read nor restore other users' files. There
//! `sandbox.sh` makes the same sandbox with the tools of util-linux.

use std::env;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::model::failure::{Context as _, Result, VolumeFailureKind};

/// The capabilities to read every file, and those to restore owners and modes as well.
const READING: [&str; 1] = ["dac_override"];
const WRITING: [&str; 5] = ["dac_override", "chown", "fowner", "fsetid", "setfcap"];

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

/// A bind mount: bubblewrap's option for it, the source, and the path in the sandbox.
type Bind = (&'static str, PathBuf, String);

pub(super) fn find_program(name: &str) -> Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).map(|it| it.join(name)).find(|it| it.is_file());
    found.ok_or_else(|| VolumeFailureKind::NotInstalled.because(format!("{name} is not installed")))
}

fn read_only(source: &Path, at: &str) -> Bind {
    ("--ro-bind", source.to_owned(), at.to_owned())
}

fn confined(bubblewrap: Option<&Path>, capabilities: &[&str], binds: Vec<Bind>) -> Command {
    let mut command = Command::new(bubblewrap.unwrap_or(Path::new("setpriv")));
    command.env_clear().env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    if bubblewrap.is_some() {
        command.args(["--die-with-parent", "--new-session", "--unshare-pid", "--unshare-ipc"]);
        command.args(["--tmpfs", "/tmp", "--cap-drop", "ALL"]);
        for name in capabilities {
            command.arg("--cap-add").arg(format!("CAP_{}", name.to_uppercase()));
        }
    } else {
        command.args(["--pdeathsig=KILL", "unshare", "--mount", "--ipc", "--pid", "--kill-child"]);
        command.args(["sh", "-c", include_str!("sandbox.sh"), "sandbox", &capabilities.join(",+")]);
    }
    let system = ["/usr", "/bin", "/lib", "/lib64"].map(|it| read_only(Path::new(it), it));
    for (option, source, at) in system.into_iter().filter(|it| it.1.exists()).chain(binds) {
        command.arg(option).arg(source).arg(at);
    }
    if bubblewrap.is_some() {
        command.args(["--remount-ro", "/", "--chdir", "/"]);
    }
    command.arg("--");
    command
}

/// Returns the path of bubblewrap, unless its children lack the capabilities that it gives them.
fn usable_bubblewrap() -> Result<Option<PathBuf>> {
    static KEEPS_CAPABILITIES: OnceLock<bool> = OnceLock::new();
    let program = find_program("bwrap")?;
    let probe = || {
        let mut command = confined(Some(&program), &WRITING, Vec::new());
        command.args(["chown", "+1:+1", "/tmp"]).output().is_ok_and(|it| it.status.success())
    };
    Ok(KEEPS_CAPABILITIES.get_or_init(probe).then_some(program))
}

/// Returns a command that runs its further arguments in a sandbox, which also has these files, and
/// can write to `cache` as `/cache`.
pub(super) fn command(
    access: SandboxAccess<'_>,
    files: &[(&Path, &str)],
    cache: Option<&Path>,
) -> Result<Command> {
    let (capabilities, mut binds): (&[&str], Vec<Bind>) = match access {
        SandboxAccess::Nothing => (&READING, Vec::new()),
        SandboxAccess::Read(directory, at) => (&READING, vec![read_only(directory, at)]),
        SandboxAccess::ReadEntries(directory, names) => {
            let bind = |name: &&str| read_only(&directory.join(name), &format!("/{name}"));
            (&READING, names.iter().map(bind).collect())
        }
        SandboxAccess::Write(directory) => {
            (&WRITING, vec![("--bind", directory.to_owned(), "/target".to_owned())])
        }
    };
    binds.extend(files.iter().map(|(source, at)| read_only(source, at)));
    binds.extend(cache.map(|cache| ("--bind", cache.to_owned(), "/cache".to_owned())));
    Ok(confined(usable_bubblewrap()?.as_deref(), capabilities, binds))
}

/// Removes the paths in a NUL-separated list, relative to a directory and confined to it.
pub(super) fn remove_listed(directory: &Path, list: &[u8]) -> Result<()> {
    let mut command = command(SandboxAccess::Write(directory), &[], None)?;
    command.args(["env", "--chdir=/target", "xargs", "-0r", "rm", "-rf", "--"]);
    let action = "remove the outdated files of the base snapshot";
    let mut child = command.stdin(Stdio::piped()).spawn().cannot(action)?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(list));
    let status = child.wait().cannot(action)?;
    written.cannot(action)?;
    status.success().ok_or(status).cannot(action)
}
