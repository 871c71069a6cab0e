//! Restores a backup: this server becomes the only member of a cluster with the backup's data, and
//! orders the servers that it reaches to resync.
//!
//! # Modules
//!
//! `backup` finds and reads the backup and its token. `local_data` reads this server's data, and
//! `peer_client` queries the other servers through `probing`. [`replaced_history`] collects from
//! all three what the restored data must record, and `cluster` chooses the cluster id and CA.
//! `plan` runs these checks, and `progress` and `report` describe the course and the result. `run`
//! carries the plan out, and [`replace_files`] replaces the files. [`unit`] stops and starts the
//! service. `from_quarantine` turns quarantined data into a backup, `copies` compares it with that
//! of the other servers, and [`resolve_split`] ends a split brain. `board_objects` compares node
//! passwords and claims, and `volume_requests` ends the backup's requests for volumes. [`trial`]
//! writes the settings of a rehearsal.
//!
//! # Invariants
//!
//! - A restore that is refused, or fails before the new state is complete, leaves the data
//!   directory unchanged and sends no order. On a new card it leaves no directory.
//! - Only servers that the prompt has named get an order.
//! - The restored data records every reset and past member that this server, the backup or a
//!   responding server knows. No server with older data can therefore displace it.
//! - The revision continues far above any that the replaced data can have reached, and all earlier
//!   revisions count as compacted. Clients therefore rebuild their caches and watches.
//! - The restored data has no pending request for a volume, so no board repeats one.

mod backup;
mod board_objects;
mod cluster;
mod copies;
mod error;
mod from_quarantine;
mod known_tokens;
mod local_data;
mod peer_client;
mod plan;
mod probing;
mod progress;
pub mod replace_files;
pub mod replaced_history;
mod report;
pub mod resolve_split;
mod run;
pub mod trial;
pub mod unit;
mod volume_requests;

#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod tests;

pub use backup::{OpenBackup, RestoreRequest, verify};
pub use copies::{OtherCopy, other_copies};
pub use error::RestoreError;
pub use known_tokens::KnownTokens;
pub use plan::{Restore, RestoreScope};
pub use progress::{ProgressReporter, RestoreProgress};
pub use report::UNDO;
pub use run::{RestorePreview, as_reset};
