//! The map of the data directory (`db-dir`), and the file names that several modules share. A name
//! that only one module uses is defined there.
//!
//! The product does not consult [`MAP`]. Tests do: they fail on a file that it does not name, and
//! damage each small file that it names.

use std::path::{Path, PathBuf};

use EndedBy::{Completion, Leaving, Operator, Resync};
use Kind::{Bulk, Datastore, Essential, Marker, Record, Reserve};

/// Everything that the data directory can contain. A reboot keeps all of it, and a new card none.
#[rustfmt::skip]
pub const MAP: &[Entry] = &[
    // The datastore.
    entry("wal/", Datastore, Resync, "the log since the last checkpoint"),
    entry("state.redb*", Datastore, Resync, "the state at the last checkpoint"),
    // The identity and the credentials.
    entry("node.json", Essential, Leaving, "this server's ids and its count of starts"),
    entry("contacts", Essential, Leaving, "the members and their addresses"),
    entry("token", Essential, Leaving, "the join token"),
    entry("tls/ca.crt", Essential, Leaving, "the cluster's CA"),
    entry("tls/ca.key", Essential, Leaving, "the key of the CA"),
    entry("tls/server.crt", Essential, Resync, "the certificate of port 2379"),
    entry("tls/server.key", Essential, Resync, "the key of server.crt"),
    entry("tls/peer.crt", Essential, Resync, "the certificate of port 2380"),
    entry("tls/peer.key", Essential, Resync, "the key of peer.crt"),
    entry("tls/client.crt", Essential, Resync, "the certificate of K3s and of commands"),
    entry("tls/client.key", Essential, Resync, "the key of client.crt"),
    // What a server remembers beside the datastore.
    entry("token.former", Record, Leaving, "the previous tokens; a restore keeps them"),
    entry("flags", Record, Leaving, "the last known critical flags"),
    entry("resets", Record, Leaving, "the resets and restores of the data"),
    entry("yielded", Record, Leaving, "a number that changes when an order replaces the data"),
    entry("bearer", Record, Leaving, "the card and board that last held the data"),
    entry("scrubbed", Record, Leaving, "the time and the progress of the last scrub"),
    entry("refilled", Record, Leaving, "the time of the last resync for card damage"),
    entry("last-write", Record, Resync, "the time of the log's last entry"),
    entry("backup-retention", Record, Operator, "the state of the backups' retention"),
    entry("backup-copies", Record, Operator, "which backups are copies from other servers"),
    entry("volumes.json", Record, Operator, "the volumes' nodes and backup settings"),
    entry("suspect-upgrades.json", Record, Operator, "the upgrades that may have harmed a board"),
    entry("receiver-addresses.json", Record, Operator, "the addresses of notification receivers"),
    entry("interfaces.json", Record, Operator, "the subnet of the board's cluster"),
    // What a worker remembers.
    entry("worker.json", Record, Operator, "the worker's cluster and its servers"),
    entry("refused-name", Record, Completion, "the name that the cluster has refused"),
    entry("name-has-id", Marker, Operator, "the node's name ends with an id"),
    // Operations in progress.
    entry("first-server", Record, Completion, "the vote for the server that bootstraps"),
    entry("order", Record, Completion, "an operator's order to replace the data"),
    entry("import.json", Record, Completion, "the progress of an import"),
    entry("import-*", Bulk, Completion, "the partial output of an import"),
    entry("restoring/", Bulk, Completion, "the partial output of a restore"),
    entry("uploading/", Bulk, Completion, "a backup that exists only until it is in S3"),
    entry("joining", Marker, Completion, "a join has credentials but no identity yet"),
    entry("leaving", Marker, Completion, "the next start leaves this cluster"),
    entry("reset-flag", Marker, Completion, "`cluster-reset` has been done"),
    entry("*.new", Reserve, Completion, "the next version of a small file"),
    // The lock and the reserves for a full card.
    entry("lock", Reserve, Operator, "a lock that is held while a server runs"),
    entry("ballast", Reserve, Operator, "space that is freed when the card is full"),
    entry("node.json.spare", Reserve, Leaving, "a block with which a start is counted"),
    // Copies, and data that is out of use.
    entry("backups/", Bulk, Operator, "backups, unless `etcd-snapshot-dir` is set"),
    entry("quarantine-*", Bulk, Operator, "the log and state from before a resync"),
    entry("given-up/", Bulk, Operator, "the log and state of a learner that was removed"),
    entry("former-*", Bulk, Operator, "all data of a cluster that this server has left"),
    entry("wal.damaged-*", Bulk, Operator, "a damaged log that was replaced"),
    entry("*.damaged", Bulk, Operator, "a damaged small file that was replaced"),
];

