//! Links each server's Node to its member, and applies the removal of a member on every board.
//!
//! The daemon may call neither Kubernetes nor systemd, so it writes files to its runtime directory.
//! When the members change, `k3s-server-role.path` makes root label this board's Node and delete
//! the Nodes of removed members ([`follow`], [`settle`]). The same happens at every start of K3s.
//! On the removed board, `k3s-server-removed.service` stops the containers ([`note_own_removal`]).
//! It therefore does not matter which client removed the member, or which boards were off at the
//! time.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::datastore_error::DatastoreError;
use crate::service::kubectl::Kubectl;
use k3s_server_base::env::threads;
use k3s_server_base::proto::etcdserverpb::MemberListRequest;
use k3s_server_base::proto::etcdserverpb::cluster_client::ClusterClient;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{NodeRecord, NodesRequest};
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_host::root_requests::RootRequest;
use k3s_server_raft::{Node, RetirementReason};
use k3s_server_store::apply;

/// The label whose value is the member's id.
pub const LABEL: &str = "k3s-server.io/member";

/// The etcd role label. With an external datastore, K3s labels its servers only as `control-plane`,
/// and the kubelet may not set this label itself.
const ROLE: &str = "node-role.kubernetes.io/etcd=true";

/// File names in the daemon's runtime directory.
const CHANGED: &str = "members";
const REMOVED: &str = "removed";

const INTERVAL: Duration = Duration::from_secs(3);

fn signal(name: &str) -> Option<PathBuf> {
    Some(run_dir::own()?.join(name))
}

/// Returns the ids of the members whose Nodes must be deleted. A member that was replaced, resynced
/// or left behind by a restore continues under another id, and so does one whose name is still in
/// use.
fn removed(records: &[(NodeId, NodeRecord)], names: &[&str]) -> Vec<String> {
    let is_removed = |record: &NodeRecord| {
        record.retired_reason == RetirementReason::Removed.as_str()
            && !names.contains(&&*record.name)
    };
    let found = records.iter().filter(|(_, record)| is_removed(record));
    found.map(|(id, _)| id.to_string()).collect()
}

/// Notifies root whenever this server's id changes or a member is removed.
pub async fn follow(node: Node) {
    let Some(path) = signal(CHANGED) else { return };
    loop {
        let status = node.status();
        let names: Vec<&str> = status.members.iter().map(|member| &*member.name).collect();
        // A store that cannot be read stops the node by itself.
        if let Ok(records) = threads::blocking(|| apply::nodes(&node.store().read()?)) {
            let text = format!("{} {}\n", status.node, removed(&records, &names).join(" "));
            if fs::read_to_string(&path).ok().as_ref() != Some(&text)
                && let Err(error) = RootRequest::Role.make().and_then(|()| fs::write(&path, text))
            {
                tracing::debug!(%error, "cannot request a Node update; it will happen at the next start of K3s");
            }
        }
        task_health::rest(&*node.env().clock, INTERVAL).await;
    }
}

/// Records for root that the daemon exits because its member was removed, or clears the record if
/// `reason` is `None`. A member left behind by a reset is not recorded, because the operator may
/// decide to keep its partition.
pub fn note_own_removal(reason: Option<&str>) {
    let Some(path) = signal(REMOVED) else { return };
    match reason.filter(|reason| !RetirementReason::was_reset(reason)) {
        Some(reason) => {
            if let Err(error) = fs::write(path, reason) {
                tracing::warn!(%error, "cannot record the removal, so the containers of this board keep running");
            }
        }
        // The file rarely exists.
        None => drop(fs::remove_file(path)),
    }
}

/// Returns this server's id and the ids of the removed members.
async fn fetch_member_ids(
    connection: &ClientTarget,
) -> Result<(NodeId, Vec<String>), DatastoreError> {
    let channel = connection.open().await?;
    let request = MemberListRequest { linearizable: true };
    let list = ClusterClient::new(channel.clone()).member_list(request).await?.into_inner();
    let known = AdminClient::new(channel).nodes(NodesRequest {}).await?.into_inner().nodes;
    let records = known.into_iter().filter_map(|one| Some((NodeId::new(one.id), one.record?)));
    let names: Vec<&str> = list.members.iter().map(|member| &*member.name).collect();
    let own = NodeId::new(list.header.as_ref().map_or(0, |header| header.member_id));
    Ok((own, removed(&records.collect::<Vec<_>>(), &names)))
}

/// Returns the names in the output of `kubectl delete nodes -o=name`. If no Node matches, kubectl
/// prints a sentence there instead.
fn deleted_nodes(output: &str) -> impl Iterator<Item = &str> {
    output.lines().filter_map(|line| line.strip_prefix("node/"))
}

/// Deletes the Nodes of removed members, and labels this board's Node if it has one. Fails until
/// K3s has registered that Node. Calls `report` for each deleted Node.
pub fn settle(
    connection: &ClientTarget,
    kubectl: &Kubectl,
    own_node: Option<&str>,
    report: &mut dyn FnMut(&str),
) -> io::Result<()> {
    let (own, removed) =
        client::block_on(fetch_member_ids(connection))?.map_err(io::Error::other)?;
    if !removed.is_empty() {
        let selector = format!("--selector={LABEL} in ({})", removed.join(","));
        let all = ["delete", "nodes", &selector, "--ignore-not-found", "--wait=false", "-o=name"];
        deleted_nodes(&kubectl.run(&all)?).for_each(report);
    }
    let Some(node) = own_node else { return Ok(()) };
    kubectl.run(&["label", "--overwrite", "node", node, ROLE, &format!("{LABEL}={own}")]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_deleted_only_for_a_removed_member_whose_name_is_unused() {
        let records = [
            (1, "pi-1", ""),
            (2, "pi-2", RetirementReason::Removed.as_str()),
            (3, "pi-3", RetirementReason::Removed.as_str()),
            (4, "pi-4", RetirementReason::Resyncing.as_str()),
            (5, "pi-5", "the cluster was reset to pi-1 (1) alone"),
            (6, "pi-6", "replaced by 7"),
        ];
        let records = records.map(|(id, name, reason)| {
            let (name, retired_reason) = (name.to_owned(), reason.to_owned());
            (NodeId::new(id), NodeRecord { name, retired_reason, ..NodeRecord::default() })
        });

        assert_eq!(removed(&records, &["pi-1", "pi-3"]), ["2"]);
    }

    #[test]
    fn only_nodes_that_kubectl_names_are_reported_as_deleted() {
        assert_eq!(Vec::from_iter(deleted_nodes("node/pi-2\nnode/pi-3\n")), ["pi-2", "pi-3"]);
        assert_eq!(deleted_nodes("No resources found\n").next(), None);
    }
}
