//! `make deb ARCH=arm64` stops before it builds anything on a machine where it cannot succeed.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use crate::files::{attempt, must, project};
use crate::support::events::assert_mentions;
use crate::support::require;

const MAIN: (&str, &str) = ("debian", "trixie");

/// A copy of the packaging scripts, with its own `/etc/os-release` and apt sources.
struct BuildHost {
    dir: TempDir,
}

impl BuildHost {
    /// `archives` has the directory and the suite of each apt source.
    fn new(distribution: &str, archives: &[(&str, &str)]) -> Self {
        require::root();
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let copied = ["Makefile", "Cargo.toml", "packaging", "image"].map(project);
        must(Command::new("cp").arg("-R").args(copied).arg(root));

        fs::create_dir(root.join("lists")).unwrap();
        let mut sources = Vec::new();
        for (archive, suite) in archives {
            sources.push(format!("deb http://mirror.invalid/{archive} {suite} main\n"));
            // apt lists only the sources whose index has been downloaded.
            let index =
                format!("mirror.invalid_{archive}_dists_{suite}_main_binary-amd64_Packages");
            fs::write(root.join("lists").join(index), "").unwrap();
        }
        let path = root.display();
        let configuration = format!(
            r#"Dir::Etc::sourcelist "{path}/sources.list"; Dir::Etc::sourceparts "-";
               Dir::State::lists "{path}/lists"; Dir::Cache "{path}";"#
        );
        fs::write(root.join("sources.list"), sources.concat()).unwrap();
        fs::write(root.join("apt.conf"), configuration).unwrap();
        fs::write(root.join("os-release"), format!("ID={distribution}\n")).unwrap();
        Self { dir }
    }

    /// Runs a shell line without a network, and returns whether it succeeded and its output.
    fn run(&self, line: &str) -> (bool, String) {
        let line = format!("mount --bind os-release /etc/os-release; {line}");
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-ec", &line]).current_dir(&self.dir);
        attempt(command.env("APT_CONFIG", self.dir.path().join("apt.conf")))
    }

    fn has_started_a_build(&self) -> bool {
        self.dir.path().join("target").exists()
    }
}

#[test]
fn as_root_cross_build_on_ubuntu_names_the_container_command() {
    let host = BuildHost::new("ubuntu", &[]);
    let (succeeded, output) = host.run("make deb ARCH=arm64");
    assert!(!succeeded && !host.has_started_a_build(), "{output}");
    assert_mentions(&output, &[".ci/in-debian make deb ARCH=arm64"]);
}

#[test]
fn as_root_cross_build_without_rustup_names_the_fix() {
    let host = BuildHost::new("debian", &[MAIN]);
    let only_cargo = r#"export CARGO_HOME=$PWD/.cargo PATH=/usr/sbin:/usr/bin
        printf '#!/bin/sh\necho cargo 99.0.0' | install -D /dev/stdin .cargo/bin/cargo
        [ ! -e /usr/bin/rustup ] || mount --bind /dev/null /usr/bin/rustup"#;
    let (succeeded, output) = host.run(&format!("{only_cargo}; make deb ARCH=arm64"));
    assert!(!succeeded && !host.has_started_a_build(), "{output}");
    assert_mentions(&output, &["cargo without rustup", "install Rust with rustup"]);
}

#[test]
fn as_root_check_accepts_debian_with_only_its_main_archive() {
    let host = BuildHost::new("debian", &[MAIN]);
    let (succeeded, output) = host.run("packaging/cross-tree --check");
    assert!(succeeded && !host.has_started_a_build(), "{output}");
}

#[test]
fn as_root_sudo_runs_the_users_cargo_as_that_user_or_stops_before_any_download() {
    let host = BuildHost::new("debian", &[MAIN]);
    let sudo = r#"chown 4321 .; echo "ann:x:4321:4321::$PWD:/bin/sh" | cat /etc/passwd - >passwd
        mount --bind passwd /etc/passwd; unset CARGO_HOME; export SUDO_USER=ann PATH=/usr/bin"#;
    let rustup = r#"printf '#!/bin/sh\necho cargo 1.63.0 of $(id -un)' | install -D /dev/stdin .cargo/bin/cargo"#;
    let (succeeded, output) = host.run(&format!("{sudo}; {rustup}; make image"));
    assert!(!succeeded && !host.has_started_a_build(), "{output}");
    assert_mentions(&output, &["1.63.0 of ann", "rustup"]);
}
