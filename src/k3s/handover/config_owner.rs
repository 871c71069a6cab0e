//! Decides whether the operator or k3s-server configures K3s on this board.
//!
//! An operator may have written `datastore-endpoint` into K3s' own file. Such a configuration stays
//! in effect through every upgrade, until the operator runs `k3s-server k3s adopt`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::own_authority;
use crate::K3sPaths;
use crate::service::effective::EffectiveConfig;
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_cluster::token::AuthorityHash;

/// The marker in the handover's runtime directory for a K3s that k3s-server configures.
const MARKER: &str = "handed-over";

/// The party that configures K3s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigOwner {
    /// k3s-server configures K3s.
    K3sServer,
    /// The operator has configured a datastore in this file.
    Operator(PathBuf),
    /// K3s has data at this path that is not in our datastore.
    NotImported(PathBuf),
}

/// The traces of K3s on a board.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct K3sOnBoard {
    /// Whether K3s was handed over before.
    pub handed_over: bool,
    /// The operator's file that names a datastore.
    pub naming: Option<PathBuf>,
    /// A datastore or a CA that K3s created before any handover.
    pub state: Option<PathBuf>,
}

impl K3sOnBoard {
    /// Returns whether the decision depends on our datastore holding the data of this K3s.
    pub const fn depends_on_import(&self) -> bool {
        !self.handed_over && self.naming.is_none() && self.state.is_some()
    }
}

/// Decides who configures K3s. `imported` states whether our datastore holds the data of this K3s.
pub fn config_owner(found: K3sOnBoard, imported: bool) -> ConfigOwner {
    let K3sOnBoard { handed_over, naming, state } = found;
    match (handed_over, naming, state) {
        (true, _, _) => ConfigOwner::K3sServer,
        (false, Some(file), _) => ConfigOwner::Operator(file),
        (false, None, Some(state)) if !imported => ConfigOwner::NotImported(state),
        (false, None, _) => ConfigOwner::K3sServer,
    }
}

/// Inspects K3s' files. A file that cannot be read is ignored.
pub fn inspect(
    paths: &K3sPaths,
    effective: &EffectiveConfig,
    data_dir: &Path,
    db_dir: &Path,
) -> K3sOnBoard {
    let db = data_dir.join("server/db");
    let own = [db.join("state.db"), db.join("etcd/member/wal")];
    let authority = data_dir.join("server/tls/server-ca.crt");
    let hash = |path: &Path| fs::read(path).ok().map(|file| AuthorityHash::of(&file));
    let is_ours = || hash(&authority) == hash(&db_dir.join("tls/ca.crt"));
    // Without a token or other credentials beside it, the CA comes from the operator.
    let has_run = data_dir.join("server/token").exists() || own_authority::has_run(data_dir);
    let authority = Some(authority.clone()).filter(|path| has_run && path.exists() && !is_ours());
    K3sOnBoard {
        handed_over: paths.is_handed_over(),
        naming: effective.names_datastore(),
        state: own.into_iter().find(|path| path.exists()).or(authority),
    }
}

/// Tells the daemon, which cannot read K3s' drop-ins, whether K3s was handed over. Root calls this
/// before each start of the daemon. It does nothing outside the unit.
pub fn publish(paths: &K3sPaths) -> io::Result<()> {
    let Some(directory) = run_dir::of_handover() else { return Ok(()) };
    if !paths.is_handed_over() {
        return small_file::withdraw(&directory.join(MARKER)).map(drop);
    }
    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    small_file::publish(&directory.join(MARKER), b"", 0o644)
}

/// Returns what [`publish`] has found.
pub fn was_handed_over_at_start() -> bool {
    run_dir::of_handover().is_some_and(|directory| directory.join(MARKER).exists())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::effective::tests::Board;

    fn with(files: &[(&str, &str)], imported: bool) -> String {
        let board = Board::new(files);
        let found = inspect(&board.paths(), &board.read(), &board.path("data"), &board.path("db"));
        let name = |path: PathBuf| path.strip_prefix(board.path("")).unwrap().display().to_string();
        match config_owner(found, imported) {
            ConfigOwner::K3sServer => "program".to_owned(),
            ConfigOwner::Operator(path) => format!("owner: {}", name(path)),
            ConfigOwner::NotImported(path) => format!("itself: {}", name(path)),
        }
    }

    #[test]
    fn k3s_with_a_configured_datastore_keeps_it() {
        let endpoint = "datastore-endpoint: https://127.0.0.1:2379\n";
        let unit = "[Service]\nExecStart=/usr/local/bin/k3s \\\n    server \\\n\t'--datastore-endpoint=https://x' \\\n";
        for (files, expected) in [
            (vec![], "program"),
            (vec![("k3s/config.yaml", "node-name: a\n")], "program"),
            (vec![("k3s/config.yaml", endpoint)], "owner: k3s/config.yaml"),
            (vec![("k3s/config.yaml", "# datastore-endpoint: x\n")], "program"),
            (vec![("k3s/config.yaml", "[\ndatastore-endpoint: x\n")], "owner: k3s/config.yaml"),
            (vec![("k3s/config.yaml.d/1.yaml.old", endpoint)], "program"),
            (vec![("k3s/config.yaml.d/1.yaml", endpoint)], "owner: k3s/config.yaml.d/1.yaml"),
            (vec![("units/k3s.service", unit)], "owner: units/k3s.service"),
            (
                vec![("units/k3s.service", "[Service]\nExecStart=/usr/local/bin/k3s server\n")],
                "program",
            ),
            (
                vec![("units/k3s.service.env", "K3S_DATASTORE_ENDPOINT='https://x'\n")],
                "owner: units/k3s.service.env",
            ),
            (
                vec![("k3s/config.yaml", endpoint), ("k3s/config.yaml.d/99-k3s-server.yaml", "")],
                "program",
            ),
        ] {
            assert_eq!(with(&files, false), expected, "{files:?}");
        }
    }

    #[test]
    fn k3s_that_has_run_before_is_taken_over_only_with_its_data() {
        let sqlite = [("data/server/db/state.db", "")];
        let etcd = [("data/server/db/etcd/member/wal/0.wal", "")];

        assert_eq!(with(&sqlite, false), "itself: data/server/db/state.db");
        assert_eq!(with(&etcd, false), "itself: data/server/db/etcd/member/wal");
        assert_eq!(with(&sqlite, true), "program");
        let authority = ("data/server/tls/server-ca.crt", "a");
        let (token, ours) = (("data/server/token", "t"), ("db/tls/ca.crt", "a"));
        assert_eq!(with(&[authority, token], false), "itself: data/server/tls/server-ca.crt");
        assert_eq!(with(&[authority, token], true), "program");
        assert_eq!(with(&[authority, token, ours], false), "program");
        assert_eq!(with(&[authority], false), "program", "the operator has placed this CA");
    }
}
