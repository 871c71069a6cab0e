//! Small files that record the wall-clock time at which something was last done.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_base::types::unix_seconds;

/// Reads the recorded time. Returns `None` if the file is missing or cannot be parsed.
pub fn read(env: &Env, path: &Path) -> io::Result<Option<SystemTime>> {
    let seconds = read_line(env, path)?.parse().ok();
    Ok(seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))))
}

/// Reads the file's single short line, or an empty string if the file is missing or damaged.
pub(super) fn read_line(env: &Env, path: &Path) -> io::Result<String> {
    match kept_file::read(&*env.disk, path, kept_file::text).into_result() {
        Ok(text) => Ok(text.unwrap_or_default().trim().to_owned()),
        Err(unusable) if unusable.is_damage() => Ok(String::new()),
        Err(unusable) => Err(unusable.into()),
    }
}

/// Durably records a time.
pub async fn write(env: &Env, path: &Path, wall: SystemTime) -> io::Result<()> {
    write_line(env, path, &unix_seconds(wall).to_string()).await
}

/// Durably replaces the file's content with `line`.
pub(super) async fn write_line(env: &Env, path: &Path, line: &str) -> io::Result<()> {
    small_file::replace(env, path, format!("{line}\n").as_bytes()).await
}
