//! Looks after the directories `data/HASH`, into which each release of K3s unpacks itself.
//!
//! K3s does that without an fsync, takes a directory that is there for whole, and never deletes
//! one. It unpacks again whatever is missing, so nothing here holds data.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use k3s_server_platform::installer::release::Checksum;
use k3s_server_platform::k3s::program::PROGRAM;

/// K3s' own list of what it has unpacked.
const SUMS: &str = ".sha256sums";

fn succeeds(command: &mut Command) -> bool {
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// Has the program in place unpack itself, and makes that durable before it is started.
pub(super) fn unpack(data_dir: &Path) -> io::Result<()> {
    remove_torn(&data_dir.join("data"))?;
    // Any command unpacks. A program that cannot does not become ready either, and is taken back.
    succeeds(
        Command::new(PROGRAM)
            .args(["kubectl", "version", "--client"])
            .env("K3S_DATA_DIR", data_dir),
    );
    match fs::File::open(data_dir) {
        Ok(directory) => Ok(nix::unistd::syncfs(directory)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// The newest directory, if a power cut has left files of it empty.
fn remove_torn(data: &Path) -> io::Result<()> {
    let Ok(current) = fs::canonicalize(data.join("current")) else { return Ok(()) };
    let programs = current.join("bin");
    let mut check = Command::new("sha256sum");
    check.args(["--check", "--status", SUMS]).current_dir(&programs);
    if releases(data).contains(&current) && programs.join(SUMS).exists() && !succeeds(&mut check) {
        tracing::info!("deleting {}: K3s has not unpacked it whole", current.display());
        fs::remove_dir_all(current)?;
    }
    Ok(())
}

/// Deletes the releases before the last two, unless a process still runs from one: the shim of a
/// container stays that of the release which has started it.
pub(super) fn remove_old(data_dir: &Path) -> io::Result<()> {
    let data = data_dir.join("data");
    let linked = ["current", "previous"].map(|link| fs::canonicalize(data.join(link)));
    let running = fs::read_dir("/proc")?.flatten().map(|pid| fs::read_link(pid.path().join("exe")));
    let used: Vec<PathBuf> = linked.into_iter().chain(running).flatten().collect();
    for release in releases(&data) {
        if !used.iter().any(|path| path.starts_with(&release)) {
            tracing::info!("deleting {}: a former K3s has unpacked it", release.display());
            fs::remove_dir_all(release)?;
        }
    }
    Ok(())
}

fn releases(data: &Path) -> Vec<PathBuf> {
    let entries = fs::canonicalize(data).and_then(fs::read_dir).into_iter().flatten().flatten();
    let is_release = |entry: &fs::DirEntry| {
        entry.file_name().to_string_lossy().parse::<Checksum>().is_ok()
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
    };
    entries.filter(is_release).map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use sha2::{Digest as _, Sha256};

    use super::*;

    fn release(data: &Path, digit: &str) -> PathBuf {
        let (release, sum) = (data.join(digit.repeat(64)), Sha256::new_with_prefix("runc"));
        fs::create_dir_all(release.join("bin")).unwrap();
        fs::write(release.join("bin/runc"), "runc").unwrap();
        fs::write(release.join("bin").join(SUMS), format!("{}  ./runc\n", Checksum::from(sum)))
            .unwrap();
        release
    }

    #[test]
    fn only_releases_that_are_torn_or_unused_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let [old, running, previous, current] = ["a", "b", "c", "d"].map(|one| release(&data, one));
        symlink(&previous, data.join("previous")).unwrap();
        symlink(&current, data.join("current")).unwrap();
        fs::create_dir(data.join("cni")).unwrap();
        // Another test's child could inherit a file that this process has open for writing.
        assert!(succeeds(Command::new("cp").arg("/bin/cat").arg(running.join("bin"))));
        let mut shim = Command::new(running.join("bin/cat")).stdin(Stdio::piped()).spawn().unwrap();

        remove_old(dir.path()).unwrap();
        remove_torn(&data).unwrap();
        shim.wait().unwrap();

        let stay =
            [&old, &running, &previous, &current, &data.join("cni")].map(|path| path.exists());
        assert_eq!(stay, [false, true, true, true, true]);
        fs::write(current.join("bin/runc"), "").unwrap();
        remove_torn(&data).unwrap();
        assert!(!current.exists() && previous.exists());
    }
}
