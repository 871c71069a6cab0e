//! Cordons a node before its drain, and uncordons it afterwards. For root on a server.
//!
//! # Invariants
//!
//! - A node that its owner has cordoned stays cordoned: only a cordon with our mark is taken back.

use std::io;

use serde_json::{Value, json};

use super::action::NodeName;
use k3s_server_k3s::kubectl::Kubectl;

/// An annotation that is set and removed in one write with the cordon.
const MARK: &str = "k3s-server.io/cordoned";

const TIMEOUT: &str = "--request-timeout=30s";

/// `None` if Kubernetes has no such node.
fn look(kubectl: &Kubectl, node: &NodeName) -> io::Result<Option<Value>> {
    let said =
        kubectl.run(&["get", "node", node.as_str(), "--ignore-not-found", "-o=json", TIMEOUT])?;
    Ok(if said.trim().is_empty() { None } else { Some(serde_json::from_str(&said)?) })
}

fn set_cordon(kubectl: &Kubectl, node: &NodeName, is_set: bool) -> io::Result<()> {
    let patch = json!({
        "metadata": { "annotations": { MARK: is_set.then_some("true") } },
        "spec": { "unschedulable": is_set.then_some(true) },
    });
    let patch = format!("--patch={patch}");
    kubectl.run(&["patch", "node", node.as_str(), "--type=merge", &patch, TIMEOUT]).map(drop)
}

/// Cordons a node. Returns whether its pods have another place to go.
pub(super) fn cordon(kubectl: &Kubectl, node: &NodeName) -> io::Result<bool> {
    let Some(found) = look(kubectl, node)? else { return Ok(false) };
    if kubectl.run(&["get", "nodes", "-o=name", TIMEOUT])?.lines().count() == 1 {
        return Ok(false);
    }
    if found["spec"]["unschedulable"] != true {
        set_cordon(kubectl, node, true)?;
    }
    Ok(true)
}

/// Takes the cordon of [`cordon`] back.
pub(super) fn uncordon(kubectl: &Kubectl, node: &NodeName) -> io::Result<()> {
    match look(kubectl, node)? {
        Some(found) if found["metadata"]["annotations"][MARK].is_string() => {
            set_cordon(kubectl, node, false)
        }
        Some(_) | None => Ok(()),
    }
}
