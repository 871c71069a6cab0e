//! Checks that the account which runs the server can read the files that it needs.
//!
//! `check` usually runs as root, which can read everything. The service runs under its own account
//! and in a sandbox, so a configuration that works for root can still fail at startup.

use std::fs;
use std::path::{Path, PathBuf};

use k3s_server_base::env::account::{Access, Account};
use k3s_server_base::fix_steps::quoted_path;
use k3s_server_base::layout::{Entry, Kind, MAP, TOKEN};
use k3s_server_settings::config::keys::DEFAULT_DB_DIR;
use k3s_server_settings::config::{
    Config, Problem, ProblemKind, Problems, TokenSource, ValueOrigin,
};

/// The service account that the package creates.
const SERVICE: &str = "k3s-server";

/// The directories that the unit's sandbox hides from the service.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// The depth to which an entry of the data directory is searched for files with the wrong owner. A
/// command that ran as root may have left such files.
const DEPTH: usize = 1;

/// The account that is expected to run the server.
struct Runner {
    account: Account,
    /// Whether the server runs in the package's unit, and therefore in its sandbox.
    is_service: bool,
}

impl Runner {
    /// Returns the service account if the default configuration file is checked, and otherwise the
    /// owner of the data directory. Returns `None` if that is the current user.
    fn of(config: &Config) -> Option<Self> {
        let is_own_file = config.settings().items("config").is_empty();
        let service = Account::named(SERVICE).filter(|_| is_own_file);
        let is_service = service.is_some();
        let account = service.or_else(|| Account::owner(&config.db_dir))?;
        (!account.is_own()).then_some(Self { account, is_service })
    }

    fn access(&self, path: &Path) -> Access {
        if self.is_service && HIDDEN.iter().any(|hidden| path.starts_with(hidden)) {
            return Access::Hidden;
        }
        // Missing files, and files whose permissions cannot be determined, are reported by the
        // start.
        self.account.access(path).unwrap_or(Access::Reads)
    }

    fn refused(&self, origin: ValueOrigin, path: &Path) -> Option<Problem> {
        let fix = match self.access(path) {
            Access::Reads => return None,
            Access::Closed => self.account.admission(path, "640"),
            Access::Hidden => {
                let name = path.file_name().unwrap_or_default();
                let copy = quoted_path(&Path::new("/etc/k3s").join(name));
                let path = quoted_path(path);
                let group = &self.account.group;
                format!(
                    "install -m 640 -g {group} {path} {copy}, and configure that path \
                     instead"
                )
            }
        };
        Some(self.problem(origin, path).fix(fix))
    }

    /// Reports a data directory that the account cannot use. The fix names only the datastore's
    /// own entries, because the directory may be the root of a disk that has the apps' files too.
    fn unusable_data(&self, config: &Config) -> Option<Problem> {
        let account = &self.account;
        let dir = &config.db_dir;
        let entries = DirectoryEntries::of(dir);
        // The start gives the account its state directory, and any directory that is empty.
        let is_given = dir == Path::new(DEFAULT_DB_DIR) || entries.is_unused;
        if is_given && !account.owns(dir) {
            return None;
        }

        let mut commands = Vec::new();
        let mut problem = None;
        if account.writes_in(dir) == Some(false) && !account.owns(dir) {
            commands.push(format!("chown {}: {}", account.name, quoted_path(dir)));
            let (dir, name) = (dir.display(), &account.name);
            let text = format!("{dir} is not writable by the user {name}, which runs the server");
            problem = Some(Problem::error(config.origin("db-dir"), text));
        }

        let mut foreign_entries = Vec::new();
        for entry in &entries.of_datastore {
            let mut foreign = with_files_below(entry, DEPTH);
            foreign.retain(|file| !account.owns(file));
            if !foreign.is_empty() {
                foreign_entries.push(quoted_path(entry));
            }
            if let Some(closed) = foreign.iter().find(|file| self.access(file) != Access::Reads) {
                problem.get_or_insert_with(|| self.problem(config.origin("db-dir"), closed));
            }
        }
        if !foreign_entries.is_empty() {
            commands.push(format!("chown -R {}: {}", account.name, foreign_entries.join(" ")));
        }

        Some(problem?.fix(commands.join(" && ")))
    }

