//! Decides whether a cluster may be bootstrapped on a host that has a K3s.
//!
//! An empty cluster beside a datastore looks to its owner like the loss of everything. So nothing
//! is bootstrapped before root, who may read K3s' files, has said that there is nothing to import,
//! or the owner has asked for an empty cluster by name.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::ImportError;
use super::find::{self, ImportCandidates, SourceDatastore};
use super::protocol::ImportRefusal;
use super::stage::{self, ImportStage};
use k3s_server_base::env::Env;
use k3s_server_settings::config::{Config, StartMode};

/// The key by which an owner asks for an empty cluster beside a datastore of K3s.
pub const EMPTY: &str = "cluster-init-empty";

/// Why nothing is bootstrapped beside a datastore whose import was not asked for.
pub(super) fn not_asked(found: &SourceDatastore) -> ImportRefusal {
    ImportRefusal {
        why: format!(
            "K3s has its {} in {}, and a new cluster beside it would be empty",
            found.kind.words(),
            found.path.display()
        ),
        fix: format!(
            "with `cluster-init: true` the first start imports it; for an empty cluster, write `{EMPTY}: true`"
        ),
        again: false,
    }
}

/// Looks at what was said before this start; if nothing was, at K3s' files.
pub fn may_found(config: &Config, env: &Env, dir: &Path) -> Result<(), ImportRefusal> {
    if config.boolean(EMPTY) {
        return Ok(());
    }
    let said = stage::load(env, dir).map_err(refusal_of)?;
    decide(said, || find::look(&config.data_dir), &config.data_dir)
}

/// What the first start of the unit begins with, which imports before it bootstraps; `None`: with
/// an empty datastore, as far as this user may see.
pub fn outlook(config: &Config, env: &Env, dir: &Path) -> Result<Option<String>, ImportRefusal> {
    if config.boolean(EMPTY) {
        return Ok(None);
    }
    match stage::load(env, dir) {
        Ok(Some(ImportStage::Nothing)) => return Ok(None),
        Ok(Some(ImportStage::Converted(_))) => {
            return Ok(Some(
                "the first start goes on with K3s' data, which is imported".to_owned(),
            ));
        }
        // The next import goes on from there, or starts over.
        Ok(Some(ImportStage::Refused(_) | ImportStage::Copied(..)) | None) | Err(_) => {}
    }
    match find::look(&config.data_dir) {
        Ok(ImportCandidates::Datastore(found)) if config.start == StartMode::Found => {
            Ok(Some(format!(
                "the first start imports the {} of K3s in {}",
                found.kind.words(),
                found.path.display()
            )))
        }
        Ok(ImportCandidates::Datastore(found)) => Err(not_asked(&found)),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
        found => decide(None, || found, &config.data_dir).map(|()| None),
    }
}

/// What helps where an etcd was set aside and there is nothing instead of it.
pub(super) fn give_back() -> String {
    format!(
        "`k3s-server import --back` gives it back to K3s; for an empty cluster, write `{EMPTY}: true`"
    )
}

fn refusal_of(error: ImportError) -> ImportRefusal {
    ImportRefusal {
        why: error.to_string(),
        fix: error.remedy().to_owned(),
        again: error.may_pass(),
    }
}

fn decide(
    said: Option<ImportStage>,
    look: impl FnOnce() -> io::Result<ImportCandidates>,
    data_dir: &Path,
) -> Result<(), ImportRefusal> {
    let by_hand = || {
        format!(
            "run `k3s-server import` as root, which imports it or says that there is nothing; \
             for an empty cluster, write `{EMPTY}: true`"
        )
    };
    match said {
        Some(ImportStage::Nothing) => return Ok(()),
        Some(ImportStage::Refused(refusal) | ImportStage::Copied(_, Some(refusal))) => {
            return Err(refusal);
        }
        Some(ImportStage::Copied(_, None) | ImportStage::Converted(_)) => {
            return Err(ImportRefusal {
                why: "an import of K3s' data was begun and is not finished".to_owned(),
                fix: "start the unit again (`systemctl restart k3s-server`), or run `k3s-server import` as root: it goes on where it was".to_owned(),
                again: true,
            });
        }
        None => {}
    }
    match look() {
        Ok(ImportCandidates::Nothing) => Ok(()),
        Ok(ImportCandidates::Refused(refusal)) => Err(refusal),
        Ok(ImportCandidates::Datastore(found)) => {
            Err(ImportRefusal { fix: by_hand(), ..not_asked(&found) })
        }
        Ok(ImportCandidates::SetAside(path)) => Err(ImportRefusal {
            why: format!(
                "an import has set {} aside, and what it made of it is not here",
                path.display()
            ),
            fix: give_back(),
            again: false,
        }),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(ImportRefusal {
            why: format!(
                "there is a K3s in {}, and this user may not see whether it has a datastore",
                data_dir.display()
            ),
            fix: by_hand(),
            again: false,
        }),
        Err(error) => Err(ImportRefusal {
            why: format!("cannot look for a datastore of K3s in {}: {error}", data_dir.display()),
            fix: format!("make it readable, or write `{EMPTY}: true` for an empty cluster"),
            again: true,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::protocol::DatastoreKind;

    fn found(kind: DatastoreKind) -> io::Result<ImportCandidates> {
        Ok(ImportCandidates::Datastore(SourceDatastore::new(kind, "/k3s/db".into())))
    }

    #[test]
    fn nothing_is_founded_beside_a_datastore_that_is_not_ruled_out() {
        let decide = |said, look: fn() -> io::Result<ImportCandidates>| {
            decide(said, look, Path::new("/k3s"))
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
        assert!(hidden.why.contains("may not see") && hidden.fix.contains(EMPTY), "{hidden:?}");
        assert!(
            decide(None, || Ok(ImportCandidates::SetAside("/k3s/etcd.before-k3s-server".into())))
                .is_err()
        );
    }
}
