//! Decides how a stored object is changed before and after its creation. Every function is
//! pure.

use std::collections::BTreeSet;

use http::StatusCode;
use serde_json::{Value as Json, json};

use crate::claims::ClaimPlan;
use crate::contents::{MANAGER, REPLACING_MANAGER};
use crate::pausing;
use k3s_server_k3s::objects::manifest::{Allocation, Manifest};
use k3s_server_k3s::service::api_client::ApiError;

/// Removes what would tie a new object to others that are gone, and pauses one from which a
/// controller would upgrade the app. A claim needs its plan.
pub(crate) fn prepare(manifest: &mut Manifest, claim: Option<&ClaimPlan>) {
    if let Some(paused) = pausing::paused(manifest) {
        *manifest = paused;
    }
    manifest.remove_owners();
    match claim {
        Some(ClaimPlan::Volume { name, .. }) => manifest.request_volume(Some(name)),
        Some(ClaimPlan::Empty { .. } | ClaimPlan::Unbound) => manifest.request_volume(None),
        None => {}
    }
    match manifest.object_type.group_and_kind() {
        ("", "Pod") => manifest.reset_pod(),
        ("", "Secret") => manifest.reset_account_token(),
        _ => {}
    }
}

/// Returns what a refused Service has to give up, apart from what it has given up already.
pub(crate) fn taken_allocations(
    manifest: &Manifest,
    error: &ApiError,
    given_up: &BTreeSet<Allocation>,
) -> BTreeSet<Allocation> {
    let ApiError::Refused { status, fields, .. } = error else { return BTreeSet::new() };
    if manifest.object_type.group_and_kind() != ("", "Service") {
        return BTreeSet::new();
    }

    let mut taken: BTreeSet<_> = fields.iter().filter_map(|it| Allocation::of_field(it)).collect();
    // For this port alone, the API server names no field.
    if *status == StatusCode::INTERNAL_SERVER_ERROR && manifest.has_health_check_port() {
        taken.insert(Allocation::HealthCheckNodePort);
    }
    &taken - given_up
}

/// Returns the patch that gives a new object its field managers and these owner references.
///
/// A creation makes its sender the manager of all fields, and the next server-side apply of Helm,
/// Flux or `kubectl` would fail with a conflict.
pub(crate) fn finishing_patch(manifest: &Manifest, uid: &str, owners: Vec<Json>) -> Json {
    let mut managed_fields = manifest.managed_fields();
    managed_fields
        .retain(|entry| entry["manager"] != MANAGER && entry["manager"] != REPLACING_MANAGER);
    if managed_fields.is_empty() {
        // The API server ignores an empty list, and clears the managers for one empty entry.
        managed_fields.push(json!({}));
    }

    // With the uid, the patch fails on another object of that name.
    let mut metadata = json!({ "uid": uid, "managedFields": managed_fields });
    if !owners.is_empty() {
        metadata["ownerReferences"] = owners.into();
    }
    json!({ "metadata": metadata })
}

/// Returns the patch that reserves a retained volume for the next claim of this name. It fails if
/// the volume has changed since the preview.
pub(crate) fn reserving_patch(resource_version: &str, namespace: &str, claim: &str) -> Json {
    json!({
        "metadata": { "resourceVersion": resource_version },
        "spec": {
            "claimRef": { "namespace": namespace, "name": claim, "uid": null, "resourceVersion": null },
        },
    })
}
