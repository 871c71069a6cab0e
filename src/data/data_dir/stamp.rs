//! Small files that say when something was done last, by the wall clock.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k3s_server_base::env::small_file;
use k3s_server_base::env::{Env, Open};
use k3s_server_base::types::unix_seconds;

/// What was written last; nothing if that cannot be understood.
pub fn read(env: &Env, path: &Path) -> io::Result<Option<SystemTime>> {
    let seconds = read_line(env, path)?.parse().ok();
    Ok(seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))))
}

/// The file's one short line; empty without a file.
pub(super) fn read_line(env: &Env, path: &Path) -> io::Result<String> {
    if !env.disk.exists(path)? {
        return Ok(String::new());
    }
    let file = env.disk.open(path, Open::Read)?;
    let mut text = vec![0; usize::try_from(file.len()?.min(64)).unwrap_or(64)];
    file.read_at(&mut text, 0)?;
    Ok(String::from_utf8_lossy(&text).trim().to_owned())
}

/// Durable when it returns.
pub async fn write(env: &Env, path: &Path, wall: SystemTime) -> io::Result<()> {
    write_line(env, path, &unix_seconds(wall).to_string()).await
}

/// The same with another line than a time.
pub(super) async fn write_line(env: &Env, path: &Path, line: &str) -> io::Result<()> {
    small_file::replace(env, path, format!("{line}\n").as_bytes()).await
}
