//! Remembers damage across a restart, in place of the time of the last scrub.
//!
//! Without that time, the next scrub runs minutes after the start. If it finds nothing, the error
//! has passed, and the scrub replaces this record by its time.

use std::io;
use std::path::Path;

use futures_util::FutureExt as _;

use super::stamp;
use k3s_server_base::env::Env;
use k3s_server_base::types::Damage;
use k3s_server_store::mvcc::Store;

pub(super) const FILE: &str = "scrubbed";

const PREFIX: &str = "damaged=";
const STOPPED: &str = " stopped";

pub(super) fn read(env: &Env, dir: &Path) -> Damage {
    let line = stamp::read_line(env, &dir.join(FILE)).unwrap_or_default();
    let Some(value) = line.strip_prefix(PREFIX) else { return Damage::default() };
    let count = value.strip_suffix(STOPPED);
    Damage {
        locations: count.unwrap_or(value).parse().unwrap_or(0),
        has_stopped_server: count.is_some(),
    }
}

pub(super) async fn write(env: &Env, dir: &Path, damage: Damage) -> io::Result<()> {
    let suffix = if damage.has_stopped_server { STOPPED } else { "" };
    stamp::write_line(env, &dir.join(FILE), &format!("{PREFIX}{}{suffix}", damage.locations)).await
}

/// Records that the store has failed at a read, if it has.
pub async fn note_failed_read(env: &Env, store: &Store) {
    let has_failed = store.failed().now_or_never().is_some_and(|failure| failure.is_of_read());
    let Some(dir) = store.path().parent().filter(|_| has_failed) else { return };

    let damage = Damage { locations: read(env, dir).locations.max(1), has_stopped_server: true };
    if let Err(error) = write(env, dir, damage).await {
        tracing::warn!(%error, "cannot record that the state is damaged");
    }
}
