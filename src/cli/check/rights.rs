//! Checks that the account which runs the server can read the files that it needs.
//!
//! `check` usually runs as root, which can read everything. The service runs under its own account
//! and in a sandbox, so a configuration that works for root can still fail at startup.

use std::fs;
use std::path::{Path, PathBuf};

use k3s_server_base::env::account::{Access, Account};
use k3s_server_base::layout::TOKEN;
use k3s_server_settings::config::{
    Config, Problem, ProblemKind, Problems, TokenSource, ValueOrigin,
};

/// The service account that the package creates.
const SERVICE: &str = "k3s-server";

/// The directories that the unit's sandbox hides from the service.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// The depth to which the data directory is searched for files with the wrong owner. A command that
/// ran as root may have left such files at any of these levels.
const DEPTH: usize = 2;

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
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let path = path.display();
                let group = &self.account.group;
                format!(
                    "install -m 640 -g {group} {path} /etc/k3s/{name}, and configure that path \
                     instead"
                )
            }
        };
        Some(self.problem(origin, path).fix(fix))
    }

    /// Reports an unreadable file in the data directory. systemd gives the directory and its
    /// contents to the service account, but not files that another account created there later.
    fn unreadable_data_file(&self, config: &Config) -> Option<Problem> {
        let account = &self.account;
        let dir = &config.db_dir;
        if !account.owns(dir) {
            return None;
        }

        let foreign = files_below(dir, DEPTH).into_iter().filter(|file| !account.owns(file));
        let closed = foreign.into_iter().find(|file| self.access(file) != Access::Reads)?;
        let fix = format!("chown -R {}: {}", account.name, dir.display());
        Some(self.problem(config.origin("db-dir"), &closed).fix(fix))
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
    problems.extend(runner.unreadable_data_file(config));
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

fn files_below(directory: &Path, depth: usize) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if !path.is_dir() {
            files.push(path);
        } else if 1 < depth {
            files.extend(files_below(&path, depth - 1));
        }
    }
    files
}
