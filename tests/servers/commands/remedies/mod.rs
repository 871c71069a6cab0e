//! The fix that an error prints works when an operator follows it.
//!
//! Each test causes a problem, checks that the printed fix names the command, key or path that the
//! operator needs, applies that fix, and checks that the problem is gone. The tests never match the
//! sentences around those names.
//!
//! [`files`] covers configuration mistakes, [`data_dir`] damaged data and certificates, [`clusters`]
//! problems between servers, [`imports`] the datastore of an earlier K3s, and [`starts`] the rest.
//!
//! There is no systemd here: where a fix names `systemctl start k3s-server`, the test starts the
//! process. `system::remedies` follows the fixes that need a real host.

mod clusters;
mod data_dir;
mod files;
mod imports;
mod starts;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::support::machine::{Machine, program};
use crate::support::process::CommandResult;

/// Returns a data directory that holds the key `kept` and one backup.
fn template() -> &'static Path {
    static TEMPLATE: OnceLock<PathBuf> = OnceLock::new();
    TEMPLATE.get_or_init(|| {
        // All tests share the directory, so only the next run can remove it.
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("remedies");
        drop(fs::remove_dir_all(&dir));
        let mut server = Machine::configured("pi-1", "").started();
        server.put("kept", "yes");
        server.cli(&["etcd-snapshot", "save", "--name", "kept"]).done();
        server.stop();
        copy(server.db_dir(), &dir);
        dir
    })
}

/// Returns a stopped server whose data directory is a copy of [`template`].
fn with_data(config: &str) -> Machine {
    let server = Machine::configured("pi-1", config);
    copy(template(), server.db_dir());
    server
}

/// Starts the server, checks that it still has the key `kept`, and stops it.
fn assert_serves_data(server: &mut Machine) {
    server.up();
    assert_eq!(server.value("kept"), "yes", "the data was lost");
    server.stop();
}

/// Returns the output of a start that must fail.
#[track_caller]
fn failed_start(server: &Machine) -> String {
    let ran = server.try_start(&[]);
    assert_ne!(ran.status, 0, "{ran:?}");
    ran.output()
}

/// Copies a directory with its modes and owners.
fn copy(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    let cp = cp.args(["-a", "--sparse=always", "-T"]).arg(from).arg(to);
    assert!(cp.status().unwrap().success());
}

fn move_away(path: &Path) {
    fs::rename(path, path.with_extension("away")).unwrap();
}

/// Overwrites a range of a file with noise.
fn corrupt(path: &Path, from: usize, bytes: usize) {
    let mut content = fs::read(path).unwrap();
    for (at, byte) in content[from..from + bytes].iter_mut().enumerate() {
        *byte = u8::try_from(at * 167 % 251).unwrap();
    }
    fs::write(path, content).unwrap();
}

/// Runs a shell command that can find the program under test.
fn shell(line: &str) -> CommandResult {
    let program = program();
    let bin = Path::new(program.get_program()).parent().unwrap().display();
    let mut shell = Command::new("sh");
    shell.env_clear().env("PATH", format!("{bin}:/usr/sbin:/usr/bin:/sbin:/bin"));
    shell.env(k3s_server::isolation::VARIABLE, "1");
    CommandResult::of(shell.args(["-ec", line]))
}

/// Runs a shell command that must succeed, and returns its standard output.
#[track_caller]
fn run(line: &str) -> String {
    let ran = shell(line);
    assert_eq!(ran.status, 0, "{line}: {ran:?}");
    ran.out
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
