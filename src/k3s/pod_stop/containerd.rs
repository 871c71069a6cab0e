//! Runs K3s' containerd without K3s. It reconnects to the running containers, as it does after a
//! restart of K3s.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use k3s_server_base::env::small_file;

/// The state directory and the socket, which K3s does not let the operator change.
const STATE: &str = "/run/k3s/containerd";
pub(super) const SOCKET: &str = "/run/k3s/containerd/containerd.sock";

/// Returns whether K3s' containerd has started a container that it has not deleted since.
pub(super) fn has_containers() -> bool {
    let bundles = Path::new(STATE).join("io.containerd.runtime.v2.task/k8s.io");
    fs::read_dir(bundles).is_ok_and(|mut bundles| bundles.next().is_some())
}

/// A containerd process, which ends when this value is dropped.
pub(super) struct Containerd {
    process: Child,
    root: PathBuf,
    /// The status files to put back, each with the link to its previous version.
    statuses: Vec<(PathBuf, PathBuf)>,
}

impl Containerd {
    /// Starts containerd with the configuration that K3s has generated in `data_dir`.
    pub(super) fn start(data_dir: &Path) -> io::Result<Self> {
        let config = data_dir.join("agent/etc/containerd/config.toml");
        let root = data_dir.join("agent/containerd");
        let mut path = OsString::from(data_dir.join("data/current/bin"));
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap_or_default());
        let mut command = Command::new("containerd");
        command.env("PATH", path).args(["--log-level=error", "--config"]).arg(&config);
        // Like K3s, pass the paths that a template of an older version may lack.
        let is_version_3 = |line: &str| line.replace(' ', "").starts_with("version=3");
        if !fs::read_to_string(&config)?.lines().any(is_version_3) {
            command.args(["--address", SOCKET, "--state", STATE, "--root"]).arg(&root);
        }
        let process = command.stdin(Stdio::null()).spawn()?;
        Ok(Self { process, root, statuses: Vec::new() })
    }

    /// Fails if containerd has exited.
    pub(super) fn check_running(&mut self) -> io::Result<()> {
        let ended = self.process.try_wait()?;
        ended.map_or(Ok(()), |status| Err(io::Error::other(format!("containerd ended: {status}"))))
    }

    /// Makes containerd forget the exit status that this running container is about to have.
    ///
    /// Many programs exit with 0 on their stop signal. After the boot, the kubelet would report
    /// such an interrupted Job as complete, and would not restart a pod with `restartPolicy:
    /// OnFailure`. A container that containerd last saw running gets the status 255 instead, as
    /// after any reboot.
    pub(super) fn discard_exit_status(&mut self, id: &str) -> io::Result<()> {
        let status = self.root.join("io.containerd.grpc.v1.cri/containers").join(id).join("status");
        let previous = status.with_extension("running");
        small_file::withdraw(&previous)?;
        // containerd replaces the file by a rename, so a hard link keeps this version.
        fs::hard_link(&status, &previous)?;
        self.statuses.push((status, previous));
        Ok(())
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        // K3s also ends containerd with SIGKILL.
        drop(self.process.kill().and_then(|()| self.process.wait()));
        for (status, previous) in &self.statuses {
            if let Err(error) = fs::rename(previous, status) {
                tracing::warn!("cannot restore {}: {error}", status.display());
            }
        }
    }
}
