//! Gives the daemon's unprivileged account access to files and directories that root provides:
//! configuration files, a `db-dir` outside the unit's state directory, and the backup directory.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

use crate::service::detect::service;
use crate::storage::{backup_target, disks};
use crate::{K3sPaths, server_file};
use k3s_server_base::env::account::{Access, Account};
use k3s_server_base::env::{host, small_file};
use k3s_server_cluster::client::block_on;
use k3s_server_host::systemctl;
use k3s_server_settings::config::Config;
use k3s_server_settings::config::keys::DEFAULT_DB_DIR;

/// The account that the package creates.
pub(crate) const SERVICE_ACCOUNT: &str = "k3s-server";

/// The directories that the unit's sandbox hides.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// The directories that stay read-only in the sandbox of a server with a backup directory.
const PROTECTED: [&str; 5] = ["/usr", "/boot", "/etc", "/home", "/root"];

/// The drop-in that makes the backup directory writable inside the sandbox.
pub(crate) const BACKUP_DROPIN: &str = "k3s-server.service.d/00-from-k3s.conf";

/// The generator's drop-in, whose name sorts after those of the operator.
const GENERATED_DROPIN: &str = "k3s-server.service.d/zz-writable-paths.conf";

/// The drop-in that makes `db-dir` writable inside the sandbox.
pub(crate) const DB_DIR_DROPIN: &str = "k3s-server.service.d/00-db-dir.conf";

/// Full access for the group, and the sticky bit, so that the group cannot delete root's files.
const SHARED_MODE: u32 = 0o1070;

/// Returns the user that runs the daemon, if this process is root and the daemon is not.
fn daemon_user(config: &Config) -> Option<User> {
    let owner = fs::metadata(&config.db_dir).ok().map(|dir| Uid::from_raw(dir.uid()));
    let user = match owner.filter(|owner| !owner.is_root()) {
        Some(owner) => User::from_uid(owner),
        None => User::from_name(SERVICE_ACCOUNT),
    };
    user.ok().flatten().filter(|_| Uid::effective().is_root())
}

fn is_service(config: &Config) -> bool {
    daemon_user(config).is_some() && config.settings().items("config").is_empty()
}

fn is_hidden_by_sandbox(path: &Path) -> bool {
    HIDDEN.iter().any(|hidden| path.starts_with(hidden))
}

fn access(config: &Config, path: &Path) -> Access {
    if (is_service(config) && is_hidden_by_sandbox(path)) || path.is_relative() {
        return Access::Hidden;
    }
    let account = daemon_user(config).and_then(|user| Account::named(&user.name));
    account.and_then(|account| account.access(path)).unwrap_or(Access::Reads)
}

/// Returns whether the daemon cannot reach a backup directory, regardless of its own mode.
pub(crate) fn is_hidden(config: &Config, dir: &Path) -> bool {
    let config = config.clone();
    let path = dir.to_owned();
    let found =
        backup_target::call(dir, backup_target::TIMEOUT, move || Ok(access(&config, &path)));
    found.is_ok_and(|access| access == Access::Hidden)
}

/// Returns whether the daemon can read a file.
pub(crate) fn is_readable(config: &Config, path: &Path) -> bool {
    access(config, path) == Access::Reads
}

/// Returns whether a resolved path is one of the private directories above K3s' own datastore. A
/// disk for the datastore may be mounted there, so [`db_dir`] lets the daemon pass through them.
fn is_above_k3s_datastore(path: &Path, data_dir: &Path) -> bool {
    ["", "db", "db/etcd"].iter().any(|name| disks::resolve(&server_file(data_dir, name)) == path)
}

/// Returns the parent directory that keeps the daemon from reaching `dir`, which need not exist.
/// The installer's dry run calls this before the package has created the account.
pub(crate) fn blocking_parent(dir: &Path, data_dir: &Path) -> Option<PathBuf> {
    let dir = disks::resolve(dir);
    let account = Account::named(SERVICE_ACCOUNT);
    let is_closed = |parent: &Path| {
        let denies_others = fs::metadata(parent).is_ok_and(|found| found.mode() & 0o001 == 0);
        let access = || account.as_ref().and_then(|account| account.access(&parent.join(".")));
        denies_others
            && !is_above_k3s_datastore(parent, data_dir)
            && access().is_none_or(|access| access == Access::Hidden)
    };
    let hidden = HIDDEN.iter().map(Path::new).find(|hidden| dir.starts_with(hidden));
    hidden.or_else(|| dir.ancestors().skip(1).find(|parent| is_closed(parent))).map(Path::to_owned)
}

