//! `image/k3s` takes the release of a channel from a mirror, and verifies it.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::files::{must, project};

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
    fs::write(root.join("channels/stable"), NEWEST).unwrap();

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
fn image_gets_stable_or_else_a_verified_release_of_the_tested_minor_version() {
    const STABLE: &str = "v1.40.1+k3s1";
    const TESTED: &str = "v1.36.3+k3s1";
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    create_mirror(root, NEWEST);
    for release in [STABLE, TESTED] {
        must(Command::new("cp").args(["-R", NEWEST, release]).current_dir(root));
    }
    let chosen = || {
        let _ = fs::remove_dir_all(root.join("target"));
        let output = download(root).output().unwrap();
        let path = String::from_utf8(output.stdout).unwrap();
        path.trim().trim_start_matches("target/k3s/").trim_end_matches("-arm64").to_owned()
    };
    let damage = |release: &str| fs::write(root.join(release).join("k3s-arm64"), "other").unwrap();

    assert_eq!(chosen(), TESTED);
    for (channel, text, expected) in [
        ("v1.36", STABLE, TESTED),
        ("v1.36", NEWEST, NEWEST),
        ("stable", "<html>", NEWEST),
        ("stable", STABLE, STABLE),
    ] {
        fs::write(root.join("channels").join(channel), text).unwrap();
        assert_eq!(chosen(), expected, "{channel}: {text}");
    }

    for (damaged, expected) in [(STABLE, NEWEST), (NEWEST, TESTED), (TESTED, "")] {
        damage(damaged);
        assert_eq!(chosen(), expected, "{damaged} is damaged");
    }
}

#[test]
fn named_channel_has_no_fallback() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    create_mirror(root, NEWEST);
    fs::write(root.join("channels/v1.36"), NEWEST).unwrap();

    let output = download(root).env("K3S_VERSION", "stable").output().unwrap();

    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
}
