//! Finds and validates `registries.yaml`, in which K3s gets mirrors and credentials for images.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::effective::EffectiveConfig;
use crate::{BoardRole, K3sPaths};
use k3s_server_settings::config::{EnvVariables, MergedSettings, read_unnamed_layer};

const KEY: &str = "private-registry";

/// The advice for a board that lacks the file.
pub const MISSING_FIX: &str = "copy /etc/rancher/k3s/registries.yaml from a board that has it, and \
    run `k3s-server restart` on a server; if the board needs none, create that file empty";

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
        Self::at(&configured_path(paths)?)
    }

    fn at(path: &Path) -> Option<Self> {
        let is_blank = |line: &str| line.is_empty() || line.starts_with('#') || line == "---";
        match fs::read_to_string(path) {
            Ok(text) if text.lines().map(str::trim).all(is_blank) => Some(Self::Empty),
            Ok(_) => Some(Self::Configured),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(Self::Missing),
            Err(_) => None,
        }
    }
}

fn configured_path(paths: &K3sPaths) -> Option<PathBuf> {
    let (layer, _) = read_unnamed_layer(&fs::read(paths.file()).ok()?);
    let handed_over = MergedSettings::merge(&[layer], &[], &EnvVariables::new());
    let effective =
        EffectiveConfig::of_role(paths, BoardRole::worker_if(handed_over.one("server").is_some()));

    let named = effective.arguments.one(KEY).or(handed_over.one(KEY)).or(effective.all.one(KEY));
    Some(match named {
        Some(item) => PathBuf::from(&item.text),
        None => paths.k3s_file.with_file_name("registries.yaml"),
    })
}

/// The structure of the file, as far as K3s fails to start with another one.
#[derive(Deserialize)]
struct Registries {
    mirrors: Option<BTreeMap<String, Option<Mirror>>>,
    configs: Option<BTreeMap<String, Option<RegistryAccess>>>,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only the types of the fields are checked")]
struct Mirror {
    endpoint: Option<Vec<String>>,
    rewrite: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only the types of the fields are checked")]
struct RegistryAccess {
    auth: Option<BTreeMap<String, String>>,
    tls: Option<BTreeMap<String, String>>,
}

/// Returns why K3s could not use this text. The reason quotes no value, which may be a password.
pub fn problem(text: &str) -> Option<String> {
    match serde_yaml::from_str::<Option<Registries>>(text) {
        Ok(Some(Registries { mirrors: None, configs: None })) => {
            Some("it has neither `mirrors` nor `configs` with entries".to_owned())
        }
        Ok(_) => None,
        Err(error) => {
            let line = error.location().map_or(1, |location| location.line());
            Some(format!(
                "line {line} is invalid; check the indentation, and that `endpoint` is a list"
            ))
        }
    }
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

    #[test]
    fn invalid_file_is_refused_without_quoting_it() {
        for valid in [
            "",
            "# none\n",
            "mirrors:\n  '*':\n",
            "mirrors:\n  docker.io:\n    endpoint: [https://nas.lan]\n",
            "configs:\n  nas.lan:\n    auth: {password: 123}\n    tls: {insecure_skip_verify: true}",
        ] {
            assert_eq!(problem(valid), None, "{valid}");
        }

        for (invalid, reason) in [
            ("mirrors:\n  docker.io:\n    endpoint: https://secret\n", "line 3"),
            ("configs:\n\tsecret:\n", "line 2"),
            ("mirror:\n  secret:\n", "neither"),
        ] {
            let found = problem(invalid).unwrap();
            assert!(found.contains(reason) && !found.contains("secret"), "{found}");
        }
    }
}
