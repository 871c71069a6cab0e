//! Reports Kubernetes objects that the datastore cannot decode. Failover, and the conditions about
//! Nodes and pods, cannot work without them.

use crate::conditions::condition::Kind;
use crate::conditions::tracker::Finding;
use crate::node_failure::UnreadableObjects;

const REMEDY: &str = "remove `storage-media-type` and `etcd-prefix` from kube-apiserver-arg, and \
    encrypt neither Nodes nor pods; then rewrite the objects with \
    `kubectl annotate nodes,pods -A --all --overwrite rewritten=yes`. If none of these is set, \
    upgrade k3s-server";

/// Returns a cluster-wide finding if Nodes or pods cannot be decoded.
pub(crate) fn evaluate(objects: UnreadableObjects) -> Option<Finding> {
    let problem = match objects {
        UnreadableObjects::None => return None,
        UnreadableObjects::Nodes => "cannot decode the stored Nodes",
        UnreadableObjects::Pods => "cannot decode the stored pods",
        UnreadableObjects::OtherPrefix => "finds the Nodes under another prefix than /registry",
    };
    let sentence = format!(
        "k3s-server {problem}, so the pods of a failed board move only after Kubernetes' own \
         timeouts"
    );
    Some(Finding::new(Kind::Unknown, sentence, REMEDY))
}
