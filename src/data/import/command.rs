//! Implements the manual forms of `k3s-server import`: import, dry run and `--back`.

use std::io::Write;
use std::path::Path;

use super::bootstrap_guard::EMPTY;
use super::find::{self, ImportCandidates, ImportPaths, SourceDatastore};
use super::last_datastore;
use super::protocol::ReplyHeader;
use super::report::{self, DryRun};
use super::root_side::{
    ImportCommandError, ProgressOutput, import, refused, refused_for_now, run_child,
};
use super::source_locks::{self, LockedSource, Locking};
use super::unprivileged_side::ImportOutcome;
use crate::conversion::description::{DatastoreKind, ImportRefusal};
use k3s_server_base::env::host;
use k3s_server_cluster::identity;
use k3s_server_settings::config::Config;
use k3s_server_settings::config::keys::UPSTREAM_FILE;

/// The number of attempts to read a datastore that K3s is using.
const READ_ATTEMPTS: u32 = 3;

/// Imports the datastore at `source`, or K3s' own if none is given.
pub(super) fn run_manually(
    config: &Config,
    source: Option<&Path>,
    import_blocker: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    let paths = ImportPaths::of(&config.data_dir);
    let word = if source.is_some() { ReplyHeader::Named } else { ReplyHeader::Import };
    let output = ProgressOutput::Operator;
    let (taken, datastore) = match (wanted(config, source)?, import_blocker) {
        (ImportCandidates::Datastore(found), Some(refusal)) if !found.chosen => {
            return Err(ImportCommandError::Refused(refusal));
        }
        (found, _) => match found {
            ImportCandidates::Datastore(datastore) => {
                (import(config, &paths, &datastore, word, output)?, Some(datastore))
            }
            ImportCandidates::Nothing => {
                run_child(config, &ReplyHeader::Nothing, &mut [], output)?;
                return Ok(report::nothing(&paths, out)?);
            }
            ImportCandidates::EtcdMoved(_) => {
                (run_child(config, &ReplyHeader::EtcdMoved, &mut [], output)?, None)
            }
            ImportCandidates::Refused(refusal) => return Err(ImportCommandError::Refused(refusal)),
        },
    };
    if let ImportOutcome::Refused(refusal) = taken {
        return Err(ImportCommandError::Refused(refusal));
    }
    report::taken(config, &taken, datastore.as_ref(), out)?;
    Ok(writeln!(out, "run `systemctl start k3s-server` to start with the imported data")?)
}

/// Performs a trial import, reports its size and duration, and discards the result.
pub(super) fn dry_run(
    config: &Config,
    source: Option<&Path>,
    import_blocker: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    let datastore = match wanted(config, source)? {
        ImportCandidates::Datastore(datastore) => datastore,
        ImportCandidates::Nothing => {
            return Ok(report::nothing(&ImportPaths::of(&config.data_dir), out)?);
        }
        ImportCandidates::EtcdMoved(path) => {
            return Err(refused(
                format!("an earlier import has already moved K3s' etcd to {}", path.display()),
                "run `k3s-server import --back` to return it to K3s",
            ));
        }
        ImportCandidates::Refused(refusal) => return Err(ImportCommandError::Refused(refusal)),
    };
    let runs = source_locks::is_open(&datastore)?;
    let mut warnings = datastore.warnings.clone();
    warnings.extend(import_blocker.map(|refusal| format!("{}: {}", refusal.why, refusal.fix)));
    if runs {
        warnings
            .push("K3s is running: stop it before the import (`systemctl stop k3s`)".to_owned());
    }
    // A running etcd rewrites its file constantly, so no copy of it would be consistent.
    let seen = if runs && datastore.kind == DatastoreKind::Etcd {
        None
    } else {
        measure(config, &datastore, runs)?
    };
    Ok(report::dry_run(&datastore, seen.as_ref(), &warnings, out)?)
}

fn wanted(config: &Config, source: Option<&Path>) -> Result<ImportCandidates, ImportCommandError> {
    let dir = config.db_dir.display();
    if config.db_dir.join(identity::FILE).exists() {
        return Err(refused(
            format!("{dir} already contains a datastore"),
            format!("to replace it with an import, stop k3s-server and move {dir} away"),
        ));
    }
    if config.boolean(EMPTY) {
        return Err(refused(
            format!("the configuration requests an empty cluster with `{EMPTY}: true`"),
            format!("remove `{EMPTY}` from the configuration to import"),
        ));
    }
    Ok(match source {
        Some(path) => {
            ImportCandidates::Datastore(find::chosen(path, &ImportPaths::of(&config.data_dir))?)
        }
        None => find::search(&config.data_dir)?,
    })
}

fn measure(
    config: &Config,
    datastore: &SourceDatastore,
    runs: bool,
) -> Result<Option<DryRun>, ImportCommandError> {
    let clock = host::env().clock;
    let locking = if runs { Locking::Unlocked } else { Locking::Locked };

    for attempt in 1..=READ_ATTEMPTS {
        let LockedSource { offer, mut files, lock } =
            source_locks::hold(datastore, &config.node_name, locking)?;
        let begin = clock.now();
        let header = ReplyHeader::DryRun(offer.clone());
        let taken = run_child(config, &header, &mut files, ProgressOutput::Operator);
        let took = clock.now() - begin;
        drop(lock);
        // SQLite writes to its main file only occasionally. If that file did not change, the copy
        // is consistent.
        let is_unchanged = source_locks::stamp(&datastore.path)? == offer.files[0].stamp;
        match taken {
            Ok(ImportOutcome::Seen(summary)) if !runs || is_unchanged => {
                return Ok(Some(DryRun { summary, copied: offer.bytes(), took }));
            }
            Ok(ImportOutcome::Refused(refusal)) => {
                return Err(ImportCommandError::Refused(refusal));
            }
            Err(error) if !runs || (is_unchanged && attempt == READ_ATTEMPTS) => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(None)
}

/// Returns the old datastore to K3s.
pub(super) fn back(config: &Config, out: &mut dyn Write) -> Result<(), ImportCommandError> {
    let paths = ImportPaths::of(&config.data_dir);
    let env = host::env();
    let lock = config.db_dir.join("lock");
    if lock.exists() && env.disk.lock(&lock).is_err() {
        let fix = "stop it first: `systemctl disable --now k3s-server`";
        return Err(refused_for_now("k3s-server is running", fix));
    }
    if paths.has_etcd()? {
        return Err(refused(
            format!("K3s already has an etcd in {}", paths.etcd().display()),
            "move it away first if you want the older one back",
        ));
    }
    last_datastore::forget(config)?;
    if paths.give_back(&env)? {
        writeln!(out, "{} is K3s' datastore again", paths.etcd().display())?;
    } else {
        writeln!(out, "there is no etcd to move back; an SQLite datastore is never moved")?;
    }
    writeln!(
        out,
        "to run K3s with its data from before the import, run \
         `rm -f {UPSTREAM_FILE}.d/*k3s-server.yaml` and `systemctl start k3s`\ndata written since \
         the import remains in {}; to import again, move that directory away",
        config.db_dir.display()
    )?;
    Ok(())
}
