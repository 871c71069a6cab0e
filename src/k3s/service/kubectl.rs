//! Runs the `kubectl` of this board's K3s, as the cluster's administrator or as the kubelet. This
//! requires root.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::service::program;
use crate::{K3sPaths, server_file};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_settings::config::{Config, EnvVariables, MergedSettings, read_unnamed_layer};

/// The administrator's kubeconfig, in the `server` directory of K3s.
pub(super) const KUBECONFIG: &str = "cred/admin.kubeconfig";

const QUERY_TIMEOUT: &str = "--request-timeout=20s";

/// The `kubectl` of this board's K3s, with one kubeconfig.
#[derive(Clone, Debug)]
pub struct Kubectl {
    kubeconfig: PathBuf,
}

impl Kubectl {
    /// Returns a `kubectl` with the administrator's credentials.
    pub fn of(config: &Config) -> Self {
        Self { kubeconfig: server_file(&config.data_dir, KUBECONFIG) }
    }

    /// Returns a `kubectl` with the kubelet's credentials, which workers have too, or `None` before
    /// the kubelet has run.
    pub fn of_kubelet(config: &Config) -> Option<Self> {
        let kubeconfig = config.data_dir.join("agent/kubelet.kubeconfig");
        kubeconfig.exists().then_some(Self { kubeconfig })
    }

    /// Returns a `kubectl` with the credentials of K3s' network controllers, which may list all
    /// Nodes, pods and network policies even on a worker. Returns `None` before they have run.
    pub fn of_network_controllers(config: &Config) -> Option<Self> {
        let kubeconfig = config.data_dir.join("agent/k3scontroller.kubeconfig");
        kubeconfig.exists().then_some(Self { kubeconfig })
    }

    /// Returns the `kubectl` of the K3s that uses the server behind this connection. Returns `None`
    /// if that server is on another host, or this process is not root.
    pub fn on(connection: &ClientTarget, paths: &K3sPaths) -> Option<Self> {
        let (layer, _) = read_unnamed_layer(&fs::read(paths.file()).ok()?);
        let reported = MergedSettings::merge(&[layer], &[], &EnvVariables::new());
        let is_there = connection.endpoints.contains(&reported.one("datastore-endpoint")?.text);
        let kubeconfig = Path::new(&reported.one("token-file")?.text).with_file_name(KUBECONFIG);
        (is_there && program::is_installed()).then_some(Self { kubeconfig })
    }

    /// Runs `kubectl` and returns its output. An error contains the last line of its stderr.
    pub fn run(&self, arguments: &[&str]) -> io::Result<String> {
        self.run_with(arguments, "")
    }

    /// Runs `kubectl` with an input, which it must read completely before it prints much.
    pub fn run_with(&self, arguments: &[&str], input: &str) -> io::Result<String> {
        let mut command = Command::new(program::path());
        command.arg("kubectl").arg("--kubeconfig").arg(&self.kubeconfig).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        if let Some(mut pipe) = child.stdin.take() {
            // If `kubectl` exits early, its own error explains why.
            drop(pipe.write_all(input.as_bytes()));
        }
        let output = child.wait_with_output()?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy_owned(output.stdout));
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last = stderr.trim().lines().last().unwrap_or_default();
        Err(io::Error::other(format!("kubectl: {}: {last}", output.status)))
    }

    /// Returns whether a Node exists and is Ready. An error means that this is unknown.
    pub fn is_ready(&self, node: &str) -> io::Result<bool> {
        let status = r#"--output=jsonpath={.status.conditions[?(@.type=="Ready")].status}"#;
        let output =
            self.run(&["get", "node", "--ignore-not-found", QUERY_TIMEOUT, status, "--", node])?;
        Ok(output.trim() == "True")
    }

    /// Returns the object or the list that `kubectl get` finds with these arguments.
    pub fn get(&self, arguments: &[&str]) -> io::Result<serde_json::Value> {
        let output =
            self.run(&[&["get"], arguments, &["--output=json", QUERY_TIMEOUT]].concat())?;
        Ok(serde_json::from_str(&output)?)
    }

    /// Marks a Node as unschedulable.
    pub fn cordon(&self, node: &str) -> io::Result<()> {
        self.run(&["cordon", "--", node]).map(drop)
    }

    /// Marks a Node as schedulable.
    pub fn uncordon(&self, node: &str) -> io::Result<()> {
        self.run(&["uncordon", "--", node]).map(drop)
    }
}
