//! Files under `target/test-output` that outlive a test: the logs of a failure, and measured times.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::test_name;

fn output_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target/test-output")
}

/// Saves a log of the failing test, with the machine's load, in `target/test-output/failed/TEST/`.
/// Ignores errors, because a second panic would abort the whole test binary.
pub fn keep(name: &str, log: &str) {
    let test = test_name().map_or_else(|| "other-threads".to_owned(), |it| it.replace("::", "."));
    let dir = output_dir().join("failed").join(test);
    drop(fs::create_dir_all(&dir));
    drop(fs::write(dir.join("loadavg"), fs::read("/proc/loadavg").unwrap_or_default()));
    if fs::write(dir.join(name), log).is_ok() {
        eprintln!("kept {}", dir.join(name).display());
    }
}

/// Saves a log file under the names of its directory and of the file.
pub fn keep_file(path: &Path) {
    let (dir, file) = (path.parent().and_then(Path::file_name), path.file_name());
    let name =
        format!("{}-{}", dir.unwrap_or_default().display(), file.unwrap_or_default().display());
    if let Ok(log) = fs::read(path) {
        keep(name.trim_start_matches('.'), &String::from_utf8_lossy(&log));
    }
}

/// Records how long a test waited for permits, which `.ci/test` subtracts from its duration.
pub fn record_wait(test: &str, waited: Duration) {
    append_time("waits", test, waited);
}

/// Records the processor time of one boot of a container, which `.ci/test` adds up for each test.
pub fn record_container_time(used: Duration) {
    append_time("containers", test_name().as_deref().unwrap_or("other-threads"), used);
}

/// Appends a line to a file, if `.ci/test` has created it.
fn append_time(name: &str, test: &str, time: Duration) {
    let file = OpenOptions::new().append(true).open(output_dir().join(name));
    let line = format!("{} {test} {:.3}\n", env!("CARGO_CRATE_NAME"), time.as_secs_f64());
    drop(file.and_then(|mut file| file.write_all(line.as_bytes())));
}
