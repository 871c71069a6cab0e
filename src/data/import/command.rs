//! `k3s-server import`: what an owner does by hand.

use std::io::Write;
use std::path::Path;

use super::bootstrap_guard::EMPTY;
use super::find::{self, ImportCandidates, ImportPaths, SourceDatastore};
use super::protocol::{DatastoreKind, ImportRefusal, ReplyHeader};
use super::report::{self, DryRun};
use super::root_side::{ImportCommandError, import, refused, with_taker};
use super::source_locks::{self, LockedSource};
use super::unprivileged_side::ImportOutcome;
use k3s_server_base::env::host;
use k3s_server_cluster::identity;
use k3s_server_settings::config::Config;

/// Attempts to read a datastore that K3s is using.
const LOOKS: u32 = 3;

/// Imports a datastore, K3s' own if none is named.
pub(super) fn by_hand(
    config: &Config,
    source: Option<&Path>,
    objection: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    let places = ImportPaths::of(&config.data_dir);
    let word = if source.is_some() { ReplyHeader::Named } else { ReplyHeader::Import };
    let (taken, datastore) = match (wanted(config, source)?, objection) {
        (ImportCandidates::Datastore(found), Some(refusal)) if !found.chosen => {
            return Err(ImportCommandError::Refused(refusal));
        }
        (found, _) => match found {
            ImportCandidates::Datastore(datastore) => {
                (import(config, &places, &datastore, word)?, Some(datastore))
            }
            ImportCandidates::Nothing => {
                with_taker(config, &ReplyHeader::Nothing, &mut [])?;
                return Ok(report::nothing(&places, out)?);
            }
            ImportCandidates::SetAside(_) => {
                (with_taker(config, &ReplyHeader::SetAside, &mut [])?, None)
            }
            ImportCandidates::Refused(refusal) => return Err(ImportCommandError::Refused(refusal)),
        },
    };
    if let ImportOutcome::Refused(refusal) = taken {
        return Err(ImportCommandError::Refused(refusal));
    }
    report::taken(&taken, datastore.as_ref(), out)?;
    Ok(writeln!(out, "`systemctl start k3s-server` goes on with it")?)
}

/// Imports, measures, and keeps nothing.
pub(super) fn dry_run(
    config: &Config,
    source: Option<&Path>,
    objection: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    let datastore = match wanted(config, source)? {
        ImportCandidates::Datastore(datastore) => datastore,
        ImportCandidates::Nothing => {
            return Ok(report::nothing(&ImportPaths::of(&config.data_dir), out)?);
        }
        ImportCandidates::SetAside(path) => {
            return Err(refused(
                format!("an import has set {} aside already", path.display()),
                "`k3s-server import --back` gives it back to K3s",
                false,
            ));
        }
        ImportCandidates::Refused(refusal) => return Err(ImportCommandError::Refused(refusal)),
    };
    let runs = source_locks::is_open(&datastore)?;
    let mut odd = datastore.odd.clone();
    odd.extend(objection.map(|refusal| format!("{}: {}", refusal.why, refusal.fix)));
    if runs {
        odd.push("K3s runs: stop it before the import (`systemctl stop k3s`)".to_owned());
    }
    // An etcd that runs rewrites its file all the time: no copy of it would be whole.
    let seen = if runs && datastore.kind == DatastoreKind::Etcd {
        None
    } else {
        measure(config, &datastore, runs)?
    };
    Ok(report::dry_run(&datastore, seen.as_ref(), &odd, out)?)
}

fn wanted(config: &Config, source: Option<&Path>) -> Result<ImportCandidates, ImportCommandError> {
    let dir = config.db_dir.display();
    if config.db_dir.join(identity::FILE).exists() {
        return Err(refused(
            format!("{dir} has a datastore already"),
            format!("to import in its place, stop k3s-server and move {dir} away"),
            false,
        ));
    }
    if config.boolean(EMPTY) {
        return Err(refused(
            format!("the configuration asks for an empty cluster with `{EMPTY}: true`"),
            format!("remove `{EMPTY}` to import"),
            false,
        ));
    }
    Ok(match source {
        Some(path) => {
            ImportCandidates::Datastore(find::chosen(path, &ImportPaths::of(&config.data_dir))?)
        }
        None => find::look(&config.data_dir)?,
    })
}

fn measure(
    config: &Config,
    datastore: &SourceDatastore,
    runs: bool,
) -> Result<Option<DryRun>, ImportCommandError> {
    let clock = host::env().clock;
    for attempt in 1..=LOOKS {
        let LockedSource { offer, mut files, lock } =
            source_locks::hold(datastore, &config.node_name, !runs)?;
        let begin = clock.now();
        let taken = with_taker(config, &ReplyHeader::Look(offer.clone()), &mut files);
        let took = clock.now() - begin;
        drop(lock);
        // SQLite writes to its main file now and then only. Where that stood still, the copy is
        // whole.
        let stood_still = source_locks::stamp(&datastore.path)? == offer.files[0].stamp;
        match taken {
            Ok(ImportOutcome::Seen(summary)) if !runs || stood_still => {
                return Ok(Some(DryRun { summary, copied: offer.bytes(), took }));
            }
            Ok(ImportOutcome::Refused(refusal)) => {
                return Err(ImportCommandError::Refused(refusal));
            }
            Err(error) if !runs || (stood_still && attempt == LOOKS) => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(None)
}

/// Gives K3s its old datastore back.
pub(super) fn back(config: &Config, out: &mut dyn Write) -> Result<(), ImportCommandError> {
    let (places, env) = (ImportPaths::of(&config.data_dir), host::env());
    let lock = config.db_dir.join("lock");
    if lock.exists() && env.disk.lock(&lock).is_err() {
        let fix = "stop it first: `systemctl disable --now k3s-server`";
        return Err(refused("k3s-server runs", fix, true));
    }
    if places.has_etcd()? {
        return Err(refused(
            format!("K3s has an etcd in {} already", places.etcd().display()),
            "move it away first, if the older one is wanted",
            false,
        ));
    }
    if places.give_back(&env)? {
        writeln!(out, "{} is K3s' datastore again", places.etcd().display())?;
    } else {
        writeln!(out, "no etcd was set aside; an SQLite datastore stays where it was")?;
    }
    writeln!(
        out,
        "K3s goes on with what it had before the import: remove `datastore-endpoint` from its configuration and start it\n\
         what was written since then stays in {}; to import again, move that directory away",
        config.db_dir.display()
    )?;
    Ok(())
}
