//! The part of an import that runs as root: holds K3s' datastore, has it converted, and takes an
//! etcd out of K3s' way.
//!
//! A child that belongs to the data directory's owner does the rest ([`super::unprivileged_side`]).
//! It is told by pipes what there is, and asks for the bytes.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, IsTerminal as _, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::unistd::{Uid, User, chown};
use thiserror::Error;

use super::ImportError;
use super::find::{ImportPaths, SourceDatastore};
use super::protocol::{self, DatastoreKind, ImportRefusal, Offer, ReplyHeader};
use super::source_locks::{self, LockedSource};
use super::unprivileged_side::{Answer, ImportOutcome};
use k3s_server_base::env::host;
use k3s_server_base::systemd::Notifier;
use k3s_server_settings::config::{Config, Quota};

/// The hidden subcommand of the child.
pub const TAKE: &str = "import-take";

/// Whom the data directory belongs to, if it is not there yet.
const USER: &str = "k3s-server";

/// How often a journal gets a line of progress. A terminal gets every one.
const WRITTEN_EVERY: Duration = Duration::from_secs(30);

/// Asked of systemd with every sign of progress, for a start that has a time limit.
const MORE_TIME: Duration = Duration::from_secs(120);

/// Why a command did not do what it should.
#[derive(Debug, Error)]
pub enum ImportCommandError {
    /// The output, or a file of K3s.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// There is nothing to do it with, or it must not be done.
    #[error("{}", .0.why)]
    Refused(ImportRefusal),
}

impl ImportCommandError {
    /// What the owner can do.
    pub fn remedy(&self) -> Option<String> {
        match self {
            Self::Io(error) if error.kind() == ErrorKind::PermissionDenied => {
                Some("run this as root".to_owned())
            }
            Self::Io(_) => None,
            Self::Refused(refusal) => Some(refusal.fix.clone()),
        }
    }
}

/// Nothing is imported, for this reason.
pub(super) fn refused(
    why: impl Into<String>,
    fix: impl Into<String>,
    again: bool,
) -> ImportCommandError {
    ImportCommandError::Refused(ImportRefusal { why: why.into(), fix: fix.into(), again })
}

/// Imports a datastore that no K3s has open. `word` says whose wish that is.
pub(super) fn import(
    config: &Config,
    places: &ImportPaths,
    datastore: &SourceDatastore,
    word: fn(Offer) -> ReplyHeader,
) -> Result<ImportOutcome, ImportCommandError> {
    let held = |datastore: &SourceDatastore| {
        source_locks::hold(datastore, &config.node_name, true).map_err(|error| {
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
    // K3s would go on with an etcd of its own, whatever was imported.
    let etcd = SourceDatastore::new(DatastoreKind::Etcd, places.etcd());
    let is_other =
        places.has_etcd()? && datastore.path.canonicalize()? != etcd.path.canonicalize()?;
    let is_beside = is_other && source_locks::has_database(&etcd)?;
    let beside = if is_beside { Some(held(&etcd)?) } else { None };
    let taken = with_taker(config, &word(offer), &mut files)?;
    if matches!(taken, ImportOutcome::Ready(_)) && places.has_etcd()? {
        places.set_aside(&host::env())?;
    }
    drop((lock, beside));
    Ok(taken)
}

fn without_database(datastore: &SourceDatastore) -> ImportCommandError {
    let error = ImportError::NoDatabase;
    refused(format!("{}: {error}", datastore.path.display()), error.remedy(), false)
}

fn in_use(datastore: &SourceDatastore) -> ImportCommandError {
    refused(
        format!(
            "K3s runs and has {} open: what it writes now would be missing",
            datastore.path.display()
        ),
        "stop it (`systemctl stop k3s`); then start k3s-server, which imports first",
        true,
    )
}

/// Has the data directory's owner do its part.
pub(super) fn with_taker(
    config: &Config,
    word: &ReplyHeader,
    files: &mut [File],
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
    let given = writeln!(to, "{}", serde_json::Value::from(quota)).and_then(|()| {
        protocol::give(word, files, &mut to, &mut BufReader::new(from), &mut teller())
    });
    drop(to);
    let ended = child.wait()?;
    match given.map(|line| serde_json::from_str(&line)) {
        Ok(Ok(Answer::Done(taken))) => Ok(taken),
        Ok(Ok(Answer::Failed(refusal))) => Err(ImportCommandError::Refused(refusal)),
        Ok(Err(_)) | Err(_) => Err(refused(
            format!(
                "the part of the import that writes to {} has ended early ({ended})",
                dir.display()
            ),
            "start again: the import goes on where it was",
            true,
        )),
    }
}

/// Tells how it goes: `systemctl status`, and the journal or a terminal.
fn teller() -> impl FnMut(&str) {
    let (notifier, clock, mut written) = (Notifier::from_environment(), host::env().clock, None);
    move |text| {
        notifier.status(&format!("importing the data of K3s: {text}"));
        notifier.extend_timeout(MORE_TIME);
        let (now, mut to) = (clock.now(), io::stderr());
        if to.is_terminal() || written.is_none_or(|before| before + WRITTEN_EVERY <= now) {
            // There is no other place to report a failure of this.
            drop(writeln!(to, "import: {text}"));
            written = Some(now);
        }
    }
}

/// systemd makes the data directory before the first start; a command may come earlier.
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
