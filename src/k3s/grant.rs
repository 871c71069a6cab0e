//! Lets the server's account at what K3s has used as root: settings that may hold secrets, and the
//! directory of the backups.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use nix::unistd::{Uid, User};

use super::K3sPaths;
use k3s_server_base::env::account::{Access, Account};
use k3s_server_base::env::{host, small_file};
use k3s_server_cluster::client::block_on;
use k3s_server_host::systemctl;
use k3s_server_settings::config::Config;

/// The account that the package makes.
const SERVICE: &str = "k3s-server";

/// What the unit's sandbox hides.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// Opens the sandbox for the directory of the backups.
const UNIT_DROPIN: &str = "k3s-server.service.d/00-from-k3s.conf";

/// Everything for the group; and the sticky bit, so that it cannot delete what root has there.
const SHARED: u32 = 0o1070;

/// Who runs the server, if this is root and that is not.
fn runner(config: &Config) -> Option<User> {
    let owner = fs::metadata(&config.db_dir).ok().map(|dir| Uid::from_raw(dir.uid()));
    let user = match owner.filter(|owner| !owner.is_root()) {
        Some(owner) => User::from_uid(owner),
        None => User::from_name(SERVICE),
    };
    user.ok().flatten().filter(|_| Uid::effective().is_root())
}

fn is_service(config: &Config) -> bool {
    runner(config).is_some() && config.settings().items("config").is_empty()
}

fn access(config: &Config, path: &Path) -> Access {
    let is_sandboxed = is_service(config) && HIDDEN.iter().any(|hidden| path.starts_with(hidden));
    if is_sandboxed || path.is_relative() {
        return Access::Hidden;
    }
    let account = runner(config).and_then(|user| Account::named(&user.name));
    account.and_then(|account| account.access(path)).unwrap_or(Access::Reads)
}

/// Whether the server cannot get to a path, whatever its own mode is.
pub(crate) fn is_hidden(config: &Config, path: &Path) -> bool {
    access(config, path) == Access::Hidden
}

/// Whether the server can read a file.
pub(crate) fn is_readable(config: &Config, path: &Path) -> bool {
    access(config, path) == Access::Reads
}

/// Replaces a file of the configuration, durably. The server can read it, other users never.
pub fn file(config: &Config, path: &Path, text: &str) -> io::Result<()> {
    replace(path, text, runner(config).map(|user| user.gid.as_raw()), 0o640)
}

fn replace(path: &Path, text: &str, group: Option<u32>, mode: u32) -> io::Result<()> {
    let open_up = |path: &Path, mode| {
        chown(path, None, group)?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    };
    let (disk, dir) = (host::env().disk, path.parent().unwrap_or(Path::new("/")));
    if !dir.exists() {
        fs::create_dir_all(dir)?;
        // It can be entered by those who can read the file.
        open_up(dir, mode | ((mode & 0o444) >> 2))?;
        disk.sync_dir(&dir.join(".."))?;
    }
    block_on(small_file::replace_with(&*disk, path, text.as_bytes(), |new| open_up(new, mode)))?
}

/// Lets the server write into a directory, and says what was changed for that.
pub(crate) fn directory(
    config: &Config,
    places: &K3sPaths,
    dir: &Path,
    out: &mut dyn Write,
) -> io::Result<()> {
    let Some(user) = runner(config) else { return Ok(()) };
    if let Some(units) = places.units.first().filter(|_| is_service(config)) {
        // JSON's quotes and escapes are systemd's, too.
        let quoted = serde_json::Value::from(format!("-{}", dir.display())).to_string();
        let text = format!(
            "# Written by k3s-server for the etcd-snapshot-dir of K3s.\n[Service]\nReadWritePaths={}\n",
            quoted.replace('%', "%%")
        );
        let path = units.join(UNIT_DROPIN);
        if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            replace(&path, &text, None, 0o644)?;
            writeln!(out, "{} opens the unit's sandbox for {}", path.display(), dir.display())?;
            reload_units()?;
        }
    }
    let found = fs::metadata(dir)?;
    let is_groups = found.gid() == user.gid.as_raw() && found.mode() & 0o070 == 0o070;
    if found.uid() != user.uid.as_raw() && !is_groups && found.mode() & 0o007 != 0o007 {
        chown(dir, None, Some(user.gid.as_raw()))?;
        fs::set_permissions(dir, Permissions::from_mode(found.mode() | SHARED))?;
        writeln!(out, "the group of {} may now add files to {}", user.name, dir.display())?;
    }
    Ok(())
}

/// Also counts for a start that is under way.
fn reload_units() -> io::Result<()> {
    if systemctl::is_booted() { systemctl::run(&["daemon-reload"]) } else { Ok(()) }
}
