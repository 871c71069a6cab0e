//! Small files that record the wall-clock time at which something was last done.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k3s_server_base::env::small_file;
use k3s_server_base::env::{Env, Open};
use k3s_server_base::types::unix_seconds;

/// Reads the recorded time. Returns `None` if the file is missing or cannot be parsed.
pub fn read(env: &Env, path: &Path) -> io::Result<Option<SystemTime>> {
    let seconds = read_line(env, path)?.parse().ok();
    Ok(seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))))
}

/// Reads the file's single short line, or an empty string if the file is missing.
pub(super) fn read_line(env: &Env, path: &Path) -> io::Result<String> {
    if !env.disk.exists(path)? {
        return Ok(String::new());
    }
    let file = env.disk.open(path, Open::Read)?;
    let mut text = vec![0; usize::try_from(file.len()?.min(64)).unwrap_or(64)];
    file.read_at(&mut text, 0)?;
    Ok(String::from_utf8_lossy(&text).trim().to_owned())
}

/// Durably records a time.
pub async fn write(env: &Env, path: &Path, wall: SystemTime) -> io::Result<()> {
    write_line(env, path, &unix_seconds(wall).to_string()).await
}

/// Durably replaces the file's content with `line`.
pub(super) async fn write_line(env: &Env, path: &Path, line: &str) -> io::Result<()> {
    small_file::replace(env, path, format!("{line}\n").as_bytes()).await
}