/// A file or directory of the data directory.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The relative path. A directory ends with `/`, and `*` at either end stands for any text.
    pub name: &'static str,
    pub kind: Kind,
    pub ended_by: EndedBy,
    /// What the entry holds, or for a marker what it means.
    pub content: &'static str,
}

/// The kind of an entry, which determines what its damage costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The log or the state. A server with peers resyncs.
    Datastore,
    /// A small file that a start needs, and rebuilds from the server's data or from a peer.
    Essential,
    /// A small file without which a server starts.
    Record,
    /// A file whose existence changes what a start does.
    Marker,
    /// A file whose content is never used.
    Reserve,
    /// Data that an ordinary start does not read.
    Bulk,
}

/// The event that takes an entry out of use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndedBy {
    /// The end of the operation that created the entry.
    Completion,
    /// A resync, which moves the entry to `quarantine-*`, or whatever causes [`Self::Leaving`].
    Resync,
    /// A restore or a move to another cluster, which moves the entry to `former-*`.
    Leaving,
    /// A deletion by the operator, or under a retention that the manual describes.
    Operator,
}

const fn entry(name: &'static str, kind: Kind, ended_by: EndedBy, content: &'static str) -> Entry {
    Entry { name, kind, ended_by, content }
}

impl Entry {
    /// Returns whether this entry covers a file, given its path within the data directory.
    pub fn covers(&self, file: &str) -> bool {
        if let Some(suffix) = self.name.strip_prefix('*') {
            return file.ends_with(suffix);
        }
        if self.name.ends_with(['*', '/']) {
            return file.starts_with(self.name.trim_end_matches('*'));
        }
        file == self.name
    }
}

/// The name suffix of a damaged small file that was replaced.
pub const DAMAGED: &str = ".damaged";

/// The lock file, which is held while a server runs.
pub const LOCK: &str = "lock";

/// The file with the join token.
pub const TOKEN: &str = "token";

/// The file with the cluster's previous join tokens.
pub const FORMER_TOKENS: &str = "token.former";

/// The directory of certificates and keys.
pub const TLS: &str = "tls";

/// The log's directory.
pub const LOG: &str = "wal";

/// The state file. Its temporary files have this name as their prefix.
pub const STATE: &str = "state.redb";

/// A reserve file that is deleted to free space when the card is full.
pub const BALLAST: &str = "ballast";

/// The directory of backups.
pub const BACKUPS: &str = "backups";

/// The staging directory of a restore that is not yet certain to succeed.
pub const RESTORING: &str = "restoring";

/// The name prefix of a quarantine directory.
pub const QUARANTINE: &str = "quarantine-";

/// The directory with the data of a learner that the leader removed for lack of progress.
pub const GIVEN_UP: &str = "given-up";

/// The name prefix of a directory with the data of a previous cluster.
pub const FORMER: &str = "former-";

/// The name prefix of a damaged log that was replaced by a new one.
pub const DAMAGED_LOG: &str = "wal.damaged-";

/// Returns the log's directory inside the data directory `path`.
pub fn log_dir(path: &Path) -> PathBuf {
    path.join(LOG)
}
