//! Records the inputs from which K3s' files were generated, and finds those that have changed.
//!
//! systemd merges a request for the handover into one that is already running, which may have read
//! older inputs. The order of the units therefore does not show that K3s' files are current. K3s'
//! own unit compares the inputs before every start, and repeats the handover if they differ. A
//! program that changes an input and restarts K3s need not know about a running handover.
//!
//! # Invariants
//!
//! - The digests are taken before the handover reads the inputs, and are published after it has
//!   written the files. A change in between causes another handover, and is never missed.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::files::last_restore;
use crate::generated_config::vxlan::VxlanVariables;
use crate::service::detect::K3sInstallation;
use crate::service::effective::{EffectiveConfig, texts};
use crate::worker::reported::ReportedK3s;
use crate::{BoardRole, K3sPaths, credentials};
use k3s_server_base::env::small_file;
use k3s_server_settings::config::{Config, TokenSource};
use k3s_server_settings::critical_flags::ClusterFlags;

/// The record in the handover's runtime directory. Only root can read it, because it has digests
/// of secrets.
const RECORD: &str = "inputs";

/// The files from which systemd gives the handover its variables and credentials.
const FILES_OF_UNIT: [&str; 4] = [
    "/etc/default/k3s-server",
    "/etc/systemd/system/k3s-server.service.env",
    "/etc/credstore/k3s-server.token",
    "/etc/credstore.encrypted/k3s-server.token-sealed",
];

/// The inputs that a server gets from its datastore.
pub struct ClusterInputs {
    /// The cluster's critical flags.
    pub flags: ClusterFlags,
    /// The cluster address that K3s' certificate needs.
    pub address: Option<Ipv4Addr>,
}

/// The locations of the inputs. They are recorded, because K3s' unit lacks the variables from which
/// the handover may have taken them.
#[derive(Serialize, Deserialize)]
struct InputLocations {
    config_file: PathBuf,
    token_file: Option<PathBuf>,
    db_dir: PathBuf,
    is_worker: bool,
}

/// The digest of each input, by a name for the journal.
type InputDigests = BTreeMap<String, String>;

/// The state of the inputs at the beginning of a handover.
#[derive(Serialize, Deserialize)]
pub struct HandoverInputs {
    locations: InputLocations,
    digests: InputDigests,
}

impl HandoverInputs {
    /// Takes the digests. `config` only locates the inputs, so the handover must load it again.
    pub fn read(
        config: &Config,
        default_file: &Path,
        paths: &K3sPaths,
        cluster: Option<&ClusterInputs>,
    ) -> Self {
        let is_worker = BoardRole::of(config).is_worker();
        let named_file = config.settings().one("config").map(|item| PathBuf::from(&item.text));
        let token_file = match &config.token {
            Some(TokenSource::File(path)) if is_worker => Some(path.clone()),
            Some(_) | None => None,
        };

        let locations = InputLocations {
            config_file: named_file.unwrap_or_else(|| default_file.to_owned()),
            token_file,
            db_dir: config.db_dir.clone(),
            is_worker,
        };
        Self { digests: locations.digests(paths, cluster), locations }
    }

    /// Records that K3s' files were generated from these inputs.
    pub(super) fn publish(&self, runtime_dir: &Path) -> io::Result<()> {
        small_file::publish_json(&runtime_dir.join(RECORD), Some(self), 0o600)
    }
}

/// Returns the reason why K3s' files may be outdated, or `None` if they are current. `cluster` is
/// `None` on a worker, and while the datastore does not respond.
pub fn outdated_reason(
    runtime_dir: &Path,
    paths: &K3sPaths,
    cluster: Option<&ClusterInputs>,
) -> Option<String> {
    let Some(recorded) = small_file::read_json::<HandoverInputs>(&runtime_dir.join(RECORD)) else {
        return Some("no handover has written K3s' files since the boot".to_owned());
    };

    let current = recorded.locations.digests(paths, cluster);
    let (name, _) =
        current.iter().find(|(name, digest)| recorded.digests.get(*name) != Some(digest))?;
    Some(format!("{name} has changed since the last handover began"))
}

