//! The part of an import that runs as root: it locks K3s' datastore, has it converted, and renames
//! the etcd directory so that K3s no longer uses it.
//!
//! A child process that runs as the owner of the data directory does the rest
//! ([`super::unprivileged_side`]). It receives the description of the datastore over a pipe, and
//! requests the bytes.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::unistd::{Uid, User, chown};
use thiserror::Error;

use super::error::ImportError;
use super::find::{ImportPaths, SourceDatastore};
use super::protocol::{self, ChildSettings, ReplyHeader};
use super::source_locks::{self, LockedSource, Locking};
use super::unprivileged_side::{ChildResult, ImportOutcome};
use crate::conversion::description::{DatastoreKind, ImportRefusal, SourceDescription};
use crate::data_dir::READ_ONLY_REMEDY;
use k3s_server_base::env::host;
use k3s_server_base::fix_steps::Fixable;
use k3s_server_base::systemd::Notifier;
use k3s_server_cluster::token::{self, Password};
use k3s_server_k3s::token::rotate;
use k3s_server_settings::config::{Config, Quota};

/// The hidden subcommand that runs the child process.
pub const TAKE: &str = "import-take";

/// The user that owns the data directory if the import has to create it.
const USER: &str = "k3s-server";

/// The interval between progress lines in the journal.
const JOURNAL_INTERVAL: Duration = Duration::from_secs(30);

/// The extension of the start timeout that is requested from systemd with each progress report.
const MORE_TIME: Duration = Duration::from_mins(2);

/// The destination of the progress lines on standard error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProgressOutput {
    /// The operator gets every line, with or without a terminal.
    Operator,
    /// The journal gets one line in each [`JOURNAL_INTERVAL`].
    Journal,
}

/// The reason why an import command failed.
#[derive(Debug, Error)]
pub enum ImportCommandError {
    /// Writing the output or accessing one of K3s' files failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The operation is impossible or unsafe.
    #[error("{}", .0.why)]
    Refused(ImportRefusal),
}

impl Fixable for ImportCommandError {
    fn fix(&self) -> Option<String> {
        match self {
            Self::Io(error) if error.kind() == ErrorKind::PermissionDenied => {
                Some("run this as root".to_owned())
            }
            Self::Io(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                Some(format!("the import must write to `db-dir`. {READ_ONLY_REMEDY}"))
            }
            Self::Io(_) => None,
            Self::Refused(refusal) => Some(refusal.fix.clone()),
        }
    }
}

/// Builds the error for a refused import that would fail again.
pub(super) fn refused(why: impl Into<String>, fix: impl Into<String>) -> ImportCommandError {
    ImportCommandError::Refused(ImportRefusal { why: why.into(), fix: fix.into(), again: false })
}

/// Builds the error for a refused import that may succeed on a retry.
pub(super) fn refused_for_now(
    why: impl Into<String>,
    fix: impl Into<String>,
) -> ImportCommandError {
    ImportCommandError::Refused(ImportRefusal { why: why.into(), fix: fix.into(), again: true })
}

/// Imports a datastore, provided that no K3s has it open. `word` builds the header, which says
/// whether the operator named the datastore.
pub(super) fn import(
    config: &Config,
    paths: &ImportPaths,
    datastore: &SourceDatastore,
    word: fn(SourceDescription) -> ReplyHeader,
    output: ProgressOutput,
) -> Result<ImportOutcome, ImportCommandError> {
    let held = |datastore: &SourceDatastore| {
        source_locks::hold(datastore, &config.node_name, Locking::Locked).map_err(|error| {
            if error.kind() == ErrorKind::WouldBlock {
                in_use(datastore)
            } else if error.kind() == ErrorKind::NotFound && datastore.kind == DatastoreKind::Etcd {
                without_database(datastore)
            } else {
                error.into()
            }
        })
    };
    let LockedSource { offer, mut files, lock } = held(datastore)?;
    // Lock K3s' own etcd too. It has to be renamed, because K3s would use it regardless of what was
    // imported.
    let etcd = SourceDatastore::new(DatastoreKind::Etcd, paths.etcd());
    let is_other =
        paths.has_etcd()? && datastore.path.canonicalize()? != etcd.path.canonicalize()?;
    let is_beside = is_other && source_locks::has_database(&etcd)?;
    let beside = if is_beside { Some(held(&etcd)?) } else { None };
    let env = host::env();
    // If this process fails after the conversion, the marker makes the start finish the renaming.
    if paths.has_etcd()? {
        paths.note_join(&env)?;
    }
    let taken = run_child(config, &word(offer), &mut files, output);
    if matches!(taken, Ok(ImportOutcome::Ready(_))) && paths.has_etcd()? {
        paths.rename_etcd_directory(&env)?;
    }
    paths.forget_join(&env)?;
    drop((lock, beside));
    taken
}

