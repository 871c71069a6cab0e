//! Deletes the keys and certificates of K3s that a power cut has left empty.
//!
//! K3s writes them without an fsync. It makes a missing one again, or takes it from the datastore,
//! but with an empty one it never becomes ready.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Where K3s keeps them, in its data directory.
const DIRECTORIES: [&str; 4] = ["agent", "server/cred", "server/tls", "server/tls/etcd"];

/// Deletes them while K3s does not run. `tell` hears of each.
pub fn delete(data_dir: &Path, tell: &mut dyn FnMut(String)) -> io::Result<()> {
    for file in DIRECTORIES.iter().flat_map(|dir| empty_files(&data_dir.join(dir))) {
        // `agent` holds more than keys.
        let is_key = file.extension().is_some_and(|end| end == "key" || end == "crt");
        if is_key || file.starts_with(data_dir.join("server")) {
            tell(format!("deleting {}: it is empty, and K3s makes it again", file.display()));
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

/// Links are not followed.
fn empty_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let is_empty = |it: &fs::DirEntry| it.metadata().is_ok_and(|it| it.is_file() && it.len() == 0);
    entries.filter(is_empty).map(|entry| entry.path()).collect()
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
            ("agent/lock", "", true),
            ("agent/images/empty.key", "", true),
            ("server/cred/passwd", "", false),
            ("server/tls/etcd/client.crt", "", false),
            ("server/tls/server-ca.key", "key", true),
            ("server/manifests/traefik.yaml.skip", "", true),
        ];
        for (name, text, _) in files {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }

        let mut told = Vec::new();
        delete(dir.path(), &mut |line| told.push(line)).unwrap();

        assert_eq!(told.len(), 3, "{told:?}");
        for (name, _, stays) in files {
            assert_eq!(dir.path().join(name).exists(), stays, "{name}");
        }
    }
}
