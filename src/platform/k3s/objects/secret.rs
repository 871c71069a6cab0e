//! Reads a Secret of `kube-system` from the datastore, where K3s' owners may keep what leads to S3.
//!
//! Kubernetes stores objects as protobuf: four bytes, an envelope, and the object. Here are the few
//! fields that are needed.

use std::collections::{BTreeMap, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost::Message;
use thiserror::Error;

use k3s_server_store::mvcc::{ReadTxn, StoreError};

const MAGIC: &[u8] = b"k8s\0";

/// What K3s encrypts begins like this.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// A certificate authority's text, and the name of a ConfigMap that has some.
const AUTHORITY: &str = "etcd-s3-endpoint-ca";
const AUTHORITY_NAME: &str = "etcd-s3-endpoint-ca-name";

/// `runtime.Unknown`
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Secret {
    #[prost(map = "string, bytes", tag = "2")]
    data: HashMap<String, Vec<u8>>,
}

/// To protobuf, the text in `data` is bytes.
#[derive(Clone, PartialEq, Message)]
struct ConfigMap {
    #[prost(map = "string, bytes", tag = "2")]
    data: HashMap<String, Vec<u8>>,
    #[prost(map = "string, bytes", tag = "3")]
    binary_data: HashMap<String, Vec<u8>>,
}

/// Why a Secret says nothing.
#[derive(Debug, Error)]
pub enum SecretError {
    /// There is none.
    #[error("kube-system has no {0}")]
    Missing(String),
    /// Its key is K3s' own business.
    #[error(
        "{0} is encrypted (secrets-encryption), so only K3s can read it: write its settings into the configuration instead"
    )]
    Encrypted(String),
    /// Another form, or damage.
    #[error("{0} cannot be read")]
    Unreadable(String),
    /// The datastore's part.
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn object<T: Message + Default>(view: &ReadTxn, kind: &str, name: &str) -> Result<T, SecretError> {
    let shown = || format!("{} {name}", kind.trim_end_matches('s'));
    let key = format!("/registry/{kind}/kube-system/{name}");
    let found = view.get(key.as_bytes(), None)?.ok_or_else(|| SecretError::Missing(shown()))?;
    if found.value.starts_with(ENCRYPTED) {
        return Err(SecretError::Encrypted(shown()));
    }
    let envelope = found.value.strip_prefix(MAGIC).and_then(|rest| Envelope::decode(rest).ok());
    let object = envelope.and_then(|envelope| T::decode(&envelope.raw[..]).ok());
    object.ok_or_else(|| SecretError::Unreadable(shown()))
}

/// What the Secret of this name sets, as the configuration would.
pub fn s3(view: &ReadTxn, name: &str) -> Result<BTreeMap<String, String>, SecretError> {
    let Secret { mut data } = object(view, "secrets", name)?;
    // K3s' template has all keys, and those that are not needed stay empty.
    data.retain(|_, value| !value.trim_ascii().is_empty());
    let mut authorities: Vec<Vec<u8>> = data.remove(AUTHORITY).into_iter().collect();
    if let Some(name) = data.remove(AUTHORITY_NAME) {
        let map: ConfigMap = object(view, "configmaps", String::from_utf8_lossy(&name).trim())?;
        authorities.extend(map.data.into_values().chain(map.binary_data.into_values()));
    }
    let mut texts: BTreeMap<String, String> = data
        .into_iter()
        .map(|(name, value)| (name, String::from_utf8_lossy(&value).into_owned()))
        .collect();
    let authorities: Vec<String> = authorities.iter().map(|pem| BASE64.encode(pem)).collect();
    texts.insert(AUTHORITY.to_owned(), authorities.join(" "));
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_store::mvcc::{DrainOn, Options, Store};

    /// A field of protobuf with bytes in it.
    fn field(number: u8, content: &[u8]) -> Vec<u8> {
        let length = u8::try_from(content.len()).unwrap();
        assert!(length < 0x80, "longer ones have two bytes for it");
        [&[number << 3 | 2, length], content].concat()
    }

    fn entry(name: &str, value: &str) -> Vec<u8> {
        field(2, &[field(1, name.as_bytes()), field(2, value.as_bytes())].concat())
    }

    /// As the API server writes it: kind, then the object with its name.
    fn stored(kind: &str, data: &[Vec<u8>]) -> Vec<u8> {
        let object = [field(1, &field(1, b"s3")), data.concat()].concat();
        let kind = field(1, &[field(1, b"v1"), field(2, kind.as_bytes())].concat());
        [MAGIC, &kind, &field(2, &object)].concat()
    }

    #[test]
    fn settings_come_from_a_secret_and_its_authority_from_a_config_map() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &dir.path().join("state.redb"), &options).unwrap();
        let named = entry(AUTHORITY_NAME, "ca\n");
        let secret = stored("Secret", &[entry("etcd-s3-bucket", "backups"), named]);
        let rows = [
            ("secrets/kube-system/s3", secret),
            ("configmaps/kube-system/ca", stored("ConfigMap", &[entry("ca.crt", "PEM")])),
            (
                "secrets/kube-system/template",
                stored("Secret", &[entry(AUTHORITY_NAME, ""), entry(AUTHORITY, "")]),
            ),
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
        assert_eq!(s3(&view, "template").unwrap()[AUTHORITY], "", "empty fields name nothing");
        let error = |name| s3(&view, name).unwrap_err().to_string();
        assert_eq!(error("other"), "kube-system has no secret other");
        assert!(error("hidden").contains("only K3s can read it"));
        assert_eq!(error("broken"), "secret broken cannot be read");
    }
}
