//! Reads the keys with which this server's API server encrypts objects.

use std::fs;

use k3s_server_k3s::objects::encryption::{CONFIG_FILE, SecretKeys};
use k3s_server_k3s::service::effective::EffectiveConfig;
use k3s_server_k3s::{K3sPaths, server_file};
use k3s_server_settings::config::Config;

const ARGUMENTS: &str = "kube-apiserver-arg";
const OWN_FILE: &str = "encryption-provider-config=";

/// The keys that the API server has now.
#[derive(Clone, Default)]
pub struct EncryptionKeys {
    pub secret_keys: SecretKeys,
    /// Whether the owner has configured the encryption, which may then cover any resource.
    pub(crate) has_own_file: bool,
}

impl EncryptionKeys {
    /// Reads K3s' own file, and those that `kube-apiserver-arg` names. A file that is missing adds
    /// no key, and the objects that need one are then reported.
    pub fn read(config: &Config) -> Self {
        let mut keys = Self::default();
        let of_k3s = fs::read(server_file(&config.data_dir, CONFIG_FILE));
        keys.secret_keys.add_config(&of_k3s.unwrap_or_default());

        let mut arguments = EffectiveConfig::of(config, &K3sPaths::default()).values(ARGUMENTS);
        arguments.extend(config.texts(ARGUMENTS).into_iter().map(str::to_owned));
        for argument in &arguments {
            if let Some(path) = argument.trim_start_matches('-').strip_prefix(OWN_FILE) {
                keys.secret_keys.add_config(&fs::read(path).unwrap_or_default());
                keys.has_own_file = true;
            }
        }
        keys
    }
}
