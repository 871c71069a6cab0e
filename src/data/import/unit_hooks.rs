//! The hooks that root runs before and after the server starts. They import K3s' data or, on a
//! server that joins, rename K3s' etcd directory.
//!
//! | kind of start | before | after |
//! |---|---|---|
//! | existing node, or a node whose data is missing | nothing | nothing |
//! | bootstrap with `cluster-init` | import | nothing |
//! | bootstrap without `cluster-init` | record that a datastore exists, unless it is already imported | nothing |
//! | join | mark K3s' etcd to be renamed | rename it |
//!
//! Both hooks also maintain the record of [`last_datastore`].
//!
//! A server that joins uses the cluster's data. Its own etcd is renamed only once it is a member,
//! so an operator who changes their mind before then finds everything unchanged.
//!
//! # Invariants
//!
//! - These hooks never fail a start. The server itself reports the problem and its fix.

use std::io::Write;
use std::path::PathBuf;

use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_no_new_privs;

use super::bootstrap_guard::{EMPTY, not_requested};
use super::find::{self, ImportCandidates, ImportPaths, SourceDatastore};
use super::last_datastore;
use super::protocol::ReplyHeader;
use super::report;
use super::root_side::{ImportCommandError, ProgressOutput, import, run_child};
use super::source_locks;
use crate::conversion::description::{DatastoreKind, ImportRefusal};
use crate::conversion::stage::{self, ImportStage};
use k3s_server_base::env::host;
use k3s_server_cluster::identity;
use k3s_server_cluster::join::{StartPlan, start_plan};
use k3s_server_settings::config::Config;

/// Drops network access and the ability to gain privileges. systemd runs the hooks as root without
/// the unit's sandbox, but they only need files. Errors are ignored, because the import works
/// either way.
fn confine() {
    set_no_new_privs().ok();
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC).ok();
}

/// Runs before the server starts.
pub(super) fn before_start(
    config: &Config,
    import_blocker: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    confine();
    if let Err(error) = last_datastore::record_before_start(config) {
        writeln!(out, "{error}")?;
    }
    if config.db_dir.join(identity::FILE).exists() {
        return Ok(());
    }

    let paths = ImportPaths::of(&config.data_dir);
    match start_plan(None, config) {
        Ok(StartPlan::Bootstrap | StartPlan::Listed { imports: true }) => {
            paths.forget_join(&host::env())?;
        }
        // Such a server may still join, and its data prevents a bootstrap.
        Ok(StartPlan::Listed { imports: false }) => before_join(&paths)?,
        Ok(StartPlan::Join(_)) => return before_join(&paths),
        // The server's own start reports any error.
        Ok(StartPlan::Continue { .. } | StartPlan::Reset { .. }) | Err(_) => return Ok(()),
    }
    before_bootstrap(config, &paths, import_blocker, out)
}

/// Imports K3s' data if that is requested. Otherwise tells the server what K3s' directory holds, so
/// that it starts no empty cluster beside that data.
fn before_bootstrap(
    config: &Config,
    paths: &ImportPaths,
    import_blocker: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    // An import also counts as requested if the operator ran it manually without setting
    // `cluster-init`.
    let is_staged =
        matches!(stage::load(&host::env(), &config.db_dir), Ok(Some(ImportStage::Converted(_))));
    let is_requested = config.boolean("cluster-init") || is_staged;

    // The SQLite file of an earlier import lacks every write since then.
    if !is_staged && last_datastore::missing(config, &host::env()).is_some() {
        return Ok(());
    }

    let candidates = find::search(&config.data_dir)?;
    if config.boolean(EMPTY) {
        return record_for_server(config, &ReplyHeader::Nothing);
    }
    let finding = match candidates {
        ImportCandidates::Datastore(source) if is_requested => match import_blocker {
            Some(refusal) => ReplyHeader::Refused(refusal),
            None => return import_or_record_failure(config, paths, &source, out),
        },
        ImportCandidates::Datastore(source) => ReplyHeader::Refused(not_requested(&source)),
        ImportCandidates::Nothing => ReplyHeader::Nothing,
        ImportCandidates::EtcdMoved(_) => ReplyHeader::EtcdMoved,
        ImportCandidates::Refused(refusal) => ReplyHeader::Refused(refusal),
    };
    record_for_server(config, &finding)
}

fn import_or_record_failure(
    config: &Config,
    paths: &ImportPaths,
    source: &SourceDatastore,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    let refusal = match import(config, paths, source, ReplyHeader::Import, ProgressOutput::Journal)
    {
        Ok(imported) => return Ok(report::taken(config, &imported, None, out)?),
        Err(ImportCommandError::Refused(refusal)) => refusal,
        Err(ImportCommandError::Io(error)) => ImportRefusal {
            why: format!("the import of {} has failed: {error}", source.path.display()),
            fix: "remove that cause, then run `systemctl start k3s-server`".to_owned(),
            again: false,
        },
    };
    record_for_server(config, &ReplyHeader::Refused(refusal))
}

/// Stores a finding in the data directory, through a child process with the daemon's user.
fn record_for_server(config: &Config, finding: &ReplyHeader) -> Result<(), ImportCommandError> {
    run_child(config, finding, &mut [], ProgressOutput::Journal)?;
    Ok(())
}

/// Marks K3s' etcd directory to be renamed after the join. Skips an etcd that is running, because
/// another K3s is using it.
fn before_join(paths: &ImportPaths) -> Result<(), ImportCommandError> {
    if paths.has_etcd()?
        && !source_locks::is_open(&SourceDatastore::new(DatastoreKind::Etcd, paths.etcd()))?
    {
        paths.note_join(&host::env())?;
    }
    Ok(())
}

/// Runs after the server has started successfully.
pub(super) fn after_start(config: &Config, out: &mut dyn Write) -> Result<(), ImportCommandError> {
    confine();
    if let Err(error) = last_datastore::record_after_start(config) {
        writeln!(out, "{error}")?;
    }
    let paths = ImportPaths::of(&config.data_dir);
    let env = host::env();
    if !paths.is_join_noted()? {
        return Ok(());
    }

    if paths.has_etcd()? {
        if source_locks::is_open(&SourceDatastore::new(DatastoreKind::Etcd, paths.etcd()))? {
            let etcd = paths.etcd();
            writeln!(
                out,
                "K3s is still running with its own etcd in {}: stop it, then restart k3s-server",
                etcd.display()
            )?;
            return Ok(());
        }
        let moved = paths.rename_etcd_directory(&env)?;
        writeln!(
            out,
            "K3s will use the cluster's data; its previous data on this server was moved to {}",
            moved.display()
        )?;
        report::backup_jobs(config, out)?;
    }

    // The marker goes last, so that the start after a power cut repeats the rename.
    Ok(paths.forget_join(&env)?)
}

/// Returns K3s' etcd directory if an import or a join has failed to rename it. K3s would then run
/// on that etcd, and not on this datastore.
pub fn etcd_left_in_place(config: &Config) -> Option<PathBuf> {
    let paths = ImportPaths::of(&config.data_dir);
    let is_member = config.db_dir.join(identity::FILE).exists();
    (is_member && paths.is_join_noted().ok()? && paths.has_etcd().ok()?).then(|| paths.etcd())
}