fn without_database(datastore: &SourceDatastore) -> ImportCommandError {
    let error = ImportError::NoDatabase;
    refused(format!("{}: {error}", datastore.path.display()), error.fix())
}

fn in_use(datastore: &SourceDatastore) -> ImportCommandError {
    refused_for_now(
        format!(
            "K3s is running and has {} open, so its latest writes would be missing from the \
             import",
            datastore.path.display()
        ),
        "stop it with `systemctl stop k3s`, then start k3s-server, which imports the data first",
    )
}

/// Starts the unprivileged child process, serves its requests, and returns its result.
pub(super) fn run_child(
    config: &Config,
    word: &ReplyHeader,
    files: &mut [File],
    output: ProgressOutput,
) -> Result<ImportOutcome, ImportCommandError> {
    let dir = &config.db_dir;
    make_directory(dir)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(TAKE).arg(dir).current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped());
    if Uid::effective().is_root() {
        let owner = fs::metadata(dir)?;
        command.uid(owner.uid()).gid(owner.gid());
    }
    let mut child = command.spawn()?;
    let (Some(mut to), Some(from)) = (child.stdin.take(), child.stdout.take()) else {
        unreachable!("both are pipes")
    };
    let quota = match config.etcd.quota {
        Quota::Bytes(bytes) => Some(bytes),
        Quota::Unlimited => None,
    };
    let settings = ChildSettings { quota, tokens: known_tokens(config) };
    let settings = serde_json::to_string(&settings).map_err(io::Error::from)?;
    let given = writeln!(to, "{settings}").and_then(|()| {
        protocol::serve_files(
            word,
            files,
            &mut to,
            &mut BufReader::new(from),
            &mut progress_reporter(output),
        )
    });
    drop(to);
    let ended = child.wait()?;
    match given.map(|line| serde_json::from_str(&line)) {
        Ok(Ok(ChildResult::Done(taken))) => Ok(taken),
        Ok(Ok(ChildResult::Failed(refusal))) => Err(ImportCommandError::Refused(refusal)),
        Ok(Err(_)) | Err(_) => Err(refused_for_now(
            format!("the import process that writes to {} exited early ({ended})", dir.display()),
            "start again to resume the import",
        )),
    }
}

/// Returns the configured token, and that of the K3s on this board.
fn known_tokens(config: &Config) -> Vec<String> {
    let configured = config.token.as_ref().and_then(|source| token::peek(&host::env(), source));
    let of_k3s = rotate::token_of_k3s(&config.data_dir).map(|secret| secret.expose().to_owned());
    configured.iter().map(Password::text).chain(of_k3s).collect()
}

/// Returns a callback that shows progress in `systemctl status`, and on standard error.
fn progress_reporter(output: ProgressOutput) -> impl FnMut(&str) {
    let notifier = Notifier::from_environment();
    let clock = host::env().clock;
    let mut written = None;
    move |text| {
        notifier.status(&format!("importing K3s' data: {text}"));
        notifier.extend_timeout(MORE_TIME);
        let now = clock.now();
        let is_due = written.is_none_or(|before| now >= before + JOURNAL_INTERVAL);
        if output == ProgressOutput::Operator || is_due {
            // Ignore errors, because there is nowhere else to report them.
            drop(writeln!(io::stderr(), "import: {text}"));
            written = Some(now);
        }
    }
}

/// Creates the data directory if needed. systemd creates it at the first start, but a command may
/// run earlier.
fn make_directory(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    host::env().disk.create_dir_all(dir)?;
    if Uid::effective().is_root()
        && let Ok(Some(user)) = User::from_name(USER)
    {
        chown(dir, Some(user.uid), Some(user.gid))?;
    }
    Ok(())
}
