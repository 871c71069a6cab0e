//! Test fixtures: objects as K3s 1.36.3 stored them in tests/k3s on `pi-2`, with default
//! tolerations of 12 s.

/// A server's Node.
pub const NODE: &[u8] = include_bytes!("stored/node.pb");
/// The Node of the worker `pi-4`.
pub const WORKER: &[u8] = include_bytes!("stored/worker.pb");
/// The lease of the controller manager on `pi-1`.
pub const LEASE: &[u8] = include_bytes!("stored/lease.pb");
/// A pod of a Deployment that may run anywhere.
pub const POD: &[u8] = include_bytes!("stored/pod.pb");
/// The controller of [`POD`].
pub const REPLICA_SET: &[u8] = include_bytes!("stored/replica-set.pb");
/// A pod with a custom toleration, a `hostPath`, node affinity and pod anti-affinity.
pub const PICKY_POD: &[u8] = include_bytes!("stored/picky-pod.pb");
/// The controller of [`PICKY_POD`].
pub const PICKY_REPLICA_SET: &[u8] = include_bytes!("stored/picky-replica-set.pb");
/// A pod with a claim.
pub const FILES_POD: &[u8] = include_bytes!("stored/files-pod.pb");
/// The claim of [`FILES_POD`].
pub const CLAIM: &[u8] = include_bytes!("stored/claim.pb");
/// The local volume of [`CLAIM`].
pub const VOLUME: &[u8] = include_bytes!("stored/volume.pb");
/// An NFS volume.
pub const SHARED_VOLUME: &[u8] = include_bytes!("stored/shared-volume.pb");
/// The StatefulSet `db-pi-2`.
pub const STATEFUL_SET: &[u8] = include_bytes!("stored/stateful-set.pb");
/// The Job `job-pi-2`.
pub const JOB: &[u8] = include_bytes!("stored/job.pb");
/// The Secret `kube-system/s3`, with a bucket, an empty region, and the name of [`CONFIG_MAP`].
pub const SECRET: &[u8] = include_bytes!("stored/secret.pb");
/// The ConfigMap `kube-system/s3-ca`.
pub const CONFIG_MAP: &[u8] = include_bytes!("stored/config-map.pb");
