//! Installs the package's files into a directory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Returns the top directory of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Installs a file, and fails if the destination exists: it may be a hard link to the source, which
/// a copy would truncate. Executables are large, so they are hard-linked where possible.
pub fn install(from: &Path, to: &Path, mode: u32) {
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    if mode == 0o755 && fs::hard_link(from, to).is_ok() {
        return;
    }
    let copy = || io::copy(&mut File::open(from)?, &mut File::create_new(to)?);
    copy().unwrap_or_else(|error| panic!("{} to {}: {error}", from.display(), to.display()));
    fs::set_permissions(to, PermissionsExt::from_mode(mode)).unwrap();
}

/// Installs the package's files under a directory, with the binary that was built for this test.
pub fn lay_out(below: &Path) {
    let script = Command::new(root().join("packaging/install-files")).arg(below).status();
    assert!(script.unwrap().success());
    install(Path::new(env!("CARGO_BIN_EXE_k3s-server")), &below.join("usr/bin/k3s-server"), 0o755);
}

#[test]
fn package_has_every_file_of_the_systemd_directory_and_nothing_outside_usr() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    lay_out(dir.path());
    let found = Command::new("find").arg(dir.path()).args(["-type", "f"]).output().unwrap();
    let found = String::from_utf8(found.stdout).unwrap();
    assert!(found.lines().all(|it| Path::new(it).starts_with(dir.path().join("usr"))), "{found}");
    let packaged: Vec<_> = found.lines().map(|it| fs::read(it).unwrap()).collect();
    for entry in fs::read_dir(root().join("systemd")).unwrap() {
        let path = entry.unwrap().path();
        assert!(packaged.contains(&fs::read(&path).unwrap()), "{} is not packaged", path.display());
    }
}
