//! Static checks of the image's files, scripts and units.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The files that the rpi-image-gen layer adds besides the package.
const OVERLAY: &str = "rpi-image-gen/layer/k3s-server.rootfs-overlay";

fn image(below: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("image").join(below)
}

fn read(below: &str) -> String {
    fs::read_to_string(image(below)).unwrap_or_else(|error| panic!("image/{below}: {error}"))
}

fn files(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files(&path, out) } else { out.push(path) }
    }
    out.sort();
}

#[test]
fn data_and_configuration_are_declared_to_stay_across_slots() {
    let shared = read(&format!("{OVERLAY}/etc/rpi-image-gen/slot-shared.d/k3s-server.conf"));
    let settings: Vec<&str> = shared.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(settings, ["Version=1", "Path=/var/lib/k3s-server", "Path=/etc/k3s"]);
    let dropin =
        read(&format!("{OVERLAY}/usr/lib/systemd/system/k3s-server.service.d/10-slots.conf"));
    for path in settings[1..].iter().filter_map(|line| line.strip_prefix("Path=")) {
        assert!(dropin.contains(&format!("AssertPathIsMountPoint={path}\n")), "{path}");
        // The image must contain the mount point.
        assert!(
            read("rpi-image-gen/layer/k3s-server.yaml").contains(&format!("$1{path}\n")),
            "{path}"
        );
    }
}

/// These files are edited on any operating system, so they are ASCII with Unix line ends.
#[test]
fn files_for_the_boot_partition_are_plain_ascii() {
    for file in ["boot/k3s-server.yaml.head", "boot/README.txt"] {
        assert!(read(file).is_ascii() && !read(file).contains('\r'), "{file}");
    }
}

#[test]
fn shell_scripts_of_image_and_packaging_are_well_formed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut all = Vec::new();
    for dir in ["image", "packaging", ".ci"] {
        files(&root.join(dir), &mut all);
    }
    all.extend(
        ["tests/servers/system/boot", "tests/servers/system/tree"].map(|name| root.join(name)),
    );
    let is_script = |path: &PathBuf| {
        let text = fs::read(path).unwrap_or_default();
        text.starts_with(b"#!/bin/sh") || path.extension().is_some_and(|end| end == "sh")
    };
    let scripts: Vec<_> = all.into_iter().filter(is_script).collect();
    assert!(scripts.len() > 12, "{scripts:?}");
    for script in scripts {
        let output = Command::new("sh").arg("-n").arg(&script).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn units_of_the_board_are_understood_by_systemd() {
    let dir = tempfile::tempdir().unwrap();
    let units = crate::files::project("packaging/board/files/usr/lib/systemd/system");
    let mut names = Vec::new();
    for entry in fs::read_dir(units).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let text: String = text
            .lines()
            .map(|line| {
                if let Some((key @ ("ExecStart" | "ExecStartPre"), _)) = line.split_once('=') {
                    format!("{key}=/bin/true\n")
                } else {
                    format!("{line}\n")
                }
            })
            .collect();
        let copy = dir.path().join(path.file_name().unwrap());
        fs::write(&copy, text).unwrap();
        names.push(copy);
    }
    let output = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .args(&names)
        .output()
        .expect("this test needs systemd-analyze: run .ci/setup");
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    let ours: Vec<&str> = printed.lines().filter(|line| line.contains("k3s-server-")).collect();
    assert!(ours.is_empty(), "{ours:#?}");
    assert!(output.status.success(), "{printed}");
}