/// Durably replaces a configuration file. The daemon can read the file, and other users cannot.
pub fn file(config: &Config, path: &Path, text: &str) -> io::Result<()> {
    replace(path, text, daemon_user(config).map(|user| user.gid.as_raw()), 0o640)
}

/// Durably replaces a file, and creates its directory if necessary.
pub fn replace(path: &Path, text: &str, group: Option<u32>, mode: u32) -> io::Result<()> {
    let set_access = |path: &Path, mode| {
        chown(path, None, group)?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    };

    let disk = host::env().disk;
    let dir = path.parent().unwrap_or(Path::new("/"));
    if !dir.exists() {
        fs::create_dir_all(dir)?;
        // Users who may read the file may also enter the directory.
        set_access(dir, mode | ((mode & 0o444) >> 2))?;
        disk.sync_dir(&dir.join(".."))?;
    }
    block_on(small_file::replace_with(&*disk, path, text.as_bytes(), |new| set_access(new, mode)))?
}

/// Creates a `db-dir` that lies outside the unit's state directory, and opens the sandbox for it.
/// A directory that already has content keeps its owner and its mode.
pub fn db_dir(config: &Config, paths: &K3sPaths, out: &mut dyn Write) -> io::Result<()> {
    let Ok(Some(user)) = User::from_name(SERVICE_ACCOUNT) else { return Ok(()) };
    let dir = disks::resolve(&config.db_dir);
    let is_in_state_directory = dir.starts_with(disks::resolve(Path::new(DEFAULT_DB_DIR)));
    if !is_service(config) || is_in_state_directory || is_hidden_by_sandbox(&dir) {
        return Ok(());
    }

    create_public_directories(&dir)?;
    for parent in dir.ancestors().skip(1) {
        if is_above_k3s_datastore(parent, &config.data_dir) {
            allow_passing(parent, &user, out)?;
        }
    }

    let is_unused = fs::read_dir(&dir)?.flatten().all(|entry| entry.file_name() == "lost+found");
    if is_unused && fs::metadata(&dir)?.uid() != user.uid.as_raw() {
        fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
        chown(&dir, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        writeln!(out, "{} now belongs to the user {}", dir.display(), user.name)?;
    }

    open_sandbox(paths, DB_DIR_DROPIN, "db-dir", Some(writable(&dir)), out)
}

/// Durably creates a directory and its missing parents.
fn create_public_directories(dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|path| !path.exists()).collect();
    for path in missing.into_iter().rev() {
        fs::create_dir(path)?;
        // The unit's umask would lock the daemon out of the parent directories.
        fs::set_permissions(path, Permissions::from_mode(0o755))?;
        host::env().disk.sync_dir(&path.join(".."))?;
    }
    Ok(())
}

/// Lets the user's group pass through a directory, without the right to list it.
fn allow_passing(dir: &Path, user: &User, out: &mut dyn Write) -> io::Result<()> {
    let found = fs::metadata(dir)?;
    let search_bit = if found.gid() == user.gid.as_raw() { 0o010 } else { 0o001 };
    if found.mode() & search_bit != 0 {
        return Ok(());
    }

    fs::set_permissions(dir, Permissions::from_mode(found.mode() & !0o070 | 0o010))?;
    chown(dir, None, Some(user.gid.as_raw()))?;
    writeln!(out, "the group {} may now pass through {}", user.name, dir.display())
}

/// Lets the daemon write to the backup directory, and reports the change that this needed.
pub(crate) fn backup_dir(config: &Config, dir: &Path, out: &mut dyn Write) -> io::Result<()> {
    let Some(User { uid, gid, name, .. }) = daemon_user(config) else { return Ok(()) };
    let path = dir.to_owned();
    let was_closed = backup_target::call(dir, backup_target::TIMEOUT, move || {
        backup_target::check_mounted(&path)?;
        let found = fs::metadata(&path)?;
        let group_has_access = found.gid() == gid.as_raw() && found.mode() & 0o070 == 0o070;
        let is_closed =
            found.uid() != uid.as_raw() && !group_has_access && found.mode() & 0o007 != 0o007;
        if is_closed {
            chown(&path, None, Some(gid.as_raw()))?;
            fs::set_permissions(&path, Permissions::from_mode(found.mode() | SHARED_MODE))?;
        }
        Ok(is_closed)
    })?;
    if was_closed {
        writeln!(out, "the group {name} may now add files to {}", dir.display())?;
    }
    Ok(())
}

