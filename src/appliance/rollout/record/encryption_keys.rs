//! The names of the keys with which a server's K3s encrypts Secrets.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use k3s_server_k3s::server_file;

/// K3s' encryption key file.
pub const KEY_FILE: &str = "cred/encryption-config.json";

/// The provider that encrypts nothing.
pub const IDENTITY: &str = "identity";

/// The entries of K3s' key file, each as `PROVIDER` or `PROVIDER:KEY-NAME`. K3s writes with the
/// first, and reads with all. It names a key after the time of its creation, which is no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionKeys(pub Vec<String>);

impl EncryptionKeys {
    /// Reads the key file, which needs root. A missing file has no entries.
    pub fn read(data_dir: &Path) -> Self {
        Self::parse(&fs::read(server_file(data_dir, KEY_FILE)).unwrap_or_default())
    }

    fn parse(bytes: &[u8]) -> Self {
        let file: Json = serde_json::from_slice(bytes).unwrap_or_default();
        let providers = file["resources"][0]["providers"].as_array().into_iter().flatten();

        let mut entries = Vec::new();
        for (provider, settings) in providers.filter_map(Json::as_object).flatten() {
            let Some(keys) = settings["keys"].as_array() else {
                entries.push(provider.clone());
                continue;
            };
            let names = keys.iter().filter_map(|key| key["name"].as_str());
            entries.extend(names.map(|name| format!("{provider}:{name}")));
        }
        Self(entries)
    }

    /// Returns the provider of each entry.
    pub fn providers(&self) -> Vec<String> {
        self.0.iter().filter_map(|entry| entry.split(':').next()).map(str::to_owned).collect()
    }

    /// Returns the key with which K3s writes, or `None` if it writes Secrets unencrypted.
    pub fn active(&self) -> Option<&String> {
        self.0.first().filter(|entry| *entry != IDENTITY)
    }

    /// Returns whether K3s keeps its keys only for reading, as after `secrets-encrypt disable`.
    pub fn is_disabled(&self) -> bool {
        self.active().is_none() && self.0.len() > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_have_the_names_of_the_keys_but_not_their_secrets() {
        let file = br#"{"resources": [{"resources": ["secrets"], "providers": [
            {"aescbc": {"keys": [{"name": "new", "secret": "c2Vj"}, {"name": "old", "secret": "cmV0"}]}},
            {"identity": {}}]}]}"#;

        assert_eq!(EncryptionKeys::parse(file).0, ["aescbc:new", "aescbc:old", "identity"]);
    }
}