impl InputLocations {
    fn digests(&self, paths: &K3sPaths, cluster: Option<&ClusterInputs>) -> InputDigests {
        let mut digests = InputDigests::new();

        let mut files = Vec::from(FILES_OF_UNIT.map(PathBuf::from));
        files.push(self.config_file.clone());
        files.extend(self.token_file.clone());
        for path in files {
            digests.insert(path.display().to_string(), file_digest(&path));
        }
        let dropins = self.config_file.with_added_extension("d");
        digests.insert(dropins.display().to_string(), directory_digest(&dropins));

        let role = BoardRole::worker_if(self.is_worker);
        // The binary determines which keys K3s gets. Each replacement is a new file.
        let binary =
            K3sInstallation::find(paths, role).and_then(|it| fs::metadata(it.program).ok());
        let stamp = binary.map(|file| (file.len(), file.modified().ok()));
        digests.insert("K3s' binary".to_owned(), digest(&stamp));

        let k3s = EffectiveConfig::of_role(paths, role);
        digests.insert("K3s' own configuration".to_owned(), k3s_digest(&k3s));

        digests.insert("the cluster's token or CA".to_owned(), self.credentials_digest());
        digests.insert("the record of restores".to_owned(), digest(&last_restore(&self.db_dir)));
        if let Some(cluster) = cluster {
            let flags: Vec<_> =
                cluster.flags.sides().map(|(_, side)| side.value().text()).collect();
            digests.insert("a critical flag".to_owned(), digest(&flags));
            digests.insert("the cluster address".to_owned(), digest(&cluster.address));
        }
        digests
    }

    fn credentials_digest(&self) -> String {
        if self.is_worker {
            let ReportedK3s { authorities, confirmed_authority, agent_password, .. } =
                ReportedK3s::stored(&self.db_dir);
            return digest(&(authorities, confirmed_authority, agent_password));
        }
        // The token contains the hash of the CA.
        digest(&credentials::read(&self.db_dir).ok().map(|it| it.token))
    }
}

fn digest(value: &impl Serialize) -> String {
    hex::encode(Sha256::digest(serde_json::to_vec(value).unwrap_or_default()))
}

/// Returns the digest of a regular file, or an empty text. Reading a pipe could block.
fn file_digest(path: &Path) -> String {
    if !path.is_file() {
        return String::new();
    }
    fs::read(path).map(|bytes| hex::encode(Sha256::digest(bytes))).unwrap_or_default()
}

fn directory_digest(directory: &Path) -> String {
    let mut files = InputDigests::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        files.insert(entry.file_name().display().to_string(), file_digest(&entry.path()));
    }
    digest(&files)
}

/// Returns the digest of K3s' own settings. Their sources count too, because they decide what the
/// handover leaves out or repeats in a second drop-in.
fn k3s_digest(k3s: &EffectiveConfig) -> String {
    let values: Vec<_> = k3s.all.set().map(|(key, items)| (key.name, texts(items))).collect();
    let arguments: Vec<_> = k3s.arguments.set().map(|(key, _)| key.name).collect();
    digest(&(values, arguments, &k3s.yaml_files, k3s.variable_names(), VxlanVariables::of(k3s)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::MEMBERSHIP_FILE;
    use k3s_server_cluster::known_resets::YIELDED;

    #[test]
    fn files_are_outdated_exactly_if_an_input_has_changed_during_the_handover() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let paths =
            K3sPaths { k3s_file: root.join("k3s.yaml"), units: Vec::new(), ..K3sPaths::default() };
        assert!(outdated_reason(root, &paths, None).is_some(), "no handover has run");

        for (file, content, is_outdated) in [
            ("config.yaml", "kubelet-arg: v=2", true),
            ("config.yaml", "kubelet-arg: v=2", false),
            ("config.yaml.d/own.yaml", "node-label: a=b", true),
            ("worker-token", "another-token", true),
            ("k3s.yaml", "kubelet-arg: v=3", true),
            ("k3s.yaml.d/later.yaml", "kubelet-arg: v=3", true),
            ("k3s.yaml.d/99-k3s-server.yaml", "kubelet-arg: v=2", false),
            (MEMBERSHIP_FILE, r#"{"k3s":{"uses_registries":true}}"#, false),
            (MEMBERSHIP_FILE, r#"{"k3s":{"authorities":["ab"]}}"#, true),
            (YIELDED, "1f", true),
        ] {
            let locations = InputLocations {
                config_file: root.join("config.yaml"),
                token_file: Some(root.join("worker-token")),
                db_dir: root.to_owned(),
                is_worker: true,
            };
            let inputs = HandoverInputs { digests: locations.digests(&paths, None), locations };

            let path = root.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
            inputs.publish(root).unwrap();

            let reason = outdated_reason(root, &paths, None);
            assert_eq!(reason.is_some(), is_outdated, "{file} with {content}: {reason:?}");
        }
    }

    #[test]
    fn every_variable_file_and_credential_of_the_unit_is_an_input() {
        let unit = include_str!("../../../systemd/k3s-server-handover.service");
        for line in unit.lines() {
            if line.starts_with("EnvironmentFile=") || line.starts_with("LoadCredential") {
                let name = line.rsplit(['/', ':']).next().unwrap();
                assert!(FILES_OF_UNIT.iter().any(|path| path.ends_with(name)), "{line}");
            }
        }
    }
}
