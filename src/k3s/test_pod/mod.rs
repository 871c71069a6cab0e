//! Starts a pod on this board, to find out whether new pods can start there. Runs as root.
//!
//! The pod is a static pod. The kubelet prepares it like any other, with DNS, network and runtime,
//! but it needs no scheduler, ignores cordons and taints, and can be created on a worker. It runs
//! the sandbox image, without which no pod starts, so it needs no download of its own.
//!
//! # Invariants
//!
//! - The pod is not created on a full Node, where the kubelet would evict another pod for it.
//! - The manifest has a fixed name, so that [`remove`] finds it after a power cut. The kubelet
//!   deletes the containers and the mirror pod.

mod evidence;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use serde_json::{Value as Json, json};

pub use self::evidence::PodStartError;
use crate::objects::json::items;
use crate::service::effective::EffectiveConfig;
use crate::service::kubectl::Kubectl;
use crate::service::{program, units};
use crate::{BoardRole, K3sPaths};
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::timings::Timings;
use k3s_server_settings::config::Config;

const POLL: Duration = Duration::from_secs(2);

/// The time to wait for the kubelet to delete the pod, before a restart of K3s may interrupt it.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The label whose value identifies one test.
const LABEL: &str = "k3s-server.io/test-pod";

/// The manifest below `data-dir`, and its temporary name, which the kubelet ignores.
const MANIFEST: &str = "agent/pod-manifests/k3s-server-test.json";
const UNFINISHED_MANIFEST: &str = "agent/pod-manifests/.k3s-server-test.json";

/// Starts a pod, waits up to `timeout` for its container to run, and deletes it.
pub fn start(config: &Config, env: &Env, timeout: Duration) -> Result<(), PodStartError> {
    let pod = TestPod::of_board(config, env)?;
    let deadline = env.clock.now() + timeout;
    pod.retry_until(deadline, || pod.check_node())?;

    let result = pod.create().and_then(|()| pod.wait_until_running(timeout));
    remove(&config.data_dir);
    pod.wait_until_deleted();
    result
}

/// Deletes the manifest, if there is one.
pub fn remove(data_dir: &Path) {
    for path in [MANIFEST, UNFINISHED_MANIFEST].map(|name| data_dir.join(name)) {
        if path.exists()
            && let Err(error) = small_file::withdraw(&path)
        {
            tracing::warn!("cannot delete {}: {error}", path.display());
        }
    }
}

struct TestPod<'a> {
    env: &'a Env,
    kubectl: Kubectl,
    data_dir: PathBuf,
    unit: &'static str,
    node: String,
    image: String,
    /// A new name for each test, so that the status of an earlier pod never counts.
    name: String,
}

impl<'a> TestPod<'a> {
    fn of_board(config: &Config, env: &'a Env) -> Result<Self, PodStartError> {
        let untestable = |why: &str| PodStartError::Untestable(why.to_owned());
        let kubectl = Kubectl::of_kubelet(config).ok_or_else(|| untestable("it has no kubelet"))?;

        let containerd = config.data_dir.join("agent/etc/containerd/config.toml");
        let image = evidence::sandbox_image(&fs::read_to_string(containerd).unwrap_or_default());
        let image = image.ok_or_else(|| untestable("its runtime's sandbox image is unknown"))?;

        Ok(Self {
            env,
            kubectl,
            data_dir: config.data_dir.clone(),
            unit: units::of_k3s(BoardRole::of(config)),
            node: program::own_node(config, &EffectiveConfig::of(config, &K3sPaths::default())),
            image,
            name: format!("k3s-server-test-{:06x}", env.entropy.next_u64() & 0xff_ffff),
        })
    }

    /// Checks that the Node would accept an ordinary pod.
    fn check_node(&self) -> Result<(), PodStartError> {
        let node = self.get(&["node", &self.node])?;
        let others = self.pods(&format!("!{LABEL}"))?;
        evidence::check_node(&node, items(&others["items"]))
    }

    fn create(&self) -> Result<(), PodStartError> {
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": self.name,
                "namespace": "kube-system",
                "labels": { LABEL: self.name },
            },
            "spec": {
                "terminationGracePeriodSeconds": 1,
                "containers": [{
                    "name": "pause",
                    "image": self.image,
                    "imagePullPolicy": "IfNotPresent",
                }],
            },
        });

        let unfinished = self.data_dir.join(UNFINISHED_MANIFEST);
        fs::write(&unfinished, manifest.to_string())
            .and_then(|()| fs::rename(&unfinished, self.data_dir.join(MANIFEST)))
            .map_err(|error| PodStartError::Untestable(format!("cannot write {MANIFEST}: {error}")))
    }

    fn wait_until_running(&self, timeout: Duration) -> Result<(), PodStartError> {
        let deadline = self.env.clock.now() + timeout;
        let last_seen = self.retry_until(deadline, || match self.mirror_pod() {
            Ok(Some(pod)) if evidence::is_running(&pod) => Ok(()),
            other => Err(other),
        });

        match last_seen {
            Ok(()) => Ok(()),
            Err(pod) => Err(evidence::explain(pod?.as_ref(), &self.journal(), &self.name)),
        }
    }

    fn wait_until_deleted(&self) {
        let deadline = self.env.clock.now() + Timings::of_process().pause(REMOVAL_TIMEOUT);
        while matches!(self.mirror_pod(), Ok(Some(_))) && self.env.clock.now() < deadline {
            std::thread::sleep(Timings::of_process().pause(POLL));
        }
    }

    /// Returns the object in which the kubelet reports the pod's status.
    fn mirror_pod(&self) -> Result<Option<Json>, PodStartError> {
        let list = self.pods(&format!("{LABEL}={}", self.name))?;
        Ok(items(&list["items"]).first().cloned())
    }

    /// Lists pods of this Node, which are the only ones that a kubelet may list.
    fn pods(&self, labels: &str) -> Result<Json, PodStartError> {
        let on_node = format!("--field-selector=spec.nodeName={}", self.node);
        self.get(&["pods", "--all-namespaces", &on_node, &format!("--selector={labels}")])
    }

    fn get(&self, arguments: &[&str]) -> Result<Json, PodStartError> {
        let arguments = [&["get"], arguments, &["--output=json", "--request-timeout=20s"]].concat();
        self.kubectl
            .run(&arguments)
            .and_then(|output| serde_json::from_str(&output).map_err(io::Error::other))
            .map_err(|error| PodStartError::NotAccepted(error.to_string()))
    }

    /// Returns the end of K3s' log. The kubelet's credentials may not read the pod's events.
    fn journal(&self) -> String {
        let arguments = ["--boot", "--output=cat", "--lines=5000", "--unit", self.unit];
        match Command::new("journalctl").args(arguments).output() {
            Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
            Err(_) => String::new(),
        }
    }

    fn retry_until<E>(
        &self,
        deadline: Instant,
        attempt: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        loop {
            let result = attempt();
            if result.is_ok() || self.env.clock.now() >= deadline {
                return result;
            }
            std::thread::sleep(Timings::of_process().pause(POLL));
        }
    }
}
