//! Queries and changes Node objects.

use std::net::IpAddr;

use prost::Message as _;

use super::Object as _;
use super::memory::ENTRY_BYTES;
use super::schema::{NodeObject, ObjectCondition, Pair, Taint};
use super::wire::{self, METADATA, SPEC, STATUS};
use crate::release::K3sVersion;

const LABELS: u32 = 11;
const ANNOTATIONS: u32 = 12;
const TAINTS: u32 = 5;
const ADDRESSES: u32 = 5;

/// The labels and annotations through which K3s and the kubelet pass the address to the cloud
/// controller.
const HINTS: [&str; 2] = ["k3s.io/internal-ip", "alpha.kubernetes.io/provided-node-ip"];

pub(super) fn is_ready(conditions: &[ObjectCondition]) -> bool {
    conditions.iter().any(|one| one.kind == "Ready" && one.status == "True")
}

impl NodeObject {
    /// Decodes a Node that is kept in memory, without its managed fields.
    pub fn read_to_keep(value: &[u8]) -> Option<Self> {
        let mut node = Self::read(value)?;
        node.metadata.managed_fields = Vec::new();
        Some(node)
    }

    /// Decodes what decides where pods and volumes can be, which no annotation does.
    pub fn read_for_placement(value: &[u8]) -> Option<Self> {
        let mut node = Self::read_to_keep(value)?;
        node.metadata.annotations.clear();
        Some(node)
    }

    /// Estimates the memory that the decoded Node takes.
    pub fn memory_bytes(&self) -> usize {
        let Self { metadata, spec, status } = self;
        let entries = metadata.labels.len()
            + metadata.annotations.len()
            + metadata.owners.len()
            + metadata.finalizers.len()
            + spec.taints.len()
            + status.conditions.len()
            + status.addresses.len();
        size_of::<Self>() + self.encoded_len() + entries * ENTRY_BYTES
    }

    /// Returns whether the Node's `Ready` condition is true.
    pub fn is_ready(&self) -> bool {
        is_ready(&self.status.conditions)
    }

    /// Returns whether a K3s server registered the Node.
    pub fn is_server(&self) -> bool {
        self.metadata.labels.contains_key("node-role.kubernetes.io/control-plane")
    }

    /// Returns the release of K3s that has last run on this Node, unless that is a custom build.
    pub fn k3s_version(&self) -> Option<K3sVersion> {
        self.status.node_info.kubelet_version.parse().ok()
    }

    /// Returns the first internal address, which K3s' network policy controller uses.
    pub fn address(&self) -> Option<IpAddr> {
        self.status.addresses.iter().find(|one| one.key == "InternalIP")?.value.parse().ok()
    }

    /// Returns all internal and external IP addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let addresses = self.status.addresses.iter().filter(|one| one.key.ends_with("IP"));
        addresses.filter_map(|one| one.value.parse().ok()).collect()
    }
}

/// Returns the Node with all taints under `prefix` replaced by `taint`, or `None` if nothing
/// changes.
pub fn tainted(node: &[u8], prefix: &str, taint: Option<&Taint>) -> Option<Vec<u8>> {
    wire::edited(node, |node| {
        node.each(SPEC, |spec| {
            spec.remove(TAINTS, |it| Taint::decode(it).is_ok_and(|it| it.key.starts_with(prefix)));
            taint.iter().for_each(|taint| spec.add(TAINTS, taint.encode_to_vec()));
        });
    })
}

/// Returns the Node without its addresses, and without the hints from which the cloud controller
/// would restore them.
pub fn without_addresses(node: &[u8]) -> Option<Vec<u8>> {
    let is_hint = |entry: &[u8]| Pair::decode(entry).is_ok_and(|it| HINTS.contains(&&*it.key));
    wire::edited(node, |node| {
        node.each(STATUS, |status| status.remove(ADDRESSES, |_| true));
        node.each(METADATA, |metadata| {
            metadata.remove(LABELS, is_hint);
            metadata.remove(ANNOTATIONS, is_hint);
        });
    })
}
