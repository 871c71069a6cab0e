//! Opens a backup without k3s-server, with Debian's `unzip` and `age`.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::NamedTempFile;

/// Runs the manual's command, and returns the decrypted file.
pub fn decrypt_as_in_the_manual(backup: &Path, token: &str) -> NamedTempFile {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/backups.md");
    let page = std::fs::read_to_string(page).unwrap();
    let line = page.lines().find(|line| line.starts_with("unzip -p")).unwrap();
    let output = NamedTempFile::new().unwrap();
    let line = line
        .replace("BACKUP", backup.to_str().unwrap())
        .replace("snapshot.db", output.path().to_str().unwrap());

    // age reads the passphrase only from a terminal, which `script` provides.
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let password = token.rsplit("::server:").next().unwrap();
    writeln!(child.stdin.as_mut().unwrap(), "{password}").unwrap();

    let ended = child.wait_with_output().unwrap();
    assert!(ended.status.success(), "{line}: {}", String::from_utf8_lossy(&ended.stdout));
    output
}