    fn problem(&self, origin: ValueOrigin, path: &Path) -> Problem {
        let path = path.display();
        let name = &self.account.name;
        Problem::error(
            origin,
            format!("{path} is not readable by the user {name}, which runs the server"),
        )
    }
}

/// Returns an error for each file that the server would be unable to read at startup.
pub(super) fn refused(config: &Config) -> Problems {
    let mut problems = Problems::default();
    let Some(runner) = Runner::of(config) else { return problems };
    let files = config.files().iter().map(Path::new);
    problems.extend(files.filter_map(|file| runner.refused(ValueOrigin::Default, file)));
    if let Some(TokenSource::File(path)) = &config.token
        && !config.db_dir.join(TOKEN).exists()
    {
        problems.extend(runner.refused(config.origin("token-file"), path));
    }
    problems.extend(runner.unusable_data(config));
    problems
}

/// Warns if the backup directory exists but the server cannot write to it.
pub(super) fn unwritable_backup_directory(config: &Config) -> Option<Problem> {
    let Runner { account, .. } = Runner::of(config)?;
    let dir = config.backups.dir.as_ref()?;
    if !dir.is_dir() || account.writes_in(dir)? {
        return None;
    }

    let name = &account.name;
    let dir = dir.display();
    let text = format!(
        "etcd-snapshot-dir names {dir}, which is not writable by {name}, so no backup can \
             be created"
    );
    let fix = format!(
        "choose a directory that {name} owns and can access, or remove `etcd-snapshot-dir`"
    );
    Some(Problem::warning(ProblemKind::Host, config.origin("etcd-snapshot-dir"), text).fix(fix))
}

/// The contents of a data directory.
struct DirectoryEntries {
    of_datastore: Vec<PathBuf>,
    is_unused: bool,
}

impl DirectoryEntries {
    fn of(dir: &Path) -> Self {
        let mut paths = with_files_below(dir, 1).split_off(1);
        paths.sort();
        let is_unused = paths.is_empty();

        // Beside other people's files, a name such as `backups` proves nothing.
        let is_shared = paths.iter().any(|path| entry_for(path).is_none());
        let is_ambiguous = |entry: &Entry| entry.kind == Kind::Bulk || entry.name.starts_with('*');
        paths.retain(|path| entry_for(path).is_some_and(|it| !(is_shared && is_ambiguous(it))));
        Self { of_datastore: paths, is_unused }
    }
}

/// Returns an entry of the data directory's map that is this path, or lies in it.
fn entry_for(path: &Path) -> Option<&'static Entry> {
    let name = path.file_name()?.to_str()?;
    let directory = format!("{name}/");
    MAP.iter().find(|entry| entry.covers(name) || entry.name.starts_with(&directory))
}

/// Returns a path, followed by what lies up to `depth` levels below it. The `lost+found` of a disk
/// belongs to root, and is left out.
fn with_files_below(path: &Path, depth: usize) -> Vec<PathBuf> {
    let mut paths = vec![path.to_owned()];
    if depth > 0 {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            if entry.file_name() != "lost+found" {
                paths.extend(with_files_below(&entry.path(), depth - 1));
            }
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_without_other_files_has_backups_of_the_datastore() {
        let dir = tempfile::tempdir().unwrap();
        let own_entries = |names: &[&str]| {
            names.iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
            let entries = DirectoryEntries::of(dir.path()).of_datastore;
            let names = entries.iter().map(|path| path.file_name().unwrap().to_str().unwrap());
            names.collect::<Vec<_>>().join(" ")
        };

        assert_eq!(own_entries(&["backups", "lost+found", "tls", "wal"]), "backups tls wal");
        assert_eq!(own_entries(&["photos", "photos.new"]), "tls wal");
    }
}
