//! The layout of the data directory (`db-dir`), and the file names that several modules share. A
//! name that only one module uses is defined there.
//!
//! ```text
//! <db-dir>/lock              locked while a server runs
//!          node.json         this server's identity; written first, at the bootstrap
//!          node.json.spare   a reserved block, to record a start on a full card
//!          token             the join token; token.former has the previous ones
//!          tls/              certificates and keys
//!          wal/              the log since the last checkpoint
//!          state.redb        the state at the last checkpoint
//!          ballast           reserved space, which is freed when the card is full
//!          backups/          backups, unless `etcd-snapshot-dir` is set
//!          backup-retention  the state of the backups' retention
//!          uploading/        a backup that exists only until it is in S3
//!
//!          contacts          the peers' addresses, for a server without a membership
//!          first-server      the vote of a server without data for the one that bootstraps
//!          joining           marks a join that has certificates but no identity yet
//!          leaving           marks that the next start leaves this cluster
//!          import.json       the progress of an import; import-* is its partial output
//!          restoring/        the partial output of a restore
//!          reset-flag        marks that `cluster-reset` has been done
//!
//!          resets            the resets and restores that the data has gone through
//!          yielded           changes when this server's data is replaced after a split brain
//!          order             an operator's pending order to replace the data
//!          last-write        the time of the log's last entry; only a hint
//!          suspect-upgrades.json  the upgrades that may have harmed a board
//!          volumes.json      the nodes of the volumes and the settings of their backups
//!          scrubbed          the time of the last scrub
//!          refilled          the time of the last resync for card damage
//!          flags             the last known critical flags; only a hint
//!          bearer            the card and board that last held the data; only a hint
//!
//!          quarantine-*/     the log and state of a voter that lost acknowledged data
//!          given-up/         the log and state of a learner that the leader removed
//!          former-*/         all data of a cluster that this server has left
//!          wal.damaged-*/    a damaged log that was replaced by a new one
//! ```

use std::path::{Path, PathBuf};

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
