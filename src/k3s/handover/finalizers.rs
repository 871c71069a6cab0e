//! Removes the finalizers of K3s' embedded etcd from Nodes and `ETCDSnapshotFile` objects.
//!
//! K3s runs the controllers that remove them only with its own etcd. On this datastore
//! `kubectl delete` of such an object would never end. They come with an import or with a restored
//! snapshot of K3s, so every hand-over looks for them. It works on the datastore, because K3s may
//! not be running.

use crate::objects::schema::NodeObject;
use crate::objects::{self, Object as _, ObjectChange, finalizer};
use crate::token::store::TokenStoreError;
use k3s_server_cluster::client::ClientTarget;

/// Where the objects are, and the finalizer that they may have.
const KINDS: [(&str, &str); 2] = [
    (NodeObject::PREFIX, "wrangler.cattle.io/managed-etcd-controller"),
    (
        "/registry/k3s.cattle.io/etcdsnapshotfiles/",
        "wrangler.cattle.io/managed-etcd-snapshots-controller",
    ),
];

/// Removes the finalizers. `tell` hears of every change.
pub async fn remove(
    connection: &ClientTarget,
    tell: &mut dyn FnMut(String),
) -> Result<(), TokenStoreError> {
    for (prefix, finalizer) in KINDS {
        let decide = |value: &[u8]| {
            let change = finalizer::removed(value, finalizer)?;
            let done = match change {
                ObjectChange::Write(_) => format!("no longer has the finalizer {finalizer}"),
                ObjectChange::Delete => format!("is deleted: that had waited for {finalizer}"),
            };
            Some((change, done))
        };
        let mut keys = Vec::new();
        objects::each(connection, prefix, false, &mut |one| {
            keys.extend(decide(&one.value).map(|_| one.key.to_vec()));
        })
        .await?;
        for key in keys {
            if let Some(done) = objects::change(connection, key.clone().into(), decide).await? {
                tell(format!("{} {done}", key.escape_ascii()));
            }
        }
    }
    Ok(())
}
