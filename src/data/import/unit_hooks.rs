//! What root does before and after a start of the server: imports, and takes an etcd out of K3s'
//! way on a board that joins.
//!
//! | the start | before it | after it |
//! |---|---|---|
//! | of a node | nothing | nothing |
//! | bootstraps, `cluster-init` | imports | nothing |
//! | bootstraps, nothing written | says that there is a datastore, unless it is imported already | nothing |
//! | joins | notes that K3s' etcd is to make room | renames it |
//!
//! A board that joins goes on with the cluster's data. Its own etcd is renamed only when it is a
//! member, so that an owner who decides otherwise before that finds everything where it was.
//!
//! # Invariants
//!
//! - Nothing here fails a start: the server itself says what is wrong, with its remedy.

use std::io::Write;

use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_no_new_privs;

use super::bootstrap_guard::{EMPTY, not_asked};
use super::find::{self, ImportCandidates, ImportPaths, SourceDatastore};
use super::protocol::{DatastoreKind, ImportRefusal, ReplyHeader};
use super::report;
use super::root_side::{ImportCommandError, import, with_taker};
use super::source_locks;
use super::stage::{self, ImportStage};
use k3s_server_base::env::host;
use k3s_server_cluster::identity;
use k3s_server_cluster::join::{StartPlan, start_plan};
use k3s_server_settings::config::{Config, StartMode};

/// systemd runs this with all of root's rights and none of the unit's fences. It needs files only:
/// no network, and no program that gives more rights. A kernel that refuses changes nothing for the
/// import.
fn confine() {
    set_no_new_privs().ok();
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC).ok();
}

/// What precedes a start.
pub(super) fn before(
    config: &Config,
    objection: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    confine();
    if config.db_dir.join(identity::FILE).exists() {
        return Ok(());
    }
    let places = ImportPaths::of(&config.data_dir);
    match start_plan(None, config) {
        Ok(StartPlan::Found) => {}
        Ok(StartPlan::Join(_)) => return before_join(&places),
        // The start says it.
        Ok(StartPlan::Continue { .. } | StartPlan::Reset { .. }) | Err(_) => return Ok(()),
    }
    places.forget_join(&host::env())?;
    // Also by an owner who has run the import, and has not written `cluster-init`.
    let is_asked = config.start == StartMode::Found
        || matches!(stage::load(&host::env(), &config.db_dir), Ok(Some(ImportStage::Converted(_))));
    let word = match find::look(&config.data_dir)? {
        _ if config.boolean(EMPTY) => ReplyHeader::Nothing,
        ImportCandidates::Datastore(found) if is_asked => {
            let imported = objection.map_or_else(
                || import(config, &places, &found, ReplyHeader::Import),
                |refusal| Err(ImportCommandError::Refused(refusal)),
            );
            match imported {
                Ok(taken) => return Ok(report::taken(&taken, None, out)?),
                Err(ImportCommandError::Refused(refusal)) => ReplyHeader::Refused(refusal),
                Err(error) => return Err(error),
            }
        }
        ImportCandidates::Datastore(found) => ReplyHeader::Refused(not_asked(&found)),
        ImportCandidates::Nothing => ReplyHeader::Nothing,
        ImportCandidates::SetAside(_) => ReplyHeader::SetAside,
        ImportCandidates::Refused(refusal) => ReplyHeader::Refused(refusal),
    };
    with_taker(config, &word, &mut [])?;
    Ok(())
}

/// An etcd that runs is not there to make room: its K3s is another one's.
fn before_join(places: &ImportPaths) -> Result<(), ImportCommandError> {
    if places.has_etcd()?
        && !source_locks::is_open(&SourceDatastore::new(DatastoreKind::Etcd, places.etcd()))?
    {
        places.note_join(&host::env())?;
    }
    Ok(())
}

/// What follows a start that has succeeded.
pub(super) fn after(config: &Config, out: &mut dyn Write) -> Result<(), ImportCommandError> {
    confine();
    let (places, env) = (ImportPaths::of(&config.data_dir), host::env());
    if !places.is_join_noted()? {
        return Ok(());
    }
    if places.has_etcd()? {
        if source_locks::is_open(&SourceDatastore::new(DatastoreKind::Etcd, places.etcd()))? {
            let etcd = places.etcd();
            writeln!(
                out,
                "K3s goes on with its own etcd in {}: stop it, then restart k3s-server",
                etcd.display()
            )?;
            return Ok(());
        }
        let aside = places.set_aside(&env)?;
        writeln!(
            out,
            "K3s goes on with the cluster's data; what it had on this board is in {}",
            aside.display()
        )?;
    }
    Ok(places.forget_join(&env)?)
}
