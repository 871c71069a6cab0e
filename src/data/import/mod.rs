//! Imports the data of an existing K3s: its SQLite datastore, its embedded etcd, or an etcd
//! snapshot.
//!
//! Everything that a client may remember is preserved: keys and values, create and modification
//! revisions, the current and compacted revisions, the history since the compaction, versions and
//! leases.
//!
//! # Stages
//!
//! | stage | done by | a power cut leaves | the next start |
//! |---|---|---|---|
//! | find | root (`source_locks`, `find`) | nothing | searches again |
//! | copy | root sends (`protocol`), the daemon's user receives (`unprivileged_side`) | a partial copy | copies again |
//! | convert, compare | the daemon's user (`conversion::convert`) | the copy and a partial state | converts again; copies only if K3s has written since |
//! | rename the old etcd | root | a verified state, and the old etcd under either name | continues with the state |
//! | install | the daemon (`conversion::stage`) | state and log, possibly without `node.json` | repeats the installation |
//!
//! # Why no write is lost
//!
//! Root holds the locks that K3s takes when it opens its datastore, from before the first byte is
//! read until the new state is verified and the old etcd is renamed. If K3s is running, it holds
//! those locks and the import does not start; if K3s starts during the import, it waits for them.
//! The copy from an interrupted attempt is reused only if no file's length, modification time or
//! inode has changed.
//!
//! # Invariants
//!
//! - The old datastore is read and locked, but never written. An etcd directory is renamed, because
//!   K3s would use it regardless of its configuration.
//! - A log that has provably lost writes is rejected. If it may have lost some, the import is not
//!   reported as verified.
//! - Root parses no datastore. The daemon's user parses a copy.
//! - No cluster is bootstrapped next to a datastore that was not imported, unless the operator asks
//!   for that.
//! - The new state is exactly what the store itself would have written; imports have no special
//!   format.
//! - Memory use does not depend on the size of the datastore.

pub mod bootstrap_guard;
mod child;
mod command;
mod error;
mod etcd;
mod etcd_log;
mod find;
mod kine;
pub mod last_datastore;
mod pace;
mod protocol;
mod report;
mod root_side;
mod source_locks;
mod sqlite_log;
mod unit_hooks;
mod unprivileged_side;

#[cfg(test)]
pub(crate) mod tests;

use std::io::Write;
use std::path::PathBuf;

pub use child::take;
pub use root_side::{ImportCommandError, TAKE};
pub use unit_hooks::etcd_left_in_place;

use crate::conversion::description::ImportRefusal;
use k3s_server_settings::config::Config;

/// The import operation to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportRequest {
    /// Import the datastore at this path, or K3s' own if none is given.
    Import(Option<PathBuf>),
    /// Report what an import would do, without keeping the result.
    DryRun(Option<PathBuf>),
    /// Return the old etcd to K3s.
    Back,
    /// Run the hook before the server starts. The server itself reports any problem.
    BeforeStart,
    /// Run the hook after the server has started successfully.
    AfterStart,
}

/// Performs an import request. `import_blocker` is the reason why this host's K3s datastore is
/// incompatible with the configuration, if it is.
pub fn run(
    config: &Config,
    request: &ImportRequest,
    import_blocker: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    match request {
        ImportRequest::Import(source) => {
            command::run_manually(config, source.as_deref(), import_blocker, out)
        }
        ImportRequest::DryRun(source) => {
            command::dry_run(config, source.as_deref(), import_blocker, out)
        }
        ImportRequest::Back => command::back(config, out),
        ImportRequest::BeforeStart => unit_hooks::before_start(config, import_blocker, out),
        ImportRequest::AfterStart => unit_hooks::after_start(config, out),
    }
}
