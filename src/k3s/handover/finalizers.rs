//! Removes the finalizers of K3s' embedded etcd from Nodes and `ETCDSnapshotFile` objects.
//!
//! K3s runs the controllers that remove these finalizers only with its own etcd, so `kubectl
//! delete` of such an object would never finish. The finalizers arrive with an import or with a
//! restored K3s snapshot, so every handover checks for them. The removal works directly on the
//! datastore, because K3s may not be running.

use crate::datastore_error::DatastoreError;
use crate::objects::schema::NodeObject;
use crate::objects::{self, Consistency, Object as _, ObjectChange, finalizer};
use k3s_server_cluster::client::ClientTarget;

/// The key prefix of each kind of object, with the finalizer that it may have.
const KINDS: [(&str, &str); 2] = [
    (NodeObject::PREFIX, "wrangler.cattle.io/managed-etcd-controller"),
    (
        "/registry/k3s.cattle.io/etcdsnapshotfiles/",
        "wrangler.cattle.io/managed-etcd-snapshots-controller",
    ),
];

/// Removes the finalizers, and reports every change.
pub async fn remove(
    connection: &ClientTarget,
    report: &mut dyn FnMut(String),
) -> Result<(), DatastoreError> {
    for (prefix, finalizer) in KINDS {
        let decide = |value: &[u8]| {
            let change = finalizer::removed(value, finalizer)?;
            let done = match change {
                ObjectChange::Write(_) => format!("no longer has the finalizer {finalizer}"),
                ObjectChange::Delete => format!(
                    "is deleted, because only the finalizer {finalizer} blocked its deletion"
                ),
            };
            Some((change, done))
        };
        let mut keys = Vec::new();
        objects::each(connection, prefix, Consistency::Linearizable, &mut |one| {
            keys.extend(decide(&one.value).map(|_| one.key.to_vec()));
        })
        .await?;
        for key in keys {
            if let Some(done) = objects::change(connection, key.clone().into(), decide).await? {
                report(format!("{} {done}", key.escape_ascii()));
            }
        }
    }
    Ok(())
}
