//! Decides which volumes belong together, and where their pods can run. Every function is pure.
//!
//! | volumes that | are |
//! |---|---|
//! | have the same writers, and so are one *app's* | restored to one instant |
//! | are connected through writable mounts | copied at one instant |
//! | are connected through any mounts | moved to one node |
//!
//! A claim that two apps share has other writers than their own claims, so it is copied and moved
//! with them, but restored alone. If no pod or template names a claim, its last generation says
//! what it belongs to.

use std::collections::BTreeSet;

use crate::model::failure::{Result, VolumeFailure};
use crate::model::history;
use crate::model::pods::ClaimUser;
use crate::model::protocol::CopyOptions;
use crate::model::records::Generation;
use crate::model::state::{Volume, VolumeClusterState};
use k3s_server_k3s::objects::schema::NodeObject;

/// Returns the pods and the templates that name a volume's claim.
pub fn users<'a>(
    state: &'a VolumeClusterState,
    volume: &'a Volume,
) -> impl Iterator<Item = &'a ClaimUser> {
    state.users.iter().filter(|user| !volume.is_released && user.claims.contains(&volume.claim))
}

fn writers<'a>(
    state: &'a VolumeClusterState,
    volume: &'a Volume,
) -> impl Iterator<Item = &'a ClaimUser> {
    users(state, volume).filter(|user| user.written.contains(&volume.claim))
}

/// Returns an id that the volumes with the same writers have in common.
fn app_of(state: &VolumeClusterState, volume: &Volume) -> Option<String> {
    let claims: BTreeSet<_> = writers(state, volume).map(|user| &user.written).collect();
    if !claims.is_empty() {
        return Some(history::id_of(&format!("{claims:?}")));
    }
    let Generation { app, node, time, .. } = state.record(&volume.name).last_generation()?;
    app.clone().or_else(|| (!node.is_empty()).then(|| history::id_of(&format!("{node} {time}"))))
}

/// Returns a volume, followed by those of its namespace that a relation connects with it.
fn connected<'a>(
    state: &'a VolumeClusterState,
    volume: &'a Volume,
    is_related: impl Fn(&Volume, &Volume) -> bool,
) -> Vec<&'a Volume> {
    if volume.is_released {
        return vec![volume];
    }

    let mut rest: Vec<_> = state.bound_volumes().collect();
    rest.retain(|it| it.name != volume.name && it.namespace() == volume.namespace());
    let mut found = vec![volume];
    let mut index = 0;
    while let Some(&known) = found.get(index) {
        found.extend(rest.extract_if(.., |other| is_related(known, other)));
        index += 1;
    }
    found
}

fn is_same_app(state: &VolumeClusterState, one: &Volume, other: &Volume) -> bool {
    app_of(state, one).is_some_and(|app| Some(app) == app_of(state, other))
}

/// Returns a volume and the others that are restored to the same instant.
pub fn restored_together<'a>(state: &'a VolumeClusterState, volume: &'a Volume) -> Vec<&'a Volume> {
    connected(state, volume, |one, other| {
        other.exclusion.is_none() && is_same_app(state, one, other)
    })
}

/// Returns a volume and the others that are copied at the same instant.
pub fn copied_together<'a>(state: &'a VolumeClusterState, volume: &'a Volume) -> Vec<&'a Volume> {
    connected(state, volume, |one, other| {
        let has_common_writer = writers(state, one).any(|it| it.written.contains(&other.claim));
        (other.exclusion.is_none() && other.node == one.node)
            && (has_common_writer || is_same_app(state, one, other))
    })
}

/// Returns a volume and the others that have to be on the same node. A claim that ends with its
/// pod does not count.
pub fn moved_together<'a>(state: &'a VolumeClusterState, volume: &'a Volume) -> Vec<&'a Volume> {
    let last = |volume: &Volume| state.record(&volume.name).last_generation();
    connected(state, volume, |one, other| {
        let claim = state.claims.get(&other.claim);
        let ends = claim.is_some_and(|it| it.is_deleted || it.owning_pod.is_some());
        let is_unknown = users(state, one).next().is_none() || users(state, other).next().is_none();
        (other.is_pinned && !ends)
            && (users(state, one).any(|user| user.claims.contains(&other.claim))
                || is_same_app(state, one, other)
                || (is_unknown
                    && last(one).zip(last(other)).is_some_and(|(a, b)| a.has_instant_of(b))))
    })
}

/// Returns how a volume is read. Its pods are not paused if any of their claims forbids that.
pub fn copy_options(state: &VolumeClusterState, volume: &Volume) -> CopyOptions {
    let pods = || writers(state, volume).filter(|user| user.node() == Some(&volume.node));
    let forbids = |claim: &String| {
        state.claims.get(claim).is_some_and(|it| it.is_pause_forbidden)
            || state.bound_volumes().any(|it| it.claim == *claim && it.options.is_pause_forbidden)
    };
    CopyOptions {
        are_plain_cards_allowed: volume.options.are_plain_cards_allowed,
        pod_uids: pods().map(|user| user.pod.metadata.uid.clone()).collect(),
        is_pause_forbidden: volume.options.is_pause_forbidden
            || pods().flat_map(|user| &user.claims).any(forbids),
        excludes: volume.options.excludes.clone(),
        app: app_of(state, volume),
    }
}

/// Returns whether a pod was created during the hold on a volume, so that it cannot mount that.
pub fn is_held_back(user: &ClaimUser, volume: &Volume) -> bool {
    let created = user.stored.as_ref().map(|stored| stored.create_revision);
    volume.is_held && Some(volume.object.mod_revision) < created
}

/// Returns the pods that may have mounted a volume on a node.
pub fn pods_on<'a>(
    state: &'a VolumeClusterState,
    volume: &'a Volume,
    node: &str,
) -> Vec<&'a ClaimUser> {
    users(state, volume).filter(|it| it.node() == Some(node) && !is_held_back(it, volume)).collect()
}

/// Returns the names of pods as a list.
pub fn names(pods: &[&ClaimUser]) -> String {
    Vec::from_iter(pods.iter().map(|user| &*user.pod.metadata.name)).join(", ")
}

/// Returns the Node of a name.
pub fn node<'a>(state: &'a VolumeClusterState, name: &str) -> Option<&'a NodeObject> {
    state.nodes.iter().find(|node| node.metadata.name == name)
}

/// Checks that these volumes can move to a node, and that the scheduler lets their pods follow.
pub fn check_placement(state: &VolumeClusterState, volumes: &[&Volume], to: &str) -> Result<()> {
    let stays = |user: &&ClaimUser| volumes.iter().all(|it| !user.claims.contains(&it.claim));
    let others = state.users.iter().filter(stays);
    let mut others: Vec<_> =
        others.filter_map(|it| Some((&it.pod, node(state, it.node()?)?))).collect();
    others.retain(|(_, node)| node.is_ready());
    for volume in volumes.iter().filter(|volume| volume.node != to) {
        state.moved(volume, to)?;
        let Some(node) = node(state, to) else { continue };
        for ClaimUser { pod, stored, .. } in users(state, volume) {
            let names_other_node = stored.is_none() && !["", to].contains(&&*pod.spec.node_name);
            let cause = if names_other_node || !node.takes(&pod.spec) {
                "the Node is not ready, is cordoned or tainted, or is not one that the pod selects"
            } else if !node.takes_beside(pod, &others) {
                "an affinity between pods forbids that"
            } else {
                continue;
            };
            return Err(VolumeFailure::other(format!(
                "{} cannot run on {to}: {cause}",
                pod.metadata.name
            )));
        }
    }
    Ok(())
}
