//! Tests of the script that `pam_motd` runs at a login. `system::package` tests its installation.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::events::{assert_mentions, contains_all};
use crate::support::machine::{Machine, until};
use crate::support::process::CommandResult;

/// Returns the script's output, and asserts that it neither fails nor prints an error.
fn login(runtime_dir: &Path) -> String {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("systemd/k3s-server-motd");
    let ran = CommandResult::of(Command::new(script).arg(runtime_dir));
    assert_eq!((ran.status, ran.err.as_str()), (0, ""));
    ran.out
}

fn runtime_dir(machine: &Machine) -> PathBuf {
    machine.dir.join("run")
}

fn add_runtime_dir(machine: &mut Machine) {
    let directory = runtime_dir(machine);
    fs::create_dir(&directory).unwrap();
    machine.environment.push(("RUNTIME_DIRECTORY", directory.display().to_string().leak()));
}

#[test]
fn login_names_a_dead_server_and_a_failed_start() {
    let mut cluster = Cluster::with(3, "", add_runtime_dir);
    let [first, _, third] = &mut cluster.machines[..] else { unreachable!() };
    let directory = runtime_dir(first);

    third.kill();
    let expected = ["needs attention", "pi-3", "sudo k3s-server status"];
    until("the headline", || contains_all(&login(&directory), &expected));

    first.pause();
    assert_mentions(&login(&directory), &["needs attention"]);
    first.resume();

    first.stop();
    assert_eq!(login(&directory), "");

    first.set("cluster-cidr: none\n");
    first.refused();
    assert_mentions(&login(&directory), &["failed"]);
}

#[test]
fn login_prints_only_bounded_text_from_a_regular_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("motd");
    assert_eq!(login(&directory.path().join("absent")), "");

    let other = directory.path().join("other");
    fs::write(&other, "another file").unwrap();
    symlink(&other, &file).unwrap();
    assert_eq!(login(directory.path()), "");

    fs::remove_file(&file).unwrap();
    assert!(Command::new("mkfifo").arg(&file).status().unwrap().success());
    assert_eq!(login(directory.path()), "");

    fs::remove_file(&file).unwrap();
    fs::write(&file, "\x1b[2J\u{9b}2Jtext".repeat(10_000)).unwrap();
    let printed = login(directory.path());
    assert!(
        printed.contains("text") && !printed.contains(['\x1b', '\u{9b}']) && printed.len() < 4_096
    );
}
