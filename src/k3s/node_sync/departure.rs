//! Handles the Node during `member remove`: drains it before the removal, and deletes it
//! afterwards.

use std::io;
use std::time::Duration;

use serde_json::Value as Json;

use super::drain::Drain;
use super::drain::DrainError;
use super::members::LABEL;
use crate::service::kubectl::Kubectl;
use k3s_server_base::env::host;
use k3s_server_base::types::NodeId;

/// The timeout of the drain. Pods that remain are stopped with the board's containers.
pub const DRAIN_LIMIT: Duration = Duration::from_mins(2);

/// The Node of a member that is about to be removed.
#[derive(Debug)]
pub struct DepartingNode {
    kubectl: Kubectl,
    member: NodeId,
    /// The name of the Node, which K3s' own configuration may have set.
    pub node: String,
    was_cordoned: bool,
}

/// Finds a member's Node by its label, or else by its name. Returns the Node's name and whether it
/// is cordoned.
fn node_of(list: &Json, member: NodeId, name: Option<&str>) -> Option<(String, bool)> {
    let nodes = || list["items"].as_array().into_iter().flatten();
    let labelled = nodes().find(|node| node["metadata"]["labels"][LABEL] == member.to_string());
    let is_named = |node: &&Json| {
        let labels = &node["metadata"]["labels"];
        name.is_some_and(|name| node["metadata"]["name"] == name)
            && labels["node-role.kubernetes.io/control-plane"].is_string()
    };
    let node = labelled.or_else(|| nodes().find(is_named))?;
    Some((node["metadata"]["name"].as_str()?.to_owned(), node["spec"]["unschedulable"] == true))
}

impl DepartingNode {
    /// Finds the Node of a member, if it has one. `name` is the member's name, or `None` if another
    /// member shares it.
    pub fn find(kubectl: Kubectl, member: NodeId, name: Option<&str>) -> io::Result<Option<Self>> {
        let list = kubectl.run(&["get", "nodes", "-o=json", "--request-timeout=20s"])?;
        let found = node_of(&serde_json::from_str(&list)?, member, name);
        Ok(found.map(|(node, was_cordoned)| Self { kubectl, member, node, was_cordoned }))
    }

    /// Labels the Node, so that any server deletes it if this command is interrupted after the
    /// removal.
    pub fn mark(&self) -> io::Result<()> {
        let label = format!("{LABEL}={}", self.member);
        self.kubectl.run(&["label", "--overwrite", "node", &self.node, &label]).map(drop)
    }

    /// Cordons the Node and evicts its pods.
    pub fn drain(
        &self,
        ignores_budgets: bool,
        progress: &mut dyn FnMut(&str),
    ) -> Result<(), DrainError> {
        let Self { kubectl, node, .. } = self;
        kubectl.cordon(node)?;
        let drain = Drain {
            kubectl,
            node,
            node_returns: false,
            ignores_budgets,
            timeout: DRAIN_LIMIT,
            is_wanted: &|| true,
        };
        drain.run(&*host::env().clock, progress)
    }

    /// Undoes the cordon, for a member that is not removed after all.
    pub fn undo_cordon(&self) -> io::Result<()> {
        if self.was_cordoned { Ok(()) } else { self.kubectl.uncordon(&self.node) }
    }

    /// Deletes the Node. Kubernetes then deletes its pods and its node password.
    pub fn delete(&self) -> io::Result<()> {
        let how = ["--ignore-not-found", "--wait=false", "--request-timeout=20s"];
        self.kubectl.run(&[&["delete", "node", &self.node][..], &how].concat()).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_is_found_by_its_label_and_else_among_the_servers_by_its_name() {
        let server = "node-role.kubernetes.io/control-plane";
        let list = json!({ "items": [
            { "metadata": { "name": "pi-1", "labels": { server: "true" } } },
            { "metadata": { "name": "kitchen", "labels": { LABEL: "a" } }, "spec": { "unschedulable": true } },
            { "metadata": { "name": "worker" } },
        ] });
        let find = |id, name| node_of(&list, NodeId::new(id), name);

        assert_eq!(find(10, Some("pi-1")), Some(("kitchen".to_owned(), true)));
        assert_eq!(find(1, Some("pi-1")), Some(("pi-1".to_owned(), false)));
        assert_eq!((find(1, None), find(1, Some("worker"))), (None, None));
    }
}
