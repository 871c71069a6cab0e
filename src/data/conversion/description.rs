//! The description of a source datastore and its files, as `import.json` stores it.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The name of the database file among an etcd's files.
pub(crate) const ETCD_FILE: &str = "db";

/// The name of SQLite's write-ahead log, under which SQLite finds it.
pub(crate) const SQLITE_LOG: &str = "sqlite.db-wal";
/// The name of that log's index, chosen so that SQLite does not find it.
pub(crate) const SQLITE_INDEX: &str = "sqlite.index";

/// The kind of a source datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DatastoreKind {
    /// kine's table in SQLite, used by a single server.
    Sqlite,
    /// K3s' embedded etcd.
    Etcd,
    /// An etcd snapshot, compressed or not.
    Snapshot,
}

impl DatastoreKind {
    /// Returns the name for use in messages.
    pub const fn words(self) -> &'static str {
        match self {
            Self::Sqlite => "SQLite datastore",
            Self::Etcd => "embedded etcd",
            Self::Snapshot => "etcd snapshot",
        }
    }
}

/// The description of a source datastore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceDescription {
    pub kind: DatastoreKind,
    /// The datastore's original path.
    pub origin: PathBuf,
    /// Whether the operator named this datastore instead of the one that K3s would use.
    pub chosen: bool,
    /// The name of this server.
    pub name: String,
    /// The datastore's files in their current state.
    pub files: Vec<SourceFileInfo>,
}

/// One file of a source datastore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceFileInfo {
    /// The file's name within the datastore.
    pub name: String,
    pub bytes: u64,
    /// A fingerprint of the file's metadata, which changes with every write.
    pub stamp: String,
}

impl SourceDescription {
    /// Returns the total size of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

/// The reason why an import or a bootstrap was refused, with a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRefusal {
    /// The description of the problem.
    pub why: String,
    /// The suggested fix.
    pub fix: String,
    /// Whether the problem may be transient, so that a retry may succeed.
    pub again: bool,
}

/// Parses the index of the first entry from the name of one of etcd's log files.
pub(crate) fn first_log_index(name: &str) -> Option<u64> {
    let (_, index) = name.strip_suffix(".wal")?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}
