//! Reads and edits the Secrets in which Helm stores each revision of a release.
//!
//! Such a Secret is named `sh.helm.release.v1.RELEASE.vREVISION`. Its key `release` has the release
//! as JSON, compressed with gzip and encoded with base64. Its labels repeat the revision and the
//! status.

use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use flate2::Compression;
use flate2::bufread::{GzDecoder, GzEncoder};
use serde_json::{Value as Json, json};

use super::manifest::Manifest;
use super::metadata::Metadata;

/// The annotations with which Helm marks the objects of a release.
pub const RELEASE_NAME: &str = "meta.helm.sh/release-name";
pub const RELEASE_NAMESPACE: &str = "meta.helm.sh/release-namespace";

const SECRET_PREFIX: &str = "sh.helm.release.v1.";

/// The largest release that is decompressed.
const RELEASE_BYTES_MAX: u64 = 64 << 20;

/// One revision of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReleaseRevision<'a> {
    pub release: &'a str,
    pub number: u32,
}

impl<'a> ReleaseRevision<'a> {
    /// Returns the revision that the Secret with this name holds, if it is one of Helm's.
    pub fn of_secret(name: &'a str) -> Option<Self> {
        let (release, number) = name.strip_prefix(SECRET_PREFIX)?.rsplit_once(".v")?;
        Some(Self { release, number: number.parse().ok()? })
    }

    /// Returns the name of the revision's Secret.
    pub fn secret_name(&self) -> String {
        format!("{}{}", secret_prefix(self.release), self.number)
    }
}

/// Returns the start of the names of a release's Secrets.
pub fn secret_prefix(release: &str) -> String {
    format!("{SECRET_PREFIX}{release}.v")
}

/// Returns whether `helm uninstall` has marked a release's Secret.
pub fn is_uninstalled(secret: &Metadata) -> bool {
    secret.labels.get("status").is_some_and(|it| it == "uninstalling" || it == "uninstalled")
}

/// Returns whether the last operation on a release's Secret was an uninstall, has failed or was
/// interrupted. Helm refuses to upgrade most such releases, and K3s reinstalls them.
pub fn needs_repair(secret: &Metadata) -> bool {
    let is_unfinished = |status: &String| status == "failed" || status.starts_with("pending-");
    is_uninstalled(secret) || secret.labels.get("status").is_some_and(is_unfinished)
}

/// Returns whether a release's Secret is that of the last revision that has succeeded.
pub fn is_deployed(secret: &Metadata) -> bool {
    secret.labels.get("status").is_some_and(|status| status == "deployed")
}

/// Returns the Secret that has the content of a release's Secret as a deployed revision with this
/// number. Returns `None` if the release cannot be decoded.
pub fn deployed(secret: &Manifest, number: u32) -> Option<Manifest> {
    with_status(secret, number, "deployed")
}

/// Works like [`deployed`], for a revision that a later one has replaced.
pub fn superseded(secret: &Manifest, number: u32) -> Option<Manifest> {
    with_status(secret, number, "superseded")
}

fn with_status(secret: &Manifest, number: u32, status: &str) -> Option<Manifest> {
    let Metadata { name, namespace, labels, .. } = &secret.metadata;
    let revision = ReleaseRevision { number, ..ReleaseRevision::of_secret(name)? };

    let mut release = decode(secret)?;
    let info = release.get_mut("info")?.as_object_mut()?;
    info.insert("status".to_owned(), status.into());
    info.insert("description".to_owned(), "Brought back by k3s-server undelete".into());
    info.remove("deleted");
    release["version"] = number.into();

    let mut compressed = Vec::new();
    let text = release.to_string();
    GzEncoder::new(text.as_bytes(), Compression::best()).read_to_end(&mut compressed).ok()?;

    let mut labels = labels.clone();
    labels.insert("status".to_owned(), status.to_owned());
    labels.insert("version".to_owned(), number.to_string());
    let object = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "helm.sh/release.v1",
        "metadata": {
            "name": revision.secret_name(),
            "namespace": namespace,
            "labels": labels,
            "managedFields": secret.managed_fields(),
        },
        "data": { "release": BASE64.encode(BASE64.encode(compressed)) },
    });
    Manifest::of_json(&object)
}

/// Returns the release in one of Helm's Secrets.
pub fn decode(secret: &Manifest) -> Option<Json> {
    let encoded = BASE64.decode(secret.secret_data().get("release")?).ok()?;
    let compressed = BASE64.decode(encoded).ok()?;
    let mut text = Vec::new();
    GzDecoder::new(&compressed[..]).take(RELEASE_BYTES_MAX).read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}
