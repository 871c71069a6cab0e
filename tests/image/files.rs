//! A directory that represents a board's file system, for running the scripts of k3s-server-board.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

pub const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns a path in the repository.
pub fn project(below: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(below)
}

/// Returns the path of one of the package's scripts.
pub fn script(name: &str) -> PathBuf {
    project(&format!("packaging/board/files/usr/libexec/k3s-server-{name}"))
}

/// Runs a command, and returns whether it succeeded and all its output.
pub fn attempt(command: &mut Command) -> (bool, String) {
    let output = command.env("PATH", PATH).stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    (output.status.success(), printed.into_owned())
}

/// Runs a command that must succeed, and returns its output.
pub fn must(command: &mut Command) -> String {
    let (done, output) = attempt(command);
    assert!(done, "{command:?}: {output}");
    output
}

/// The boot partition and root file system of a board, in a temporary directory.
pub struct Board {
    dir: TempDir,
}

impl Board {
    pub fn new() -> Self {
        let board = Self { dir: tempfile::tempdir().unwrap() };
        for dir in ["boot/firmware", "etc", "proc/device-tree", "root"] {
            fs::create_dir_all(board.path(dir)).unwrap();
        }
        board
    }

    pub fn path(&self, below: &str) -> PathBuf {
        self.dir.path().join(below)
    }

    pub fn put(&self, below: &str, text: &str) {
        fs::create_dir_all(self.path(below).parent().unwrap()).unwrap();
        fs::write(self.path(below), text).unwrap();
    }

    pub fn read(&self, below: &str) -> String {
        fs::read_to_string(self.path(below)).unwrap_or_default()
    }

    /// Creates an ssh key pair with this file name, and returns the public key.
    pub fn new_key(&self, name: &str) -> String {
        must(
            Command::new("ssh-keygen").args(["-t", "ed25519", "-N", "", "-f"]).arg(self.path(name)),
        );
        self.read(&format!("{name}.pub"))
    }

    /// Runs one of the package's scripts, which must succeed without writing to standard error, and
    /// returns its output. Programs in the board's `bin` take precedence over this machine's.
    pub fn run(&self, name: &str, arguments: &[&str]) -> String {
        let output = Command::new(script(name))
            .args(arguments)
            .env_clear()
            .env("PATH", format!("{}:{PATH}", self.path("bin").display()))
            .env("BOARD_ROOT", self.dir.path())
            .env("ADOPT_GROUP", "nogroup")
            .env(k3s_server::isolation::VARIABLE, "1")
            .env("ADOPT_PROGRAM", env!("CARGO_BIN_EXE_k3s-server"))
            .output()
            .unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{name}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}
