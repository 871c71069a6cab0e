//! Calls `kubectl` of this board's K3s, as the cluster's administrator or as the kubelet. Only root
//! can.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::program;
use super::{K3sPaths, server_file};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_settings::config::{Config, Settings, Variables, read_layer};

const KUBECONFIG: &str = "cred/admin.kubeconfig";

/// `kubectl` of this board's K3s, with one kubeconfig.
#[derive(Clone, Debug)]
pub struct Kubectl {
    kubeconfig: PathBuf,
}

impl Kubectl {
    /// Of the K3s with this data directory.
    pub fn of(config: &Config) -> Self {
        Self { kubeconfig: server_file(&config.data_dir, KUBECONFIG) }
    }

    /// With the rights of this board's kubelet, which a worker has too. `None` before it has run.
    pub fn of_kubelet(config: &Config) -> Option<Self> {
        let kubeconfig = config.data_dir.join("agent/kubelet.kubeconfig");
        kubeconfig.exists().then_some(Self { kubeconfig })
    }

    /// Of the K3s that was handed over to the server behind a connection. `None` where that is
    /// another host's server, or this is not root.
    pub fn on(connection: &ClientTarget, places: &K3sPaths) -> Option<Self> {
        let (layer, _) = read_layer("", &fs::read(places.file()).ok()?);
        let told = Settings::merge(&[layer], &[], &Variables::new());
        let is_there = connection.endpoints.contains(&told.one("datastore-endpoint")?.text);
        let kubeconfig = Path::new(&told.one("token-file")?.text).with_file_name(KUBECONFIG);
        (is_there && program::is_installed()).then_some(Self { kubeconfig })
    }

    /// What it prints. An error has what it said.
    pub fn run(&self, arguments: &[&str]) -> io::Result<String> {
        self.run_with(arguments, "")
    }

    /// The same, with an input that it reads to the end before it prints much.
    pub fn run_with(&self, arguments: &[&str], input: &str) -> io::Result<String> {
        let mut command = Command::new(program::path());
        command.arg("kubectl").arg("--kubeconfig").arg(&self.kubeconfig).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        if let Some(mut pipe) = child.stdin.take() {
            // One that ends early says why.
            drop(pipe.write_all(input.as_bytes()));
        }
        let output = child.wait_with_output()?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let last = said.trim().lines().last().unwrap_or_default();
        Err(io::Error::other(format!("kubectl: {}: {last}", output.status)))
    }

    /// Whether an API server says that a node is ready.
    pub fn is_ready(&self, node: &str) -> bool {
        let status = r#"--output=jsonpath={.status.conditions[?(@.type=="Ready")].status}"#;
        let said = self.run(&["get", "node", "--request-timeout=10s", status, "--", node]);
        said.is_ok_and(|said| said.trim() == "True")
    }

    /// Keeps new pods away.
    pub fn cordon(&self, node: &str) -> io::Result<()> {
        self.run(&["cordon", "--", node]).map(drop)
    }

    /// Lets pods come back.
    pub fn uncordon(&self, node: &str) -> io::Result<()> {
        self.run(&["uncordon", "--", node]).map(drop)
    }
}
