//! Deletes the key and certificate files of K3s that a power cut has left empty.
//!
//! K3s writes these files without an fsync. It recreates a missing file or restores it from the
//! datastore, but never becomes ready with an empty one.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

/// The files below `server` that K3s writes only when it issues a certificate, each with the name
/// of that certificate in `server/tls`.
const WRITTEN_WITH_CERTIFICATE: [(&str, &str); 7] = [
    ("cred/admin.kubeconfig", "client-admin"),
    ("cred/api-server.kubeconfig", "client-kube-apiserver"),
    ("cred/cloud-controller.kubeconfig", "client-k3s-cloud-controller"),
    ("cred/controller.kubeconfig", "client-controller"),
    ("cred/scheduler.kubeconfig", "client-scheduler"),
    ("cred/supervisor.kubeconfig", "client-supervisor"),
    (
        "tls/temporary-certs/apiserver-loopback-client__.key",
        "temporary-certs/apiserver-loopback-client__",
    ),
];

/// Deletes the empty files, and reports each one. K3s must not be running.
pub fn delete(data_dir: &Path, report: &mut dyn FnMut(String)) -> io::Result<()> {
    // This comes first, because a start after another power cut would not find the empty file.
    request_certificates(&data_dir.join("server"), report)?;

    // The subdirectories of `agent` hold container images and the operator's files.
    let mut files = empty_files(&data_dir.join("agent"), 0);
    files.extend(empty_files(&data_dir.join("agent/containerd"), 0));
    files.extend(empty_files(&data_dir.join("server/tls"), 1));
    files.retain(|file| is_key_or_certificate(file));

    // Every file in this directory is a credential, and `passwd` has no extension.
    files.extend(empty_files(&data_dir.join("server/cred"), 1));

    for file in files {
        report(format!("deleting the empty file {}, which K3s will recreate", file.display()));
        fs::remove_file(file)?;
    }
    Ok(())
}

/// Renames each certificate that would keep K3s from recreating an empty file.
fn request_certificates(server: &Path, report: &mut dyn FnMut(String)) -> io::Result<()> {
    for (file, name) in WRITTEN_WITH_CERTIFICATE {
        let certificate = server.join(format!("tls/{name}.crt"));
        if is_empty(&server.join(file)) && certificate.exists() && !is_empty(&certificate) {
            let previous = certificate.with_added_extension("previous");
            fs::rename(&certificate, &previous)?;
            report(format!(
                "K3s recreates {file} only with a new certificate: {}",
                previous.display()
            ));
        }
    }
    Ok(())
}

/// Returns whether a file holds a key or a certificate, as `dynamic-cert.json` does too. Other
/// files may be empty on purpose: with `dynamic-cert-regenerate`, K3s' own commands request a new
/// certificate for port 6443.
fn is_key_or_certificate(file: &Path) -> bool {
    file.extension().is_some_and(|end| end == "key" || end == "crt" || end == "json")
}

/// Returns whether a file exists and has no content. XFS and F2FS can store the length of a file
/// before its data, which then reads as zeros.
pub(crate) fn is_empty(file: &Path) -> bool {
    let bytes = fs::File::open(file).map(|file| io::BufReader::new(file).bytes());
    bytes.is_ok_and(|mut bytes| bytes.all(|byte| matches!(byte, Ok(0))))
}

/// Returns the empty files in `dir` and up to `depth` levels below it, without following links.
fn empty_files(dir: &Path, depth: u32) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(it) if it.is_file() && is_empty(&entry.path()) => found.push(entry.path()),
            Ok(it) if it.is_dir() && 0 < depth => {
                found.extend(empty_files(&entry.path(), depth - 1));
            }
            Ok(_) | Err(_) => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_keys_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            ("agent/serving-kubelet.key", "", false),
            ("agent/client-kubelet.key", "key", true),
            ("agent/containerd/peer.key", "", false),
            ("agent/client-ca.crt", "\0\0\0", false),
            ("agent/lock", "", true),
            ("agent/images/empty.key", "", true),
            ("server/cred/passwd", "", false),
            ("server/tls/etcd/client.crt", "", false),
            ("server/tls/temporary-certs/apiserver-loopback-client__.key", "", false),
            ("server/tls/dynamic-cert.json", "", false),
            ("server/tls/dynamic-cert-regenerate", "", true),
            ("server/tls/server-ca.placed", "", true),
            ("server/tls/server-ca.key", "key", true),
            ("server/manifests/traefik.yaml.skip", "", true),
        ];
        for (name, text, _) in files {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }

        let mut reported = Vec::new();
        delete(dir.path(), &mut |line| reported.push(line)).unwrap();

        assert_eq!(reported.len(), 7, "{reported:?}");
        for (name, _, stays) in files {
            assert_eq!(dir.path().join(name).exists(), stays, "{name}");
        }
    }

    #[test]
    fn certificate_is_renamed_only_if_k3s_would_not_recreate_an_empty_file_beside_it() {
        for (file, name) in WRITTEN_WITH_CERTIFICATE {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("server").join(file);
            let certificate = dir.path().join(format!("server/tls/{name}.crt"));
            for path in [&file, &certificate] {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "intact").unwrap();
            }
            delete(dir.path(), &mut drop).unwrap();
            assert!(certificate.exists(), "{name}");

            fs::write(&file, "").unwrap();
            delete(dir.path(), &mut drop).unwrap();

            assert!(!file.exists() && !certificate.exists(), "{name}");
            assert!(certificate.with_added_extension("previous").exists(), "{name}");
        }
    }
}
