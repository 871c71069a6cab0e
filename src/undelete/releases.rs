//! Makes Helm regard the release of an app that comes back as deployed.
//!
//! `helm uninstall` marks the release's Secret before it deletes anything, and `--keep-history`
//! leaves that Secret behind. `helm upgrade` refuses such a release, and also one whose last
//! upgrade was interrupted.

use std::collections::BTreeSet;

use crate::cluster::{Cluster, secret_type};
use crate::contents::{Contents, Position, Relation, Scope};
use crate::error::{Result, UndeleteError};
use crate::plan::{ObjectPlan, ReleaseStatus, latest_revision, release_revision};
use k3s_server_k3s::objects::helm;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::registry;
use k3s_server_k3s::service::api_client::Detail;

/// Gives the contents a deployed revision of each release whose objects were deleted. An existing
/// Secret stays as it is, and gets a successor, as with `helm rollback`.
pub(crate) fn add_deployed_revisions(
    contents: &mut Contents,
    cluster: &mut Cluster,
    scope: &Scope,
) -> Result<()> {
    let plan = ObjectPlan::new(contents, scope, &cluster.live);
    let deleted = plan.deleted(contents, &cluster.live).filter(|id| release_revision(id).is_none());
    let releases: BTreeSet<_> =
        deleted.filter_map(|id| contents.objects[id].release.clone()).collect();

    for release in releases {
        let Some((secret, number)) = revision_to_repair(contents, cluster, &release)? else {
            continue;
        };
        let Some(deployed) = helm::deployed(&secret, number) else {
            let text = format!("cannot decode Helm's Secret {}", secret.metadata.name);
            return Err(
                UndeleteError::new(text).fix("name a backup from before the uninstall with --from")
            );
        };

        let mut secrets = superseded_revisions(contents, &release, number);
        secrets.push(deployed);
        for secret in secrets {
            let key = registry::key(registry::SECRETS, &scope.namespace, &secret.metadata.name);
            contents.add_manifest(scope, &key, secret, Position::default(), Relation::Part);
        }
    }
    Ok(())
}

/// Returns the deployed revisions before this number as superseded ones. An upgrade that has not
/// succeeded leaves one, and `helm rollback` goes back to it.
fn superseded_revisions(contents: &Contents, release: &str, latest: u32) -> Vec<Manifest> {
    let mut secrets = Vec::new();
    for (id, object) in &contents.objects {
        if let Some(revision) = release_revision(id)
            && revision.release == release
            && revision.number < latest
            && let Some(secret) = object.manifest.as_deref()
            && helm::is_deployed(&secret.metadata)
        {
            secrets.extend(helm::superseded(secret, revision.number));
        }
    }
    secrets
}

/// Returns the Secret of a release's latest revision if that needs a repair, with the number of the
/// revision that takes its place. Helm may still be working on an existing one that is pending.
fn revision_to_repair(
    contents: &Contents,
    cluster: &mut Cluster,
    release: &str,
) -> Result<Option<(Manifest, u32)>> {
    let stored = latest_revision(&contents.objects, release);
    let live = latest_revision(&cluster.live, release).map(|(number, id)| (number, id.clone()));

    if let Some((number, id)) = live
        && stored.is_none_or(|(stored_number, _)| stored_number <= number)
    {
        if cluster.live[&id].release_status != ReleaseStatus::Uninstalled {
            return Ok(None);
        }
        let secret = cluster.get(&secret_type(), &id, Detail::Whole)?;
        return Ok(secret.as_ref().and_then(Manifest::of_json).map(|secret| (secret, number + 1)));
    }

    let Some((number, id)) = stored else { return Ok(None) };
    let secret = contents.objects[id].manifest.as_deref();
    let to_repair = secret.filter(|secret| helm::needs_repair(&secret.metadata));
    Ok(to_repair.map(|secret| (secret.clone(), number)))
}
