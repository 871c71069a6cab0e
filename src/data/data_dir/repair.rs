//! Implements `wal repair`, which replaces a damaged log even if that loses acknowledged writes,
//! provided that the operator agrees.
//!
//! It works only on a stopped node that is the only voter. Startup repairs a log automatically if
//! nothing is lost ([`super::start_over`]); this command handles the remaining cases. Nothing is
//! changed until the loss has been printed and accepted, and the damaged log is moved to another
//! directory rather than deleted.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::start_over::{self, CarryOutError, NoStartOver, StartOverPlan};
use k3s_server_base::env::{Env, host};
use k3s_server_base::fix_steps::Fixable;
use k3s_server_base::layout::{DAMAGED_LOG, LOCK, STATE, log_dir};
use k3s_server_base::limits;
use k3s_server_cluster::identity::{Identity, IdentityError};
use k3s_server_store::mvcc::{self, DrainOn, Store, StoreError};
use k3s_server_store::wal::{self, Lost, Old, inspect};

/// The reason why a log was not repaired. Nothing was changed unless the message says so.
#[derive(Debug, Error)]
pub enum RepairError {
    /// A running node has locked the directory.
    #[error("{} is in use by another process", path.display())]
    InUse { path: PathBuf },
    /// The directory has no node identity.
    #[error("{} is not the data directory of a node: it has no node.json", path.display())]
    NoNode { path: PathBuf },
    /// Acknowledged writes would be lost, and the operator has not accepted that.
    #[error("acknowledged writes would be lost; nothing was changed")]
    NotAccepted,
    /// A repair would be unsafe, or there is no usable state to continue from.
    #[error("{0}; nothing was changed")]
    NoStartOver(#[from] NoStartOver),
    /// The node's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log cannot be read at all.
    #[error(transparent)]
    Log(#[from] wal::WalOpenError),
    /// The state cannot be opened.
    #[error("{STATE}: {0}")]
    Store(#[from] StoreError),
    /// Accessing a file or writing the output failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Fixable for RepairError {
    fn fix(&self) -> Option<String> {
        let fix = match self {
            Self::InUse { .. } => Some("stop it first: `systemctl stop k3s-server`"),
            Self::NoNode { .. } => Some("pass the directory that `db-dir` is set to"),
            Self::NotAccepted => Some(
                "restore a backup that contains them, or discard them permanently with \
                 `--accept-data-loss`",
            ),
            Self::NoStartOver(NoStartOver::OtherVoters) => Some(
                "remove this node from the cluster and join it again; the other servers have \
                 all the data",
            ),
            Self::NoStartOver(_) => Some("restore the last backup"),
            Self::Identity(_) | Self::Log(_) | Self::Store(_) | Self::Io(_) => None,
        };
        fix.map(str::to_owned)
    }
}

impl From<CarryOutError> for RepairError {
    fn from(error: CarryOutError) -> Self {
        match error {
            CarryOutError::Store(error) => Self::Store(error),
            CarryOutError::Wal(error) => Self::Log(error),
        }
    }
}

/// Repairs the log of a stopped node. Prints what is wrong, what is kept and what is lost.
pub fn repair(
    directory: &Path,
    accept_data_loss: bool,
    out: &mut dyn Write,
) -> Result<(), RepairError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(repair_in(&host::env(), directory, accept_data_loss, out))
}

async fn repair_in(
    env: &Env,
    path: &Path,
    accept_data_loss: bool,
    out: &mut dyn Write,
) -> Result<(), RepairError> {
    let Some(identity) = Identity::load(env, path)? else {
        return Err(RepairError::NoNode { path: path.to_owned() });
    };
    let _lock = env.disk.lock(&path.join(LOCK)).map_err(|error| {
        if error.kind() == io::ErrorKind::WouldBlock {
            RepairError::InUse { path: path.to_owned() }
        } else {
            RepairError::Io(error)
        }
    })?;
    let report = inspect::verify(&*env.disk, &log_dir(path))?;
    if report.damage.is_none() {
        writeln!(out, "the log is intact; nothing was changed")?;
        return Ok(());
    }
    let options =
        mvcc::StoreOptions { cache_bytes: limits::STATE_CACHE_BYTES, drain: DrainOn::Thread };
    let store = Store::open(env, &path.join(STATE), &options)?;
    let repaired = repair_with(env, path, &store, identity, accept_data_loss, out).await;
    let closed = store.close().await;
    repaired?;
    Ok(closed?)
}

async fn repair_with(
    env: &Env,
    path: &Path,
    store: &Store,
    identity: Identity,
    accept_data_loss: bool,
    out: &mut dyn Write,
) -> Result<(), RepairError> {
    let plan = start_over::plan(env, path, store, identity)??;
    print(&plan, out)?;
    if plan.salvage.lost.is_some() && !accept_data_loss {
        return Err(RepairError::NotAccepted);
    }
    let damaged_log_dir = damaged_log_dir(env, path)?;
    start_over::carry_out(env, path, store, identity, &plan, Old::MoveTo(&damaged_log_dir)).await?;
    writeln!(out, "done; the damaged log was moved to {}", damaged_log_dir.display())?;
    Ok(())
}

fn print(plan: &StartOverPlan, out: &mut dyn Write) -> io::Result<()> {
    for damage in &plan.salvage.damage {
        writeln!(out, "damage: {damage}")?;
    }
    writeln!(out, "kept: everything up to entry {}, from the state", plan.covered.index)?;
    let entries = &plan.salvage.entries;
    if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
        writeln!(out, "kept: entries {} to {}, from the log", first.id.index, last.id.index)?;
    }
    match plan.salvage.lost {
        None => writeln!(out, "lost: nothing"),
        Some(Lost { first, last_seen: Some(last) }) => {
            writeln!(out, "lost: entries {first} to {last}, and any that followed")
        }
        Some(Lost { first, last_seen: None }) => {
            writeln!(out, "lost: entry {first} and any that followed, if there were any")
        }
    }
}

/// Returns an unused directory name for the damaged log.
fn damaged_log_dir(env: &Env, path: &Path) -> io::Result<PathBuf> {
    for number in 1_u32.. {
        let damaged_log_dir = path.join(format!("{DAMAGED_LOG}{number}"));
        if !env.disk.exists(&damaged_log_dir)? {
            return Ok(damaged_log_dir);
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}
