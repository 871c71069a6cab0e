//! `image/k3s` takes the newest patch release from a mirror, and verifies it.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::files::{attempt, must, project};

const NEWEST: &str = "v1.36.12+k3s1";

/// Copies the scripts into `root`, and makes it a mirror with one release. Returns the binary.
fn create_mirror(root: &Path, version: &str) -> Vec<u8> {
    must(Command::new("cp").arg("-R").args(["image", "packaging"].map(project)).arg(root));
    let release = root.join(version);
    fs::create_dir(&release).unwrap();
    fs::create_dir(root.join("channels")).unwrap();

    let header = [b"\x7fELF".as_slice(), &[0; 14], &[183, 0]].concat();
    fs::write(release.join("k3s-arm64"), &header).unwrap();
    let sums = must(Command::new("sha256sum").arg("k3s-arm64").current_dir(&release));
    fs::write(release.join("sha256sum-arm64.txt"), sums).unwrap();
    header
}

/// Returns the command that downloads from the mirror in `root`.
fn download(root: &Path) -> Command {
    let mut command = Command::new(root.join("image/k3s"));
    command.arg("arm64").env("K3S", "").env("K3S_MIRROR", format!("file://{}", root.display()));
    command
}

#[test]
fn next_minor_version_comes_from_its_channel_and_is_never_replaced_by_another() {
    const NEXT: &str = "v1.37.2+k3s1";
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let binary = create_mirror(root, NEXT);
    let cached = root.join(format!("target/k3s/{NEXT}-arm64"));

    for channel in [NEWEST, "v1.37.0-rc1+k3s1", "<html>"] {
        fs::write(root.join("channels/v1.37"), channel).unwrap();
        let output = download(root).env("K3S_VERSION", "next").output().unwrap();
        assert!(!output.status.success() && output.stdout.is_empty(), "{channel}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("channels/v1.37"), "{output:?}");
    }

    fs::write(root.join("channels/v1.37"), NEXT).unwrap();
    must(download(root).env("K3S_VERSION", "next"));
    assert_eq!(fs::read(cached).unwrap(), binary);
}

#[test]
fn image_gets_the_newest_verified_patch_or_else_the_pinned_release() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let header = create_mirror(root, NEWEST);
    let release = root.join(NEWEST);
    let choose = |channel: &str| {
        let _ = fs::remove_dir_all(root.join("target"));
        fs::write(root.join("channels/v1.36"), channel).unwrap();
        attempt(&mut download(root)).1
    };
    let cached = root.join(format!("target/k3s/{NEWEST}-arm64"));

    let output = choose(NEWEST);
    assert_eq!(fs::read(&cached).ok(), Some(header), "{output}");

    fs::write(release.join("k3s-arm64"), "another file").unwrap();
    for channel in [NEWEST, "v1.37.0+k3s1", "<html>"] {
        let output = choose(channel);
        assert!(output.contains("the pinned") && !cached.exists(), "{channel}: {output}");
    }
}
