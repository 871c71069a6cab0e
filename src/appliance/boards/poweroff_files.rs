//! Passes a request to power off between the command, the root unit and the daemon, through files
//! in `/run`. Each file has one writer, and none survives a reboot.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::poweroff_request::{BoardList, PoweroffRequest};
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_k3s::credentials::read_below;

/// The daemon's list of the cluster's boards, from which the command makes its request.
pub const BOARDS: &str = "boards";

/// The command's request, in root's directory.
pub const COMMAND: &str = "poweroff-command";

/// The merged request. The root unit and the daemon each have one in their own directory, and that
/// of the daemon starts the root unit.
pub const MERGED: &str = "poweroff";

/// Returns the time since the boot in milliseconds, which all processes of a board share.
pub fn now() -> i64 {
    let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let hundredths = uptime.split(' ').next().unwrap_or_default().replace('.', "");
    hundredths.parse::<i64>().unwrap_or(0) * 10
}

/// Reads a file without following a link, because the daemon's user may own it.
pub fn read<T: DeserializeOwned>(directory: impl AsRef<Path>, name: &str) -> Option<T> {
    serde_json::from_slice(&read_below(directory.as_ref(), &[name]).ok()?).ok()
}

/// Replaces a file, or removes it if `value` is `None`.
pub fn write<T: Serialize>(
    directory: impl AsRef<Path>,
    name: &str,
    value: Option<&T>,
) -> io::Result<()> {
    small_file::publish_json(&directory.as_ref().join(name), value, 0o644)
}

/// Returns whether the daemon has accepted a request to power off. Boards are then expected to
/// stop, so it starts no failover and sends no notification.
pub fn is_powering_off() -> bool {
    run_dir::own().is_some_and(|own| own.join(MERGED).exists())
}

/// Returns the boards that this daemon has published.
pub fn published_boards() -> BoardList {
    run_dir::own().and_then(|own| read(own, BOARDS)).unwrap_or_default()
}

/// Returns a checksum of the published boards, by which a server sees that a worker has its list.
pub fn boards_checksum() -> Option<u32> {
    Some(crc32c::crc32c(&read_below(run_dir::own()?, &[BOARDS]).ok()?))
}

/// Publishes the boards of the cluster. A board that is not reporting keeps its last boot id, so
/// that a request still reaches it after a short outage.
pub fn publish_boards(mut boards: BoardList) {
    let Some(own) = run_dir::own() else { return };
    let before = published_boards();
    for (name, board) in &mut boards {
        board.boot = board.boot.take().or_else(|| before.get(name)?.boot.clone());
    }
    if boards != before
        && let Err(error) = write(own, BOARDS, Some(&boards))
    {
        tracing::debug!(%error, "cannot publish the list of boards");
    }
}

/// Merges root's request and those `received` from other boards into the daemon's own. Returns the
/// result in the form in which it is sent to other boards.
pub fn relay(
    boot: Option<&str>,
    received: impl IntoIterator<Item = PoweroffRequest>,
) -> Option<PoweroffRequest> {
    /// Serializes the tasks of a server that update the file.
    static UPDATE: Mutex<()> = Mutex::new(());
    let own = run_dir::own()?;
    let boot = boot?;
    let _guard = UPDATE.lock().unwrap_or_else(PoisonError::into_inner);
    let known = read(own, MERGED);
    let of_root = read(run_dir::TURN, MERGED);
    let mut received = received.into_iter().peekable();
    if known.is_none() && of_root.is_none() && received.peek().is_none() {
        return None;
    }

    let now = now();
    let received = received.map(|request| request.shifted(now));
    let merged = PoweroffRequest::merged(known.clone(), received.chain(of_root), boot, now);
    if merged != known
        && let Err(error) = write(own, MERGED, merged.as_ref())
    {
        tracing::warn!(%error, "cannot pass the request to power off to the root unit");
    }
    merged.map(|request| request.shifted(-now))
}
