//! Decides how and when a container is stopped, from the labels and annotations in which the
//! kubelet records that. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value as Json;

use super::cri::Container;
use crate::objects::json::{items, text};

const NAMESPACE: &str = "io.kubernetes.pod.namespace";
const NAME_PARTS: [&str; 3] = [NAMESPACE, "io.kubernetes.pod.name", "io.kubernetes.container.name"];
const GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";
const HOOK: &str = "io.kubernetes.container.preStopHandler";
const PORTS: &str = "io.kubernetes.container.ports";

const DEFAULT_GRACE: Duration = Duration::from_secs(30);

/// The time between the stop signal and SIGKILL that the kubelet grants even after a slow hook.
pub(super) const GRACE_MIN: Duration = Duration::from_secs(2);

/// The usual namespaces of storage and network add-ons whose names do not end in `-system`.
const SYSTEM_NAMESPACES: [&str; 5] =
    ["kube-flannel", "openebs", "piraeus-datastore", "rook-ceph", "tigera-operator"];

/// The pods that stop at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodGroup {
    /// All pods that are not in [`Self::System`].
    Apps,
    /// The pods that provide DNS, the network and storage, which the apps need while they stop.
    System,
}

/// A container's `preStop` hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    Exec(Vec<String>),
    Http(HttpHook),
    Sleep(Duration),
}

/// An `httpGet` hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HttpHook {
    scheme: String,
    /// The host to connect to, or an empty string for the pod's own address.
    host: String,
    port: u64,
    path: String,
    pub(super) headers: Vec<(String, String)>,
}

impl HttpHook {
    pub(super) fn url(&self, pod_address: &str) -> String {
        let Self { scheme, host, port, path, .. } = self;
        let host = if host.is_empty() { pod_address } else { host };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        format!("{scheme}://{host}:{port}/{}", path.trim_prefix('/'))
    }
}

/// The way to stop one running container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ContainerStop {
    pub(super) id: String,
    pub(super) sandbox: String,
    /// `NAMESPACE/POD/CONTAINER`
    pub(super) name: String,
    pub(super) group: PodGroup,
    /// The time for the hook and the stop signal together.
    pub(super) grace: Duration,
    pub(super) hook: Option<Hook>,
}

impl ContainerStop {
    pub(super) fn of(container: Container) -> Self {
        let Container { id, sandbox, labels, annotations, .. } = container;
        let label = |key: &str| labels.get(key).map_or("", String::as_str);
        let is_system =
            label(NAMESPACE).ends_with("-system") || SYSTEM_NAMESPACES.contains(&label(NAMESPACE));
        let seconds = annotations.get(GRACE_PERIOD).and_then(|text| text.parse::<u32>().ok());
        Self {
            id,
            sandbox,
            name: NAME_PARTS.map(label).join("/"),
            group: if is_system { PodGroup::System } else { PodGroup::Apps },
            grace: seconds.map_or(DEFAULT_GRACE, |seconds| Duration::from_secs(seconds.into())),
            hook: hook(&annotations),
        }
    }

    /// Returns how long the hook may run. If the shutdown cannot wait for the whole grace period,
    /// half of its time is reserved for the stop signal.
    pub(super) fn hook_timeout(&self, time_left: Duration) -> Duration {
        if self.grace <= time_left { self.grace } else { time_left / 2 }
    }
}

fn hook(annotations: &BTreeMap<String, String>) -> Option<Hook> {
    let handler: Json = serde_json::from_str(annotations.get(HOOK)?).ok()?;
    if let Some(seconds) = handler["sleep"]["seconds"].as_u64() {
        return Some(Hook::Sleep(Duration::from_secs(seconds)));
    }
    if let Some(command) = handler["exec"]["command"].as_array() {
        return Some(Hook::Exec(command.iter().map(text).collect()));
    }

    let get = handler.get("httpGet")?;
    let header = |header: &Json| (text(&header["name"]), text(&header["value"]));
    Some(Hook::Http(HttpHook {
        scheme: get["scheme"].as_str().unwrap_or("http").to_lowercase(),
        host: text(&get["host"]),
        port: get["port"].as_u64().or_else(|| named_port(annotations, &get["port"]))?,
        path: text(&get["path"]),
        headers: items(&get["httpHeaders"]).iter().map(header).collect(),
    }))
}

/// Returns the number of the container's port with this name.
fn named_port(annotations: &BTreeMap<String, String>, name: &Json) -> Option<u64> {
    let ports: Json = serde_json::from_str(annotations.get(PORTS)?).ok()?;
    let port = items(&ports).iter().find(|port| port["name"] == *name)?;
    port["containerPort"].as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(namespace: &str, annotations: &[(&str, &str)]) -> ContainerStop {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        ContainerStop::of(Container {
            labels: [owned(&(NAMESPACE, namespace))].into(),
            annotations: annotations.iter().map(owned).collect(),
            ..Container::default()
        })
    }

    #[test]
    fn dns_and_storage_stop_after_the_apps() {
        for (namespace, expected) in [
            ("default", PodGroup::Apps),
            ("system-of-record", PodGroup::Apps),
            ("kube-system", PodGroup::System),
            ("longhorn-system", PodGroup::System),
            ("rook-ceph", PodGroup::System),
        ] {
            assert_eq!(planned(namespace, &[]).group, expected, "{namespace}");
        }
    }

    #[test]
    fn hook_leaves_time_for_the_signal_if_the_grace_period_is_cut_short() {
        let seconds = Duration::from_secs;
        assert_eq!(planned("a", &[]).hook_timeout(seconds(300)), DEFAULT_GRACE);
        let slow = planned("a", &[(GRACE_PERIOD, "1800")]);
        assert_eq!((slow.grace, slow.hook_timeout(seconds(300))), (seconds(1800), seconds(150)));
    }

    #[test]
    fn reads_each_kind_of_hook() {
        let ports = r#"[{"name":"web","containerPort":80},{"name":"admin","containerPort":9901}]"#;
        let hook = |handler| planned("a", &[(HOOK, handler), (PORTS, ports)]).hook;
        let command = vec!["pg_ctl".to_owned(), "stop".to_owned()];
        assert_eq!(hook(r#"{"exec":{"command":["pg_ctl","stop"]}}"#), Some(Hook::Exec(command)));
        assert_eq!(hook(r#"{"sleep":{"seconds":5}}"#), Some(Hook::Sleep(Duration::from_secs(5))));
        assert_eq!(hook(r#"{"tcpSocket":{"port":80}}"#), None);
        for (handler, expected) in [
            (r#"{"httpGet":{"path":"/quit?now","port":81}}"#, "http://[fd00::7]:81/quit?now"),
            (
                r#"{"httpGet":{"path":"q","port":"admin","scheme":"HTTPS"}}"#,
                "https://[fd00::7]:9901/q",
            ),
            (r#"{"httpGet":{"host":"10.0.0.1","port":81}}"#, "http://10.0.0.1:81/"),
        ] {
            let Some(Hook::Http(http)) = hook(handler) else { panic!("{handler}") };
            assert_eq!(http.url("fd00::7"), expected);
        }
    }
}