/// Opens the sandbox for `etcd-snapshot-dir`, without accessing that directory.
pub fn backup_sandbox(config: &Config, paths: &K3sPaths, out: &mut dyn Write) -> io::Result<()> {
    let settings = config.backups.dir.as_ref().map(|dir| writable_without_naming([dir]));
    open_sandbox(paths, BACKUP_DROPIN, "etcd-snapshot-dir", settings, out)
}

/// Replaces the unit's `ReadWritePaths=` if a drop-in has more than `db-dir` there, as releases
/// before 0.5.0 required for backups. This runs in the generator, because such a path can block
/// every command of the unit, even one with the prefix `+`.
pub fn override_writable_paths(paths: &K3sPaths, generated: &Path) -> io::Result<()> {
    let named = service::writable_paths(paths, systemctl::DATASTORE);
    if named.iter().all(|(file, _)| file.ends_with(DB_DIR_DROPIN)) {
        return Ok(());
    }
    let settings = writable_without_naming(named.iter().map(|(_, path)| path));
    let dropin = generated.join(GENERATED_DROPIN);
    fs::create_dir_all(dropin.parent().unwrap_or(generated))?;
    fs::write(
        dropin,
        format!("# Written by k3s-server-generator.\n[Service]\nReadWritePaths=\n{settings}"),
    )
}

/// Returns the unit's settings that make these directories writable.
///
/// systemd fails or hangs at a path in `ReadWritePaths=` whose NAS is off, even with the prefix
/// `-`. The settings therefore leave mounted disks to the file permissions.
fn writable_without_naming<'a>(directories: impl IntoIterator<Item = &'a PathBuf>) -> String {
    let mut settings = "ProtectSystem=full\n".to_owned();
    for path in directories {
        if PROTECTED.iter().any(|top| path.starts_with(top)) {
            // A NAS is mounted below a directory such as /usr/local or /home/pi, not at it.
            settings += &writable(&path.components().take(3).collect::<PathBuf>());
        }
    }
    settings
}

fn writable(dir: &Path) -> String {
    // systemd accepts JSON's quoting and escapes.
    let quoted = serde_json::Value::from(format!("-{}", dir.display())).to_string();
    format!("ReadWritePaths={}\n", quoted.replace('%', "%%"))
}

/// Writes or removes a drop-in of the unit. The change applies even to a start that is in progress.
fn open_sandbox(
    paths: &K3sPaths,
    dropin: &str,
    key: &str,
    settings: Option<String>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let Some(path) = paths.units.first().map(|units| units.join(dropin)) else { return Ok(()) };
    let text =
        settings.map(|lines| format!("# Written by k3s-server for `{key}`.\n[Service]\n{lines}"));
    if fs::read_to_string(&path).ok() == text {
        return Ok(());
    }
    if let Some(text) = text {
        replace(&path, &text, None, 0o644)?;
        writeln!(out, "{} opens the unit's sandbox for `{key}`", path.display())?;
    } else {
        fs::remove_file(&path)?;
    }
    if systemctl::is_booted() { systemctl::run(&["daemon-reload"]) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generator_replaces_the_paths_of_the_operator_and_keeps_db_dir_writable() {
        let units = tempfile::tempdir().unwrap();
        let paths = K3sPaths { units: vec![units.path().to_owned()], ..K3sPaths::default() };
        let generate_after = |dropin: &str, named: &str| {
            let text = format!("[Service]\nReadWritePaths={named}\n");
            replace(&units.path().join(dropin), &text, None, 0o644).unwrap();
            let generated = tempfile::tempdir().unwrap();
            override_writable_paths(&paths, generated.path()).unwrap();
            fs::read_to_string(generated.path().join(GENERATED_DROPIN)).ok()
        };

        assert_eq!(generate_after(DB_DIR_DROPIN, "-/usr/local/db"), None);

        let text =
            generate_after("k3s-server.service.d/override.conf", "/mnt \"-/my nas\"").unwrap();
        let expected = "ReadWritePaths=\nProtectSystem=full\nReadWritePaths=\"-/usr/local\"\n";
        assert!(text.ends_with(expected), "{text}");
    }
}
