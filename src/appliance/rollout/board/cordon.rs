//! Cordons a node before its drain, and uncordons it afterwards. Runs as root on a server.
//!
//! # Invariants
//!
//! - A node that the operator has cordoned stays cordoned: only a cordon with our annotation is
//!   removed.

use std::io;

use serde_json::{Value, json};

use crate::rollout::record::action::NodeName;
use k3s_server_k3s::service::kubectl::Kubectl;

/// The annotation that is set and removed in the same write as the cordon.
const ANNOTATION: &str = "k3s-server.io/cordoned";

const TIMEOUT: &str = "--request-timeout=30s";

/// Returns the Node object, or `None` if it does not exist.
fn get_node(kubectl: &Kubectl, node: &NodeName) -> io::Result<Option<Value>> {
    let output =
        kubectl.run(&["get", "node", node.as_str(), "--ignore-not-found", "-o=json", TIMEOUT])?;
    Ok(if output.trim().is_empty() { None } else { Some(serde_json::from_str(&output)?) })
}

fn set_cordon(kubectl: &Kubectl, node: &NodeName, is_set: bool) -> io::Result<()> {
    let patch = json!({
        "metadata": { "annotations": { ANNOTATION: is_set.then_some("true") } },
        "spec": { "unschedulable": is_set.then_some(true) },
    });
    let patch = format!("--patch={patch}");
    kubectl.run(&["patch", "node", node.as_str(), "--type=merge", &patch, TIMEOUT]).map(drop)
}

/// Cordons a node. Returns `false` and does nothing if the node does not exist or is the only one.
pub(super) fn cordon(kubectl: &Kubectl, node: &NodeName) -> io::Result<bool> {
    let Some(found) = get_node(kubectl, node)? else { return Ok(false) };
    if kubectl.run(&["get", "nodes", "-o=name", TIMEOUT])?.lines().count() == 1 {
        return Ok(false);
    }
    if found["spec"]["unschedulable"] != true {
        set_cordon(kubectl, node, true)?;
    }
    Ok(true)
}

/// Removes a cordon that [`cordon`] has set.
pub(super) fn uncordon(kubectl: &Kubectl, node: &NodeName) -> io::Result<()> {
    match get_node(kubectl, node)? {
        Some(found) if found["metadata"]["annotations"][ANNOTATION].is_string() => {
            set_cordon(kubectl, node, false)
        }
        Some(_) | None => Ok(()),
    }
}
