//! What is stored in the data directory (`db-dir`), and the names that several modules use. A name
//! that one module uses stands there.
//!
//! ```text
//! <db-dir>/lock              held while a server runs
//!          node.json         who this server is; written first, at the bootstrap
//!          node.json.spare   a block with which a start is counted on a full card
//!          token             what others join with; token.former: those that it had before
//!          tls/              certificates and keys
//!          wal/              the log since the last checkpoint
//!          state.redb        the state at the last checkpoint
//!          ballast           given back when the card is full
//!          backups/          unless `etcd-snapshot-dir` names another place
//!
//!          contacts          where the others were, for a server without a membership
//!          joining           the certificates are taken, the identity is not
//!          leaving           the next start leaves this cluster
//!          import.json       how far an import is; import-*: what it has made so far
//!          restoring/        what a restore has made so far
//!          reset-flag        `cluster-reset` was done
//!
//!          resets            the resets and restores that the data has gone through
//!          yielded           changes when this server yields to the other side of a split
//!          order             an operator's order to replace the data, until it is carried out
//!          scrubbed          when the card was last checked
//!          refilled          when the others last filled this server again
//!          flags             the critical flags as seen last; a hint
//!          bearer            which card and board it was on last; a hint
//!
//!          quarantine-*/     log and state of a voter that had forgotten what it promised
//!          given-up/         those of a learner that the leader has given up
//!          former-*/         everything of a cluster that this server has left
//!          wal.damaged-*/    a log before it started over
//! ```

use std::path::{Path, PathBuf};

/// Held while a server runs.
pub const LOCK: &str = "lock";

/// The file with the join token.
pub const TOKEN: &str = "token";

/// The tokens that the cluster had before.
pub const FORMER_TOKENS: &str = "token.former";

/// The directory of certificates and keys.
pub const TLS: &str = "tls";

/// The log's directory.
pub const LOG: &str = "wal";

/// The state's file. What is written beside it begins with the same name.
pub const STATE: &str = "state.redb";

/// A reserve file that is deleted to free space when the card is full.
pub const BALLAST: &str = "ballast";

/// The directory of backups.
pub const BACKUPS: &str = "backups";

/// The staging directory of a restore that is not yet certain to succeed.
pub const RESTORING: &str = "restoring";

/// The name prefix of a quarantine directory.
pub const QUARANTINE: &str = "quarantine-";

/// The data of a learner that was given up.
pub const GIVEN_UP: &str = "given-up";

/// The name prefix of a directory with the data of a previous cluster.
pub const FORMER: &str = "former-";

/// The name prefix of a damaged log that was replaced by a new one.
pub const DAMAGED_LOG: &str = "wal.damaged-";

/// The log's directory inside a data directory.
pub fn log_dir(path: &Path) -> PathBuf {
    path.join(LOG)
}
