//! Checks that this server's cluster-wide settings match the cluster's, and reports exactly which
//! ones differ.
//!
//! Some settings affect the whole cluster. Two servers with different service networks or different
//! component lists silently undo each other's work. K3s compares some of these settings once, when
//! a server first joins, and its error names neither values nor servers. Here all of them are
//! recorded in the cluster and compared at every join and start. The comparison uses a canonical
//! form, so a default equals the same value written out.
//!
//! # Structure
//!
//! [`CriticalFlags::of`] extracts the flags from a validated configuration.
//! [`CriticalFlags::found`] creates the record for a new cluster, and [`CriticalFlags::matches`]
//! compares with an existing [`ClusterFlags`]. Both return [`MatchedFlags`], the proof that
//! bootstrap and join require. [`matching`] defines what is compared when, and [`change`](change())
//! changes one flag in the record. [`correction`](correction()) takes an edited file into the
//! record of a cluster without data. The module performs no I/O, and the store treats the record as
//! opaque bytes.
//!
//! # Invariants
//!
//! - Only a bootstrap, or a comparison without differences, creates a [`MatchedFlags`].
//! - [`Flag::ALL`] contains exactly the keys that the key table marks as critical.
//! - Flags that this release does not know are preserved when it rewrites a record.
//!
//! # Out of scope
//!
//! When to compare and which node to query (`join`, `server`), and the commands that show and
//! change flags (`etcd`, `cli`).

pub mod matching;

mod change;
mod compare;
mod correction;
mod flag;
mod format;
mod render;
mod value;

#[cfg(test)]
mod mismatch_tests;

pub use change::{ChangeRefused, FlagChange, change};
pub use compare::{
    ClusterFlags, ClusterSide, CriticalFlags, FlagMismatch, MatchedFlags, Mismatches,
    PreviousValues, RecordedFlag,
};
pub use correction::{Correction, StoredData, correction};
pub use flag::{Changeability, Flag};
pub use format::FlagsDecodeError;
pub use matching::FlagsError;
pub use render::{date, day, line};
pub use value::FlagValue;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{
        ConfigPaths, ConfigSources, HostFacts, LoadedConfig, Problems, SourceFile, resolve,
    };

    /// Loads a configuration from the text of a file.
    pub(super) fn loaded(text: &str) -> Result<LoadedConfig, Problems> {
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: std::collections::BTreeMap::new(),
            host: HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() },
            paths: ConfigPaths::default(),
        };
        let source = SourceFile {
            name: "config.yaml".to_owned(),
            bytes: text.as_bytes().to_vec(),
            mode: 0o600,
        };
        resolve(&[source], Problems::default(), &request)
    }

    /// Returns the critical flags of a configuration file with this text.
    pub(super) fn flags(text: &str) -> CriticalFlags {
        let loaded = loaded(text).unwrap_or_else(|problems| panic!("{text}\n{problems}"));
        CriticalFlags::of(&loaded.config)
    }
}
