//! Finds and validates `registries.yaml`, in which K3s gets mirrors and credentials for images.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

use super::effective::EffectiveConfig;
use super::registries_format::{self, RegistriesProblem};
use crate::{BoardRole, K3sPaths};
use k3s_server_settings::config::{Config, EnvVariables, MergedSettings, read_unnamed_layer};

const KEY: &str = "private-registry";

/// The advice for a board that lacks the file.
pub const MISSING_FIX: &str = "copy /etc/rancher/k3s/registries.yaml from a board that has it, and \
    run `k3s-server restart` on a server; if the board needs none, create that file empty";

/// The advice for [`FaultyRegistries`].
pub const FAULTY_FIX: &str = "correct the file, and run `k3s-server restart` on a server";

/// The state of a board's file. The content is never reported, because it has passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RegistriesFile {
    Missing,
    /// The file has no settings, which states that the board needs none.
    Empty,
    Configured,
}

impl RegistriesFile {
    /// Inspects the file that K3s reads. Returns `None` if k3s-server does not configure K3s, or
    /// this user may not read its files.
    pub fn of_board(paths: &K3sPaths) -> Option<Self> {
        Self::at(&configured_path(paths, |role| EffectiveConfig::of_role(paths, role))?)
    }

    /// Inspects the file at this path.
    pub fn at(path: &Path) -> Option<Self> {
        let is_blank = |line: &str| line.is_empty() || line.starts_with('#') || line == "---";
        match fs::read_to_string(path) {
            Ok(text) if text.lines().map(str::trim).all(is_blank) => Some(Self::Empty),
            Ok(_) => Some(Self::Configured),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(Self::Missing),
            Err(_) => None,
        }
    }
}

/// Returns the path of the file that was last handed to K3s. `effective` returns K3s' own settings
/// for a role.
pub fn configured_path(
    paths: &K3sPaths,
    effective: impl FnOnce(BoardRole) -> EffectiveConfig,
) -> Option<PathBuf> {
    let (layer, _) = read_unnamed_layer(&fs::read(paths.file()).ok()?);
    let handed_over = MergedSettings::merge(&[layer], &[], &EnvVariables::new());
    let effective = effective(BoardRole::worker_if(handed_over.one("server").is_some()));
    Some(path_with(&handed_over, &effective, paths))
}

fn path_with(ours: &MergedSettings, effective: &EffectiveConfig, paths: &K3sPaths) -> PathBuf {
    match effective.arguments.one(KEY).or(ours.one(KEY)).or(effective.all.one(KEY)) {
        Some(item) => PathBuf::from(&item.text),
        None => paths.k3s_file.with_file_name("registries.yaml"),
    }
}

/// A problem of the file that a board's K3s reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultyRegistries {
    pub path: PathBuf,
    pub problem: RegistriesProblem,
}

impl FaultyRegistries {
    /// Checks the file that K3s would read with this configuration, also before its first start.
    pub fn of_config(config: &Config, paths: &K3sPaths) -> Option<Self> {
        Self::at(path_with(config.settings(), &EffectiveConfig::of(config, paths), paths))
    }

    /// Checks the file at this path.
    pub fn at(path: PathBuf) -> Option<Self> {
        use io::ErrorKind::{NotFound, PermissionDenied};
        let problem = match fs::read(&path) {
            Ok(bytes) => problem(&bytes)?,
            // K3s needs no file, and runs as root.
            Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => return None,
            Err(error) => RegistriesProblem { is_unusable: true, why: error.to_string() },
        };
        Some(Self { path, problem })
    }
}

impl fmt::Display for FaultyRegistries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extent = if self.problem.is_unusable { "" } else { "a part of " };
        write!(f, "K3s cannot use {extent}{}: {}", self.path.display(), self.problem.why)
    }
}

/// Returns the problem that a file with these bytes would have on this board.
pub fn problem(bytes: &[u8]) -> Option<RegistriesProblem> {
    // containerd resolves a relative path in a directory that K3s generates.
    let is_missing = |path: &Path| path.is_absolute() && matches!(path.try_exists(), Ok(false));
    registries_format::problem(bytes, &is_missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::effective::tests::Board;

    #[test]
    fn state_is_that_of_the_file_which_k3s_reads() {
        let dropin = "k3s/config.yaml.d/99-k3s-server.yaml";
        let usual = ("k3s/registries.yaml", "mirrors: {}\n");
        let elsewhere = "private-registry: /no/such/file\n";
        for (files, expected) in [
            (vec![usual], None),
            (vec![(dropin, "")], Some(RegistriesFile::Missing)),
            (vec![(dropin, ""), usual], Some(RegistriesFile::Configured)),
            (vec![(dropin, ""), (usual.0, "# none\n")], Some(RegistriesFile::Empty)),
            (vec![(dropin, elsewhere), usual], Some(RegistriesFile::Missing)),
        ] {
            let board = Board::new(&files);
            assert_eq!(RegistriesFile::of_board(&board.paths()), expected, "{files:?}");
        }
    }
}
