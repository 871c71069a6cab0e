//! Objects as K3s 1.36.3 has stored them, for tests. They are those of tests/k3s on `pi-2`, when
//! pods still got tolerations of 12 s.

/// A server's Node.
pub const NODE: &[u8] = include_bytes!("stored/node.pb");
/// That of the worker `pi-4`.
pub const WORKER: &[u8] = include_bytes!("stored/worker.pb");
/// Of the controller manager on `pi-1`.
pub const LEASE: &[u8] = include_bytes!("stored/lease.pb");
/// Of a Deployment that may run anywhere.
pub const POD: &[u8] = include_bytes!("stored/pod.pb");
/// Its controller.
pub const REPLICA_SET: &[u8] = include_bytes!("stored/replica-set.pb");
/// With a toleration of its owner's, a `hostPath`, and rules for its Node and its neighbours.
pub const PICKY_POD: &[u8] = include_bytes!("stored/picky-pod.pb");
/// Its controller.
pub const PICKY_REPLICA_SET: &[u8] = include_bytes!("stored/picky-replica-set.pb");
/// With a claim.
pub const FILES_POD: &[u8] = include_bytes!("stored/files-pod.pb");
/// That claim.
pub const CLAIM: &[u8] = include_bytes!("stored/claim.pb");
/// Its local volume.
pub const VOLUME: &[u8] = include_bytes!("stored/volume.pb");
/// One on NFS.
pub const SHARED_VOLUME: &[u8] = include_bytes!("stored/shared-volume.pb");
/// `db-pi-2`
pub const STATEFUL_SET: &[u8] = include_bytes!("stored/stateful-set.pb");
/// `job-pi-2`
pub const JOB: &[u8] = include_bytes!("stored/job.pb");
/// `kube-system/s3`, with a bucket, an empty region, and the name of the next one.
pub const SECRET: &[u8] = include_bytes!("stored/secret.pb");
/// `kube-system/s3-ca`
pub const CONFIG_MAP: &[u8] = include_bytes!("stored/config-map.pb");
