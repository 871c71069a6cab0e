//! Calls the program `k3s` of this board: for its version, and for the label that shows this
//! server's role.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use k3s_server_settings::config::Config;

/// Where K3s' installer and the image put it.
pub const PROGRAM: &str = "/usr/local/bin/k3s";

/// With an external datastore K3s calls its servers `control-plane` only. The kubelet may not set
/// this label itself.
const ROLE: &str = "node-role.kubernetes.io/etcd=true";

/// The release, such as `v1.36.3+k3s1`; `None` where there is no K3s.
pub fn version() -> Option<String> {
    version_of(Path::new(PROGRAM))
}

/// The same of any file. K3s goes by the name that it is called with.
pub(crate) fn version_of(program: &Path) -> Option<String> {
    let mut command = Command::new(program);
    let output = command.arg0("k3s").arg("--version").stdin(Stdio::null()).output().ok()?;
    version_in(&String::from_utf8_lossy(&output.stdout))
}

/// `k3s version v1.36.3+k3s1 (8f3a2b1c)`
fn version_in(text: &str) -> Option<String> {
    let rest = text.lines().next()?.strip_prefix("k3s version ")?;
    rest.split_whitespace().next().map(str::to_owned)
}

/// Labels this board's node. Fails until K3s has registered it, with what `kubectl` says.
/// `theirs` is the name in K3s' own files.
pub fn show_role(config: &Config, theirs: Option<&str>) -> io::Result<()> {
    let kubeconfig = super::server_file(&config.data_dir, "cred/admin.kubeconfig");
    let id = fs::read_to_string(NODE_ID).unwrap_or_default();
    let output = Command::new(PROGRAM)
        .arg("kubectl")
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .args(["label", "--overwrite", "node", &node_name(config, theirs, &id), ROLE])
        .stdin(Stdio::null())
        .output()?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("kubectl: {}: {}", output.status, said.trim())))
}

/// What `with-node-id` appends.
const NODE_ID: &str = "/etc/rancher/node/id";

fn node_name(config: &Config, theirs: Option<&str>, id: &str) -> String {
    let is_set = !config.settings().items("node-name").is_empty();
    let name = match theirs {
        Some(name) if !is_set => name.to_lowercase(),
        _ => config.node_name.clone(),
    };
    if config.boolean("with-node-id") { format!("{name}-{}", id.trim()) } else { name }
}

/// Whether there is a K3s at all.
pub fn is_installed() -> bool {
    Path::new(PROGRAM).exists()
}

#[cfg(test)]
mod tests {
    use super::super::settings::tests::config;
    use super::*;

    #[test]
    fn version_is_the_third_word() {
        assert_eq!(
            version_in("k3s version v1.36.3+k3s1 (8f3a2b1c)\ngo version go1.26\n").as_deref(),
            Some("v1.36.3+k3s1")
        );
        assert_eq!(version_in("sh: no such command\n"), None);
    }

    #[test]
    fn node_has_the_name_that_k3s_gives_it() {
        assert_eq!(node_name(&config("", &[]), None, "1a2b\n"), "pi-1");
        assert_eq!(node_name(&config("", &[]), Some("Kitchen"), ""), "kitchen");
        assert_eq!(node_name(&config("node-name: b\n", &[]), Some("kitchen"), ""), "b");
        assert_eq!(
            node_name(&config("with-node-id: true\nnode-name: A\n", &[]), None, "1a2b\n"),
            "a-1a2b"
        );
    }
}
