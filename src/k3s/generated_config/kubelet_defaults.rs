//! Changes one default of K3s' kubelet: how much space an eviction has to free.
//!
//! K3s begins to evict pods at 5 % of free space, and goes on until 15 % are free. Copies of
//! volumes may fill a card until 12 % are left, and the newest ones are never deleted. One pod that
//! filled the rest would therefore have all apps evicted for good.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use k3s_server_base::env::{Env, small_file};

const DIRECTORY: &str = "agent/etc/kubelet.conf.d";

/// The kubelet reads its files in the order of their names, and its arguments last. This name
/// follows K3s' `00-k3s-defaults.conf`, so whatever overrides K3s' defaults overrides this file
/// too.
const FILE: &str = "00-k3s-server.conf";

const CONTENT: &str = "\
# Written by k3s-server before every start of K3s. To change a value, use `kubelet-arg`.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
evictionMinimumReclaim:
  imagefs.available: 2%
  nodefs.available: 2%
";

/// Writes the file unless it is current, and returns whether it has written it.
pub async fn write(env: &Env, data_dir: &Path) -> io::Result<bool> {
    let directory = data_dir.join(DIRECTORY);
    let path = directory.join(FILE);
    if std::fs::read(&path).is_ok_and(|found| found == CONTENT.as_bytes()) {
        return Ok(false);
    }

    // These are the modes with which K3s creates the directories.
    DirBuilder::new().recursive(true).mode(0o755).create(data_dir)?;
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    small_file::replace(env, &path, CONTENT.as_bytes()).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::host;

    #[tokio::test]
    async fn file_is_written_once_and_again_after_damage() {
        let dir = tempfile::tempdir().unwrap();
        let env = host::env();
        assert!(write(&env, dir.path()).await.unwrap());
        assert!(!write(&env, dir.path()).await.unwrap());

        std::fs::write(dir.path().join(DIRECTORY).join(FILE), "\0\0").unwrap();
        assert!(write(&env, dir.path()).await.unwrap());
    }
}
