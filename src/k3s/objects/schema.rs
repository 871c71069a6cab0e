//! The fields of Kubernetes objects that k3s-server reads, numbered as in Kubernetes'
//! `generated.proto`.
#![allow(missing_docs, reason = "the fields are documented by Kubernetes")]

use std::collections::BTreeMap;

use prost::Message;

use super::Object;

/// `ObjectMeta`
#[derive(Clone, PartialEq, Message)]
pub struct ObjectMeta {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub namespace: String,
    #[prost(string, tag = "5")]
    pub uid: String,
    #[prost(int64, tag = "7")]
    pub generation: i64,
    #[prost(message, optional, tag = "8")]
    pub creation_timestamp: Option<Time>,
    #[prost(message, optional, tag = "9")]
    pub deletion_timestamp: Option<Time>,
    #[prost(btree_map = "string, string", tag = "11")]
    pub labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "12")]
    pub annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "13")]
    pub owners: Vec<OwnerReference>,
    #[prost(string, repeated, tag = "14")]
    pub finalizers: Vec<String>,
    #[prost(message, repeated, tag = "17")]
    pub managed_fields: Vec<ManagedFields>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Time {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(int32, optional, tag = "2")]
    pub nanos: Option<i32>,
}

/// `OwnerReference`
#[derive(Clone, PartialEq, Message)]
pub struct OwnerReference {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
    #[prost(bool, tag = "6")]
    pub is_controller: bool,
}

/// `ManagedFieldsEntry`
#[derive(Clone, PartialEq, Message)]
pub struct ManagedFields {
    #[prost(message, required, tag = "7")]
    pub fields: FieldsV1,
}

/// `FieldsV1`
#[derive(Clone, PartialEq, Message)]
pub struct FieldsV1 {
    #[prost(string, tag = "1")]
    pub raw: String,
}

