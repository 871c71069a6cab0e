//! Finds the other boards and the pods of the cluster's DNS in Kubernetes' objects.

use std::net::{IpAddr, SocketAddr};

use serde_json::{Value as Json, json};

use super::dns;
use k3s_server_k3s::objects::json::{self, items};
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::test_pod;

const FLANNEL_BACKEND: &str = "flannel.alpha.coreos.com/backend-type";
const FLANNEL_ADDRESS: &str = "flannel.alpha.coreos.com/public-ip";

/// The way in which pods' packets travel between boards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backend {
    Vxlan,
    Wireguard,
    /// flannel's `host-gw`, or another plug-in. A Node then has no known address in the pod
    /// network.
    Other,
}

/// Another board. Its Node may be unready, because the change that is tested can cause that.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) host: IpAddr,
    /// The board's address in flannel's tunnel, or else its own.
    pub(super) target: IpAddr,
}

/// A ready pod of the cluster's DNS.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DnsPod {
    pub(super) node: String,
    pub(super) is_local: bool,
    pub(super) host: IpAddr,
    pub(super) address: SocketAddr,
}

/// The destinations of one board's tests.
#[derive(Debug)]
pub(in crate::rollout::board) struct Targets {
    pub(super) backend: Backend,
    pub(super) peers: Vec<Peer>,
    pub(super) dns_pods: Vec<DnsPod>,
    /// A checksum of the network policies in `kube-system`.
    pub(super) policies: u32,
    /// Whether they limit the test pod's outgoing traffic.
    pub(super) restricts_test_pod: bool,
}

impl Targets {
    /// Queries the API server. `has_flannel` is needed, because flannel's annotations outlast it.
    pub(in crate::rollout::board) fn fetch(
        kubectl: &Kubectl,
        own_node: &str,
        has_flannel: bool,
    ) -> std::io::Result<Self> {
        let list = kubectl.get(&["nodes,pods,networkpolicies", "--namespace=kube-system"])?;
        Ok(Self::of(items(&list["items"]), own_node, has_flannel))
    }

    pub(super) fn of(objects: &[Json], own_node: &str, has_flannel: bool) -> Self {
        let of_kind = |kind: &'static str| objects.iter().filter(move |it| it["kind"] == kind);
        let is_own = |node: &&Json| node["metadata"]["name"] == own_node;

        let backend = match of_kind("Node").find(is_own) {
            Some(node) if has_flannel => backend_of(node),
            Some(_) | None => Backend::Other,
        };
        let others = of_kind("Node").filter(|node| !is_own(node));

        let specs: String = of_kind("NetworkPolicy").map(|it| it["spec"].to_string()).collect();
        Self {
            backend,
            peers: others.filter_map(|node| peer(node, backend)).collect(),
            dns_pods: of_kind("Pod").filter_map(|pod| dns_pod(pod, own_node)).collect(),
            policies: crc32c::crc32c(specs.as_bytes()),
            restricts_test_pod: restricts_test_pod(of_kind("NetworkPolicy")),
        }
    }
}

fn is_ready(object: &Json) -> bool {
    let conditions = items(&object["status"]["conditions"]);
    conditions.iter().any(|it| it["type"] == "Ready" && it["status"] == "True")
}

fn address_in(value: &Json) -> Option<IpAddr> {
    value.as_str()?.split('/').next()?.parse().ok()
}

fn backend_of(node: &Json) -> Backend {
    match node["metadata"]["annotations"][FLANNEL_BACKEND].as_str() {
        Some("vxlan") => Backend::Vxlan,
        Some("wireguard") => Backend::Wireguard,
        Some(_) | None => Backend::Other,
    }
}

fn peer(node: &Json, backend: Backend) -> Option<Peer> {
    let internal = items(&node["status"]["addresses"]).iter().find(|it| it["type"] == "InternalIP");
    let internal = address_in(&internal?["address"])?;
    if backend == Backend::Other {
        return Some(Peer { host: internal, target: internal });
    }
    if backend_of(node) != backend {
        return None;
    }

    // flannel gives its interface the first address of the Node's subnet.
    let subnets = items(&node["spec"]["podCIDRs"]).iter();
    let ipv4 = subnets.filter_map(address_in).find(IpAddr::is_ipv4);
    let target = ipv4.or_else(|| address_in(&node["spec"]["podCIDR"]))?;
    let host = address_in(&node["metadata"]["annotations"][FLANNEL_ADDRESS]).unwrap_or(internal);
    Some(Peer { host, target })
}

fn dns_pod(pod: &Json, own_node: &str) -> Option<DnsPod> {
    let is_leaving = pod["metadata"]["deletionTimestamp"].is_string();
    if pod["metadata"]["labels"]["k8s-app"] != "kube-dns" || is_leaving || !is_ready(pod) {
        return None;
    }

    let udp =
        items(&pod["spec"]["containers"][0]["ports"]).iter().find(|it| it["protocol"] == "UDP");
    let port = udp.and_then(|it| it["containerPort"].as_u64()?.try_into().ok());
    let node = json::text(&pod["spec"]["nodeName"]);
    Some(DnsPod {
        is_local: node == own_node,
        node,
        host: address_in(&pod["status"]["hostIP"])?,
        address: SocketAddr::new(address_in(&pod["status"]["podIP"])?, port.unwrap_or(dns::PORT)),
    })
}

/// Policies only add to each other, so one that allows all egress lifts the limits of the others.
fn restricts_test_pod<'a>(policies: impl Iterator<Item = &'a Json>) -> bool {
    // Each test has another value of the label, so no policy can name it.
    let pod = json!({ "metadata": { "labels": { test_pod::LABEL: "*" } } });

    let mut is_restricted = false;
    for spec in policies.map(|policy| &policy["spec"]) {
        let has_egress = items(&spec["policyTypes"]).iter().any(|it| *it == "Egress");
        if !has_egress || !json::selects(&spec["podSelector"], &pod) {
            continue;
        }
        if items(&spec["egress"]).iter().any(allows_everything) {
            return false;
        }
        is_restricted = true;
    }
    is_restricted
}

fn allows_everything(egress_rule: &Json) -> bool {
    items(&egress_rule["to"]).is_empty() && items(&egress_rule["ports"]).is_empty()
}
