//! Removes the finalizers of K3s' embedded etcd from Nodes and `ETCDSnapshotFile` objects.
//!
//! K3s runs the controllers that remove them only with its own etcd. On this datastore
//! `kubectl delete` of such an object would never end. They come with an import or with a restored
//! snapshot of K3s, so every hand-over looks for them. It works on the datastore, because K3s may
//! not be running.

use crate::objects::schema::Node;
use crate::objects::{self, Change, Object as _, finalizer};
use crate::token::store::StoreError;
use k3s_server_cluster::client::Connection;

/// Where the objects are, and the finalizer that they may have.
const KINDS: [(&str, &str); 2] = [
    (Node::PREFIX, "wrangler.cattle.io/managed-etcd-controller"),
    (
        "/registry/k3s.cattle.io/etcdsnapshotfiles/",
        "wrangler.cattle.io/managed-etcd-snapshots-controller",
    ),
];

/// Removes the finalizers. `tell` hears of every change.
pub async fn remove(
    connection: &Connection,
    tell: &mut dyn FnMut(String),
) -> Result<(), StoreError> {
    for (prefix, finalizer) in KINDS {
        let decide = |value: &[u8]| {
            let change = finalizer::removed(value, finalizer)?;
            let done = match change {
                Change::Write(_) => format!("no longer has the finalizer {finalizer}"),
                Change::Delete => format!("is deleted: that had waited for {finalizer}"),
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
