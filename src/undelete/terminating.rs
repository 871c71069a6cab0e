//! Refuses a command while a claim of the namespace is being deleted. Such a claim has no record
//! yet, and it stays for as long as a pod uses it.

use std::collections::BTreeSet;

use crate::claims::LiveVolume;
use crate::cluster::{Cluster, claim_type, volume_type};
use crate::contents::ObjectId;
use crate::error::{Result, UndeleteError};
use crate::pods;
use crate::sources::Candidate;
use k3s_server_base::fix_steps::{self, quoted};
use k3s_server_k3s::objects::json::text;
use k3s_server_k3s::objects::metadata::Metadata;
use k3s_server_k3s::objects::references::refers_to;
use k3s_server_k3s::objects::registry;
use k3s_server_k3s::service::api_client::Detail;

/// Fails if any claim is being deleted, because that is the latest deletion in the namespace.
pub(crate) fn check_all_claims(cluster: &mut Cluster) -> Result<()> {
    for id in terminating_claims(cluster) {
        let claim = TerminatingClaim::read(cluster, &id)?;
        if !claim.is_ephemeral {
            let other = "or choose another deletion from the list of `k3s-server undelete`";
            return Err(claim.refusal(Some(other)));
        }
    }
    Ok(())
}

/// Fails if a claim of the chosen app is being deleted, because its StatefulSet would make an empty
/// one.
pub(crate) fn check_claims_of(cluster: &mut Cluster, chosen: &Candidate) -> Result<()> {
    let needs = chosen.plan.work().flat_map(|id| &chosen.contents.objects[id].needs);
    let needs: BTreeSet<_> = needs.collect();

    for id in terminating_claims(cluster) {
        let key = registry::key(registry::CLAIMS, &cluster.namespace, &id.name);
        let is_of_app = chosen.plan.terminating_claims().any(|it| *it == id)
            || needs.iter().any(|need| refers_to(need, &key));
        if is_of_app {
            return Err(TerminatingClaim::read(cluster, &id)?.refusal(None));
        }
    }
    Ok(())
}

fn terminating_claims(cluster: &Cluster) -> Vec<ObjectId> {
    let claims = cluster.live.iter().filter(|(id, it)| id.is_claim() && it.is_being_deleted);
    claims.map(|(id, _)| id.clone()).collect()
}

/// A claim that was deleted, and still exists.
struct TerminatingClaim {
    namespace: String,
    name: String,
    /// Whether it ends with its pod, and never comes back.
    is_ephemeral: bool,
    /// The pods that use it, and are not being deleted.
    pods: Vec<String>,
    /// Its volume, if the provisioner would delete that with the only data.
    volume_without_copy: Option<String>,
}

impl TerminatingClaim {
    fn read(cluster: &mut Cluster, id: &ObjectId) -> Result<Self> {
        // A claim that has just gone is refused too, because the plan would take it for existing.
        let claim = cluster.get(&claim_type(), id, Detail::Whole)?.unwrap_or_default();
        let owners = Metadata::of_json(&claim["metadata"]).owners;

        let key = registry::key(registry::CLAIMS, &cluster.namespace, &id.name);
        let users = pods::referring_to(cluster, &BTreeSet::from([key]))?;
        let users = users.into_iter().map(|pod| pod.metadata);

        let volume = text(&claim["spec"]["volumeName"]);
        Ok(Self {
            namespace: cluster.namespace.clone(),
            name: id.name.clone(),
            is_ephemeral: owners.iter().any(|it| it.is_controller && it.object_type.kind == "Pod"),
            pods: users.filter(|pod| !pod.is_being_deleted).map(|pod| pod.name).collect(),
            volume_without_copy: if would_lose_data(cluster, &volume)? {
                Some(volume)
            } else {
                None
            },
        })
    }

    fn refusal(&self, alternative: Option<&str>) -> UndeleteError {
        let Self { namespace, name, .. } = self;
        let mut steps = Vec::new();

        if let Some(volume) = &self.volume_without_copy {
            let retain = r#"'{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"#;
            steps.push(format!(
                "keep its files, which have no copy: `kubectl patch pv {} -p {retain}`",
                quoted(volume)
            ));
        }
        if !self.pods.is_empty() {
            let pods = Vec::from_iter(self.pods.iter().map(|pod| quoted(pod))).join(" ");
            steps.push(format!(
                "delete the pods that use it: `kubectl delete pod {pods} --namespace {namespace}`"
            ));
        }
        steps.push(format!(
            "repeat this command when that claim is gone; `kubectl describe pvc {} --namespace \
             {namespace}` shows its pods and finalizers",
            quoted(name)
        ));
        steps.extend(alternative.map(str::to_owned));

        let text = format!("the claim {namespace}/{name} is still being deleted");
        UndeleteError::new(text).fix(fix_steps::numbered(steps))
    }
}

/// Returns whether a volume's files are deleted with its claim, and no copy would bring them back.
fn would_lose_data(cluster: &mut Cluster, name: &str) -> Result<bool> {
    if name.is_empty() {
        return Ok(false);
    }
    let id = ObjectId::core("PersistentVolume", name);
    let volume = cluster.get(&volume_type(), &id, Detail::Whole)?;
    let Some(volume) = volume.as_ref().map(LiveVolume::of) else { return Ok(false) };

    // Only a postponed volume gets a last copy, and even that can fail.
    let has_copy = cluster.volumes()?.record(name).last_generation().is_some();
    Ok(volume.is_disposable && !(volume.is_postponed && has_copy))
}
