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

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};

pub use self::evidence::PodStartError;
use crate::objects::json::items;
use crate::service::effective::EffectiveConfig;
use crate::service::kubectl::Kubectl;
use crate::service::{program, units};
use crate::{BoardRole, K3sPaths};
use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_base::timings::Timings;
use k3s_server_settings::config::Config;

const POLL: Duration = Duration::from_secs(2);

/// The time to wait for the kubelet to delete the pod, before a restart of K3s may interrupt it.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The label whose value identifies one test.
pub const LABEL: &str = "k3s-server.io/test-pod";

/// The manifest below `data-dir`, and its temporary name, which the kubelet ignores.
const MANIFEST: &str = "agent/pod-manifests/k3s-server-test.json";
const UNFINISHED_MANIFEST: &str = "agent/pod-manifests/.k3s-server-test.json";

/// The user of the sandbox image.
const USER: u32 = 65535;

/// The reaction to a policy that refuses the mirror pod, without which the pod's status is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnRefusal {
    End,
    /// The webhook may be down because this board starts no pods, which K3s' log will then show.
    Wait,
}

/// A test pod, which is deleted when this value is dropped.
pub struct StartedPod<'a> {
    pod: TestPod<'a>,
    container_id: Option<String>,
}

impl StartedPod<'_> {
    /// Returns the directory in `/proc` of the pod's process. Its cgroup has the container's id.
    pub fn process(&self) -> Option<PathBuf> {
        let id = self.container_id.as_deref()?;
        let mut processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
        processes.find(|process| {
            fs::read_to_string(process.join("cgroup")).is_ok_and(|groups| groups.contains(id))
        })
    }
}

impl Drop for StartedPod<'_> {
    fn drop(&mut self) {
        remove(&self.pod.data_dir);
        self.pod.wait_until_deleted();
    }
}

/// Starts a pod, and waits up to `timeout` for its container to run.
pub fn start<'a>(
    config: &Config,
    env: &'a Env,
    timeout: Duration,
    on_refusal: OnRefusal,
) -> Result<StartedPod<'a>, PodStartError> {
    let pod = TestPod::of_board(config, env)?;
    let deadline = env.clock.now() + timeout;
    pod.retry_until(deadline, || pod.check_node())?;

    let mut started = StartedPod { pod, container_id: None };
    started.pod.create()?;
    let mirror_pod = started.pod.wait_until_running(timeout, on_refusal)?;
    started.container_id = evidence::container_id(&mirror_pod);
    Ok(started)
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

fn unanswered(error: impl ToString) -> PodStartError {
    PodStartError::Unanswered(error.to_string())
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
        let content = kept_file::read(&*env.disk, &containerd, kept_file::text).into_result();
        let image = content.map_err(unanswered)?.as_deref().and_then(evidence::sandbox_image);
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
        let node = self.kubectl.get(&["node", &self.node]).map_err(unanswered)?;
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
                    // The Pod Security Standard `restricted` requires these.
                    "securityContext": {
                        "runAsNonRoot": true,
                        "runAsUser": USER,
                        "allowPrivilegeEscalation": false,
                        "capabilities": { "drop": ["ALL"] },
                        "seccompProfile": { "type": "RuntimeDefault" },
                    },
                }],
            },
        });

        let unfinished = self.data_dir.join(UNFINISHED_MANIFEST);
        fs::write(&unfinished, manifest.to_string())
            .and_then(|()| fs::rename(&unfinished, self.data_dir.join(MANIFEST)))
            .map_err(|error| PodStartError::Unreported(format!("cannot write {MANIFEST}: {error}")))
    }

    /// Returns the mirror pod once its container runs.
    fn wait_until_running(
        &self,
        timeout: Duration,
        on_refusal: OnRefusal,
    ) -> Result<Json, PodStartError> {
        let deadline = self.env.clock.now() + timeout;
        loop {
            let is_late = self.env.clock.now() >= deadline;
            match self.mirror_pod() {
                Ok(Some(pod)) if evidence::is_running(&pod) => return Ok(pod),
                Ok(Some(pod)) if is_late => {
                    // The status already shows the failure, and the log only adds its reason.
                    let log = self.journal().unwrap_or_default();
                    return Err(evidence::explain(Some(&pod), &log, &self.name));
                }
                Ok(None) if is_late || (on_refusal == OnRefusal::End && self.is_refused()) => {
                    return Err(evidence::explain(None, &self.journal()?, &self.name));
                }
                Err(error) if is_late => return Err(error),
                Ok(_) | Err(_) => std::thread::sleep(Timings::of_process().pause(POLL)),
            }
        }
    }

    fn is_refused(&self) -> bool {
        self.journal().is_ok_and(|log| evidence::refusal(&log, &self.name).is_some())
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
        let selector = format!("--selector={labels}");
        self.kubectl.get(&["pods", "--all-namespaces", &on_node, &selector]).map_err(unanswered)
    }

    /// Returns the end of K3s' log. The kubelet's credentials may not read the pod's events.
    fn journal(&self) -> Result<String, PodStartError> {
        let arguments = ["--boot", "--output=cat", "--lines=5000", "--unit", self.unit];
        let output = Command::new("journalctl").args(arguments).output();
        let output = output.map_err(|error| unanswered(format!("journalctl: {error}")))?;
        if !output.status.success() {
            return Err(unanswered(format!("journalctl: {}", output.status)));
        }
        Ok(String::from_utf8_lossy_owned(output.stdout))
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
