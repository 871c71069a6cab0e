//! Whether the account that runs the server may read what a start reads.
//!
//! Root checks a configuration and reads everything. The service has an account of its own, and is
//! shut out of some directories: what root has found in order can still be refused.

use std::fs;
use std::path::{Path, PathBuf};

use k3s_server_base::env::account::{Access, Account};
use k3s_server_base::layout::TOKEN;
use k3s_server_settings::config::{Config, Origin, Problem, Problems, TokenSource};

/// The account that the package makes.
const SERVICE: &str = "k3s-server";

/// What the unit's sandbox hides from it.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// Files of the data directory that are looked at. A command that ran as root leaves its own behind
/// in any of them.
const DEPTH: usize = 2;

/// The account that will run the server, as far as this host shows.
struct Runner {
    account: Account,
    /// By the package's unit.
    is_service: bool,
}

impl Runner {
    /// The service, if its own configuration file is checked; else the owner of the data.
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
        // What is not there, and what cannot be found out, is the start's to report.
        self.account.access(path).unwrap_or(Access::Reads)
    }

    fn refused(&self, origin: Origin, path: &Path) -> Option<Problem> {
        let fix = match self.access(path) {
            Access::Reads => return None,
            Access::Closed => self.account.admission(path, "640"),
            Access::Hidden => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let (path, group) = (path.display(), &self.account.group);
                format!(
                    "install -m 640 -g {group} {path} /etc/k3s/{name}, and name that file instead"
                )
            }
        };
        Some(self.problem(origin, path).fix(fix))
    }

    /// systemd gives the data directory to the service with all that is in it, but not what
    /// another account has put there since.
    fn shut_out(&self, config: &Config) -> Option<Problem> {
        let (account, dir) = (&self.account, &config.db_dir);
        if !account.owns(dir) {
            return None;
        }
        let foreign = files_below(dir, DEPTH).into_iter().filter(|file| !account.owns(file));
        let closed = foreign.into_iter().find(|file| self.access(file) != Access::Reads)?;
        let fix = format!("chown -R {}: {}", account.name, dir.display());
        Some(self.problem(config.origin("db-dir"), &closed).fix(fix))
    }

    fn problem(&self, origin: Origin, path: &Path) -> Problem {
        let (path, name) = (path.display(), &self.account.name);
        Problem::error(origin, format!("{path} cannot be read by {name}, which runs the server"))
    }
}

/// Everything that a start could not read.
pub(super) fn refused(config: &Config) -> Problems {
    let mut problems = Problems::default();
    let Some(runner) = Runner::of(config) else { return problems };
    let files = config.files().iter().map(Path::new);
    problems.extend(files.filter_map(|file| runner.refused(Origin::Default, file)));
    if let Some(TokenSource::File(path)) = &config.token
        && !config.db_dir.join(TOKEN).exists()
    {
        problems.extend(runner.refused(config.origin("token-file"), path));
    }
    problems.extend(runner.shut_out(config));
    problems
}

/// A directory for backups that is there, and in which the server could make none.
pub(super) fn closed_to_backups(config: &Config) -> Option<Problem> {
    let (Runner { account, .. }, dir) = (Runner::of(config)?, config.backups.dir.as_ref()?);
    if !dir.is_dir() || account.writes_in(dir)? {
        return None;
    }
    let (name, dir) = (&account.name, dir.display());
    let text =
        format!("etcd-snapshot-dir names {dir}, where {name} may not write: no backup can be made");
    let fix =
        format!("name a directory that {name} owns and can reach, or remove `etcd-snapshot-dir`");
    Some(Problem::warning(config.origin("etcd-snapshot-dir"), text).fix(fix))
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
