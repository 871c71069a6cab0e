//! Keeps new pods from getting addresses in the subnet of K3s' previous run.
//!
//! The kubelet starts pods before K3s' flannel has rewritten its subnet file. After a restore, the
//! Node may have another subnet, and those pods would get addresses that belong to another Node.
//!
//! flannel's CNI plug-in refuses a file without an MTU, and the kubelet then retries, as it does
//! after a boot. The rest of the file stays, because flannel compares it with the new subnet to
//! decide whether to replace its NAT rules.

use std::fs;
use std::io;
use std::path::Path;

/// The file from which flannel's CNI plug-in reads the Node's subnet.
pub const FILE: &str = "/run/flannel/subnet.env";

/// Makes new pods wait until K3s has rewritten `file`. K3s must not be running.
pub fn invalidate(file: &Path, data_dir: &Path) -> io::Result<()> {
    if !has_run_flannel(data_dir) || !file.try_exists()? {
        return Ok(());
    }
    let text = fs::read_to_string(file)?;
    let kept = text.split_inclusive('\n').filter(|line| !line.starts_with("FLANNEL_MTU="));
    fs::write(file, kept.collect::<String>())
}

/// Returns whether K3s' last run had its own flannel. One that runs in a pod would not rewrite the
/// file when K3s starts. K3s generates containerd's configuration at every start.
pub fn has_run_flannel(data_dir: &Path) -> bool {
    let etc = data_dir.join("agent/etc");
    let containerd = fs::read_to_string(etc.join("containerd/config.toml")).unwrap_or_default();
    containerd.contains("/agent/etc/cni/net.d") && etc.join("flannel/net-conf.json").exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPLETE: &str = "FLANNEL_SUBNET=10.42.1.1/24\nFLANNEL_MTU=1450\nFLANNEL_IPMASQ=true\n";
    const WITHOUT_MTU: &str = "FLANNEL_SUBNET=10.42.1.1/24\nFLANNEL_IPMASQ=true\n";

    #[test]
    fn only_the_file_of_the_embedded_flannel_is_invalidated() {
        let embedded = "conf_dir = \"/var/lib/rancher/k3s/agent/etc/cni/net.d\"\n";
        for (containerd, expected) in [(embedded, WITHOUT_MTU), ("version = 3\n", COMPLETE)] {
            let dir = tempfile::tempdir().unwrap();
            let files = [("containerd/config.toml", containerd), ("flannel/net-conf.json", "{}")];
            for (name, text) in files {
                let path = dir.path().join("agent/etc").join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            let file = dir.path().join("subnet.env");
            invalidate(&file, dir.path()).unwrap();
            assert!(!file.exists());
            fs::write(&file, COMPLETE).unwrap();

            for _ in 0..2 {
                invalidate(&file, dir.path()).unwrap();
                assert_eq!(fs::read_to_string(&file).unwrap(), expected);
            }
        }
    }
}