/// A `NodeCondition` or a `PodCondition`.
#[derive(Clone, PartialEq, Message)]
pub struct ObjectCondition {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub status: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeObject {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    pub spec: NodeSpec,
    #[prost(message, required, tag = "3")]
    pub status: NodeObjectStatus,
}

impl Object for NodeObject {
    const PREFIX: &'static str = "/registry/minions/";
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeSpec {
    #[prost(bool, tag = "4")]
    pub unschedulable: bool,
    #[prost(message, repeated, tag = "5")]
    pub taints: Vec<Taint>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Taint {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(string, tag = "2")]
    pub value: String,
    #[prost(string, tag = "3")]
    pub effect: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeObjectStatus {
    #[prost(message, repeated, tag = "4")]
    pub conditions: Vec<ObjectCondition>,
    #[prost(message, repeated, tag = "5")]
    pub addresses: Vec<Pair>,
    #[prost(message, required, tag = "7")]
    pub node_info: NodeSystemInfo,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeSystemInfo {
    #[prost(string, tag = "7")]
    pub kubelet_version: String,
}

/// A map entry, or a `NodeAddress`.
#[derive(Clone, PartialEq, Message)]
pub struct Pair {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(string, tag = "2")]
    pub value: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct KubernetesLease {
    #[prost(message, required, tag = "2")]
    pub spec: LeaseSpec,
}

impl Object for KubernetesLease {
    const PREFIX: &'static str = "/registry/leases/";
}

#[derive(Clone, PartialEq, Message)]
pub struct LeaseSpec {
    #[prost(string, tag = "1")]
    pub holder: String,
    #[prost(uint64, tag = "2")]
    pub seconds: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Pod {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    pub spec: PodSpec,
    #[prost(message, required, tag = "3")]
    pub status: PodStatus,
}

impl Object for Pod {
    const PREFIX: &'static str = "/registry/pods/";
}

#[derive(Clone, PartialEq, Message)]
pub struct PodSpec {
    #[prost(message, repeated, tag = "1")]
    pub volumes: Vec<PodVolume>,
    #[prost(message, repeated, tag = "2")]
    pub containers: Vec<Container>,
    #[prost(int64, tag = "4")]
    pub grace_seconds: i64,
    #[prost(btree_map = "string, string", tag = "7")]
    pub node_selector: BTreeMap<String, String>,
    #[prost(string, tag = "10")]
    pub node_name: String,
    #[prost(message, required, tag = "18")]
    pub affinity: Affinity,
    #[prost(message, repeated, tag = "20")]
    pub init_containers: Vec<Container>,
    #[prost(message, repeated, tag = "22")]
    pub tolerations: Vec<Toleration>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Container {
    #[prost(message, repeated, tag = "9")]
    pub mounts: Vec<NamedVolume>,
}

/// A `VolumeMount` or a `PersistentVolumeClaimVolumeSource`.
#[derive(Clone, PartialEq, Message)]
pub struct NamedVolume {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bool, tag = "2")]
    pub read_only: bool,
}

/// `NFSVolumeSource`
#[derive(Clone, PartialEq, Message)]
pub struct NfsVolume {
    #[prost(bool, tag = "3")]
    pub read_only: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct PodStatus {
    #[prost(string, tag = "1")]
    pub phase: String,
    #[prost(message, repeated, tag = "2")]
    pub conditions: Vec<ObjectCondition>,
}

/// `Volume`
#[derive(Clone, PartialEq, Message)]
pub struct PodVolume {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, required, tag = "2")]
    pub source: PodVolumeSource,
}

/// `VolumeSource`, limited to the kinds that may be available on every node.
#[derive(Clone, PartialEq, Message)]
pub struct PodVolumeSource {
    #[prost(message, optional, tag = "2")]
    pub empty_dir: Option<PresenceMarker>,
    #[prost(message, optional, tag = "6")]
    pub secret: Option<PresenceMarker>,
    #[prost(message, optional, tag = "7")]
    pub nfs: Option<NfsVolume>,
    #[prost(message, optional, tag = "10")]
    pub claim: Option<NamedVolume>,
    #[prost(message, optional, tag = "16")]
    pub downward_api: Option<PresenceMarker>,
    #[prost(message, optional, tag = "19")]
    pub config_map: Option<PresenceMarker>,
    #[prost(message, optional, tag = "26")]
    pub projected: Option<PresenceMarker>,
    #[prost(message, optional, tag = "30")]
    pub image: Option<PresenceMarker>,
}

/// A message of which only the presence matters.
#[derive(Clone, PartialEq, Message)]
pub struct PresenceMarker {}

/// A message whose first field is a name or a path.
#[derive(Clone, PartialEq, Message)]
pub struct NamedField {
    #[prost(string, tag = "1")]
    pub name: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Toleration {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(string, tag = "2")]
    pub operator: String,
    #[prost(string, tag = "3")]
    pub value: String,
    #[prost(string, tag = "4")]
    pub effect: String,
    #[prost(int64, optional, tag = "5")]
    pub seconds: Option<i64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Affinity {
    #[prost(message, required, tag = "1")]
    pub node: NodeAffinity,
    #[prost(message, required, tag = "2")]
    pub pod: PodAffinity,
    #[prost(message, required, tag = "3")]
    pub pod_anti: PodAffinity,
}

/// A `NodeAffinity` or a `VolumeNodeAffinity`.
#[derive(Clone, PartialEq, Message)]
pub struct NodeAffinity {
    #[prost(message, optional, tag = "1")]
    pub required: Option<NodeSelector>,
}

/// `PodAffinity` and `PodAntiAffinity`
#[derive(Clone, PartialEq, Message)]
pub struct PodAffinity {
    #[prost(message, repeated, tag = "1")]
    pub required: Vec<PodAffinityTerm>,
}

#[derive(Clone, PartialEq, Message)]
pub struct PodAffinityTerm {
    #[prost(message, optional, tag = "1")]
    pub selector: Option<PodLabelSelector>,
    #[prost(string, repeated, tag = "2")]
    pub namespaces: Vec<String>,
    #[prost(string, tag = "3")]
    pub topology_key: String,
    #[prost(message, optional, tag = "4")]
    pub namespace_selector: Option<PresenceMarker>,
}

#[derive(Clone, PartialEq, Message)]
pub struct PodLabelSelector {
    #[prost(btree_map = "string, string", tag = "1")]
    pub labels: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "2")]
    pub expressions: Vec<NodeSelectorRequirement>,
}

/// A Deployment or a StatefulSet. A pod's template has the field numbers of a pod.
#[derive(Clone, PartialEq, Message)]
pub struct Workload {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    pub spec: WorkloadSpec,
}

impl Object for Workload {
    const PREFIX: &'static str = Deployment::PREFIX;
}

#[derive(Clone, PartialEq, Message)]
pub struct WorkloadSpec {
    #[prost(message, required, tag = "3")]
    pub template: Pod,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeSelector {
    #[prost(message, repeated, tag = "1")]
    pub terms: Vec<NodeSelectorTerm>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeSelectorTerm {
    #[prost(message, repeated, tag = "1")]
    pub labels: Vec<NodeSelectorRequirement>,
    #[prost(message, repeated, tag = "2")]
    pub fields: Vec<NodeSelectorRequirement>,
}

/// `NodeSelectorRequirement`
#[derive(Clone, PartialEq, Message)]
pub struct NodeSelectorRequirement {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(string, tag = "2")]
    pub operator: String,
    #[prost(string, repeated, tag = "3")]
    pub values: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ReplicaSet {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    pub spec: SetSpec,
}

impl Object for ReplicaSet {
    const PREFIX: &'static str = "/registry/replicasets/";
}

#[derive(Clone, PartialEq, Message)]
pub struct Deployment {
    #[prost(message, required, tag = "2")]
    pub spec: DeploymentSpec,
}

impl Object for Deployment {
    const PREFIX: &'static str = "/registry/deployments/";
}

#[derive(Clone, PartialEq, Message)]
pub struct DeploymentSpec {
    #[prost(message, required, tag = "4")]
    pub strategy: DeploymentStrategy,
}

#[derive(Clone, PartialEq, Message)]
pub struct DeploymentStrategy {
    #[prost(string, tag = "1")]
    pub kind: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct StatefulSet {
    #[prost(message, required, tag = "2")]
    pub spec: SetSpec,
}

impl Object for StatefulSet {
    const PREFIX: &'static str = "/registry/statefulsets/";
}

/// The spec of a ReplicaSet or a StatefulSet.
#[derive(Clone, PartialEq, Message)]
pub struct SetSpec {
    #[prost(int32, optional, tag = "1")]
    pub replicas: Option<i32>,
    #[prost(message, required, tag = "3")]
    pub template: PodTemplateSpec,
}

#[derive(Clone, PartialEq, Message)]
pub struct BatchJob {
    #[prost(message, required, tag = "2")]
    pub spec: JobSpec,
}

impl Object for BatchJob {
    const PREFIX: &'static str = "/registry/jobs/";
}

#[derive(Clone, PartialEq, Message)]
pub struct JobSpec {
    #[prost(message, required, tag = "6")]
    pub template: PodTemplateSpec,
}

/// `PodTemplateSpec`
#[derive(Clone, PartialEq, Message)]
pub struct PodTemplateSpec {
    #[prost(message, required, tag = "2")]
    pub spec: PodSpec,
}

/// `PersistentVolumeClaim`
#[derive(Clone, PartialEq, Message)]
pub struct PersistentVolumeClaim {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    pub spec: ClaimSpec,
}

impl Object for PersistentVolumeClaim {
    const PREFIX: &'static str = "/registry/persistentvolumeclaims/";
}

#[derive(Clone, PartialEq, Message)]
pub struct ClaimSpec {
    #[prost(string, tag = "3")]
    pub volume_name: String,
}

/// `PersistentVolume`
#[derive(Clone, PartialEq, Message)]
pub struct PersistentVolume {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    pub spec: VolumeSpec,
    #[prost(message, required, tag = "3")]
    pub status: VolumeStatus,
}

/// `PersistentVolumeStatus`
#[derive(Clone, PartialEq, Message)]
pub struct VolumeStatus {
    #[prost(string, tag = "1")]
    pub phase: String,
}

impl Object for PersistentVolume {
    const PREFIX: &'static str = "/registry/persistentvolumes/";
}

#[derive(Clone, PartialEq, Message)]
pub struct VolumeSpec {
    #[prost(btree_map = "string, message", tag = "1")]
    pub capacity: BTreeMap<String, NamedField>,
    #[prost(message, required, tag = "2")]
    pub source: VolumeSource,
    #[prost(string, repeated, tag = "3")]
    pub access_modes: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub claim: Option<ObjectReference>,
    #[prost(string, tag = "5")]
    pub reclaim_policy: String,
    #[prost(string, tag = "8")]
    pub mode: String,
    #[prost(message, required, tag = "9")]
    pub affinity: NodeAffinity,
}

/// `PersistentVolumeSource`
#[derive(Clone, PartialEq, Message)]
pub struct VolumeSource {
    #[prost(message, optional, tag = "3")]
    pub host_path: Option<NamedField>,
    #[prost(message, optional, tag = "20")]
    pub local: Option<NamedField>,
}

/// `ObjectReference`
#[derive(Clone, PartialEq, Message)]
pub struct ObjectReference {
    #[prost(string, tag = "2")]
    pub namespace: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct SecretObject {
    #[prost(btree_map = "string, bytes", tag = "2")]
    pub data: BTreeMap<String, Vec<u8>>,
}

impl Object for SecretObject {
    const PREFIX: &'static str = "/registry/secrets/";
}

#[derive(Clone, PartialEq, Message)]
pub struct ConfigMap {
    #[prost(btree_map = "string, bytes", tag = "2")]
    pub data: BTreeMap<String, Vec<u8>>,
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub binary_data: BTreeMap<String, Vec<u8>>,
}

impl Object for ConfigMap {
    const PREFIX: &'static str = "/registry/configmaps/";
}

/// An object of any kind.
#[derive(Clone, PartialEq, Message)]
pub struct AnyObject {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
}
