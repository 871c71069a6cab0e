//! Decides whether a new cluster may be bootstrapped on a host that already has K3s, or that has
//! had a cluster ([`last_datastore`]).
//!
//! To the operator, an empty cluster next to an existing datastore looks like total data loss. A
//! cluster is therefore bootstrapped only after the root process, which can read K3s' files, has
//! confirmed that there is nothing to import, or after the operator has explicitly requested an
//! empty cluster.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::find::{self, ImportCandidates, SourceDatastore};
use super::last_datastore;
pub use super::last_datastore::EMPTY;
use crate::conversion::ConversionError;
use crate::conversion::description::ImportRefusal;
use crate::conversion::stage::{self, ImportStage};
use k3s_server_base::env::Env;
use k3s_server_settings::config::Config;

/// Returns the error for an existing K3s datastore whose import was not requested.
pub(super) fn not_requested(found: &SourceDatastore) -> ImportRefusal {
    ImportRefusal {
        why: format!(
            "K3s has an existing {} in {}, and a new cluster would start without that data",
            found.kind.words(),
            found.path.display()
        ),
        fix: format!(
            "set `cluster-init: true` on this server alone to import it at the first start, or \
             `{EMPTY}: true` to start an empty cluster, and restart k3s-server"
        ),
        again: false,
    }
}

/// Checks that a cluster may be bootstrapped, using the result that the import recorded before this
/// start or, if there is none, K3s' files.
pub fn may_bootstrap(config: &Config, env: &Env, dir: &Path) -> Result<(), ImportRefusal> {
    if let Some(missing) = last_datastore::missing(config, env) {
        return missing.refuse_unless_members_may_call(config);
    }
    if config.boolean(EMPTY) {
        return Ok(());
    }
    let recorded = stage::load(env, dir).map_err(refusal_of)?;
    decide(recorded, || find::search(&config.data_dir), &config.data_dir)
}

/// Describes the data that the unit's first start will use, given that it imports before it
/// bootstraps. Returns `None` if it will start empty, as far as this user can see.
pub fn describe_first_start(
    config: &Config,
    env: &Env,
    dir: &Path,
) -> Result<Option<String>, ImportRefusal> {
    let is_staged = matches!(stage::load(env, dir), Ok(Some(ImportStage::Converted(_))));
    if let Some(missing) = last_datastore::missing(config, env)
        && !is_staged
    {
        return Err(missing.refusal(config));
    }
    if config.boolean(EMPTY) {
        return Ok(None);
    }
    match stage::load(env, dir) {
        Ok(Some(ImportStage::Nothing)) => return Ok(None),
        Ok(Some(ImportStage::Converted(_))) => {
            return Ok(Some(
                "the first start will use the data that was imported from K3s".to_owned(),
            ));
        }
        // The next import either resumes from this stage or starts over.
        Ok(Some(ImportStage::Refused(_) | ImportStage::Copied(..)) | None) | Err(_) => {}
    }
    match find::search(&config.data_dir) {
        Ok(ImportCandidates::Datastore(found)) if config.boolean("cluster-init") => {
            Ok(Some(format!(
                "the first start will import K3s' {} from {}",
                found.kind.words(),
                found.path.display()
            )))
        }
        Ok(ImportCandidates::Datastore(found)) => Err(not_requested(&found)),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
        found => decide(None, || found, &config.data_dir).map(|()| None),
    }
}

/// Returns the suggested fix for when K3s' etcd was moved away but the imported data is missing.
pub(super) fn give_back() -> String {
    format!(
        "run `k3s-server import --back` to return it to K3s, or set `{EMPTY}: true` to start an \
         empty cluster"
    )
}

fn refusal_of(error: ConversionError) -> ImportRefusal {
    ImportRefusal {
        why: error.to_string(),
        fix: error.fix().to_owned(),
        again: error.is_transient(),
    }
}

fn decide(
    recorded: Option<ImportStage>,
    search: impl FnOnce() -> io::Result<ImportCandidates>,
    data_dir: &Path,
) -> Result<(), ImportRefusal> {
    let manual_fix = || {
        format!(
            "run `k3s-server import` as root, which imports the data or confirms that there is \
             none; to start an empty cluster, set `{EMPTY}: true`"
        )
    };
    match recorded {
        Some(ImportStage::Nothing) => return Ok(()),
        Some(ImportStage::Refused(refusal) | ImportStage::Copied(_, Some(refusal))) => {
            return Err(refusal);
        }
        Some(ImportStage::Copied(_, None) | ImportStage::Converted(_)) => {
            return Err(ImportRefusal {
                why: "an import of K3s' data was started but has not finished".to_owned(),
                fix: "run `systemctl restart k3s-server`, or `k3s-server import` as root, to \
                     resume the import"
                    .to_owned(),
                again: true,
            });
        }
        None => {}
    }
    match search() {
        Ok(ImportCandidates::Nothing) => Ok(()),
        Ok(ImportCandidates::Refused(refusal)) => Err(refusal),
        Ok(ImportCandidates::Datastore(found)) => {
            Err(ImportRefusal { fix: manual_fix(), ..not_requested(&found) })
        }
        Ok(ImportCandidates::EtcdMoved(path)) => Err(ImportRefusal {
            why: format!(
                "an earlier import moved K3s' etcd to {}, but the imported data is missing",
                path.display()
            ),
            fix: give_back(),
            again: false,
        }),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(ImportRefusal {
            why: format!(
                "K3s is installed in {}, but this user lacks the permission to check it for a \
                 datastore",
                data_dir.display()
            ),
            fix: manual_fix(),
            again: false,
        }),
        Err(error) => Err(ImportRefusal {
            why: format!("cannot check {} for a K3s datastore: {error}", data_dir.display()),
            fix: format!(
                "make the directory readable, or set `{EMPTY}: true` to start an empty cluster"
            ),
            again: true,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conversion::description::DatastoreKind;

    fn found(kind: DatastoreKind) -> io::Result<ImportCandidates> {
        Ok(ImportCandidates::Datastore(SourceDatastore::new(kind, "/k3s/db".into())))
    }

    #[test]
    fn bootstrap_is_refused_unless_an_existing_datastore_is_ruled_out() {
        let decide = |recorded, search: fn() -> io::Result<ImportCandidates>| {
            decide(recorded, search, Path::new("/k3s"))
        };
        let refusal =
            || ImportRefusal { why: "why".to_owned(), fix: "fix".to_owned(), again: true };
        assert_eq!(decide(None, || Ok(ImportCandidates::Nothing)), Ok(()));
        assert_eq!(decide(Some(ImportStage::Nothing), || found(DatastoreKind::Sqlite)), Ok(()));
        assert_eq!(
            decide(Some(ImportStage::Refused(refusal())), || Ok(ImportCandidates::Nothing)),
            Err(refusal())
        );
        let refused = decide(None, || found(DatastoreKind::Etcd)).unwrap_err();
        assert!(refused.why.contains("embedded etcd in /k3s/db"), "{}", refused.why);
        let hidden = decide(None, || Err(ErrorKind::PermissionDenied.into())).unwrap_err();
        assert!(
            hidden.why.contains("lacks the permission") && hidden.fix.contains(EMPTY),
            "{hidden:?}"
        );
        assert!(
            decide(None, || Ok(ImportCandidates::EtcdMoved("/k3s/etcd.before-k3s-server".into())))
                .is_err()
        );
    }
}
