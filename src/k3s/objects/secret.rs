//! Reads K3s' S3 settings from a Secret in `kube-system`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use thiserror::Error;

use super::Object;
use super::encryption::is_encrypted;
use super::schema::{ConfigMap, SecretObject};
use super::view::ReadError;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The keys for a CA certificate, and for the name of a ConfigMap with CA certificates.
const AUTHORITY: &str = "etcd-s3-endpoint-ca";
const AUTHORITY_NAME: &str = "etcd-s3-endpoint-ca-name";

/// The reason why the settings could not be read.
#[derive(Debug, Error)]
pub enum SecretError {
    /// The object does not exist.
    #[error("kube-system has no {0}")]
    Missing(String),
    /// The object is encrypted with a key that only K3s has.
    #[error(
        "{0} is encrypted (secrets-encryption), so only K3s can read it: write its settings into the configuration instead"
    )]
    Encrypted(String),
    /// The object has an unknown encoding, or is corrupt.
    #[error("{0} cannot be read")]
    Unreadable(String),
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The datastore could not be read through its API.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// A function that returns the value of a key.
pub type ValueLookup<'a> = dyn Fn(Bytes) -> Result<Option<Bytes>, SecretError> + 'a;

fn object<T: Object>(lookup: &ValueLookup<'_>, kind: &str, name: &str) -> Result<T, SecretError> {
    let shown = || format!("{kind} {name}");
    let found = lookup(T::key(&format!("kube-system/{name}")))?;
    let found = found.ok_or_else(|| SecretError::Missing(shown()))?;
    if is_encrypted(&found) {
        return Err(SecretError::Encrypted(shown()));
    }
    T::read(&found).ok_or_else(|| SecretError::Unreadable(shown()))
}

/// Returns the S3 settings in a Secret, with the keys and values that the configuration file would
/// have.
pub fn s3(view: &ReadTxn, name: &str) -> Result<BTreeMap<String, String>, SecretError> {
    s3_with(&|key| Ok(view.get(&key, None)?.map(|stored| stored.value)), name)
}

/// Works like [`s3`], for a process that has no store of its own.
pub fn s3_with(
    lookup: &ValueLookup<'_>,
    name: &str,
) -> Result<BTreeMap<String, String>, SecretError> {
    let SecretObject { mut data } = object(lookup, "secret", name)?;
    // K3s' template lists all keys, and leaves the unused ones empty.
    data.retain(|_, value| !value.trim_ascii().is_empty());
    let mut authorities: Vec<Vec<u8>> = data.remove(AUTHORITY).into_iter().collect();
    if let Some(name) = data.remove(AUTHORITY_NAME) {
        let map: ConfigMap = object(lookup, "configmap", String::from_utf8_lossy(&name).trim())?;
        authorities.extend(map.data.into_values().chain(map.binary_data.into_values()));
    }
    let mut texts: BTreeMap<String, String> = data
        .into_iter()
        .map(|(name, value)| (name, String::from_utf8_lossy_owned(value)))
        .collect();
    let authorities: Vec<String> = authorities.iter().map(|pem| BASE64.encode(pem)).collect();
    texts.insert(AUTHORITY.to_owned(), authorities.join(" "));
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::stored;
    use k3s_server_base::env::host;
    use k3s_server_store::mvcc::{DrainOn, Store, StoreOptions};

    #[test]
    fn settings_come_from_a_secret_and_its_authority_from_a_config_map() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &dir.path().join("state.redb"), &options).unwrap();
        let rows = [
            ("secrets/kube-system/s3", stored::SECRET.to_vec()),
            ("configmaps/kube-system/s3-ca", stored::CONFIG_MAP.to_vec()),
            ("secrets/kube-system/hidden", b"k8s:enc:aescbc:v1:key:xyz".to_vec()),
            ("secrets/kube-system/broken", b"{}".to_vec()),
        ];
        let written = store.write(|txn| {
            for (key, value) in rows {
                let key = format!("/registry/{key}");
                txn.put(&Bytes::from(key), &Bytes::from(value), 0)?;
            }
            txn.end_revision();
            Ok(())
        });
        written.unwrap();
        let view = store.read().unwrap();

        let found = s3(&view, "s3").unwrap();
        assert_eq!(found["etcd-s3-bucket"], "backups");
        assert_eq!(found[AUTHORITY], BASE64.encode("PEM"));
        assert!(!found.contains_key("etcd-s3-region"), "empty fields are ignored");
        let error = |name| s3(&view, name).unwrap_err().to_string();
        assert_eq!(error("other"), "kube-system has no secret other");
        assert!(error("hidden").contains("only K3s can read it"));
        assert_eq!(error("broken"), "secret broken cannot be read");
    }
}
