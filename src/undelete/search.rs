//! Plans how the objects of the chosen source come back, and checks that they can. It changes no
//! object.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::backups::LazyBackups;
use crate::charts;
use crate::claims::{ClaimPlan, LiveVolume, MissingClaim};
use crate::cluster::{Cluster, claim_type, volume_type};
use crate::contents::{Contents, ObjectId, Relation};
use crate::differences::{Difference, Differences, RecreatedClaim};
use crate::error::{Result, UndeleteError};
use crate::plan::Stage;
use crate::pods::poll;
use crate::records::client::DeletionIndex;
use crate::records::groups::DeletionGroup;
use crate::sources::{Candidate, Sources};
use crate::terminating;
use crate::undeletion::{Request, Source, SourceChoice, Undeletion};
use k3s_server_k3s::objects::references::refers_to;
use k3s_server_k3s::objects::registry::{self, RegistryKey};
use k3s_server_k3s::service::api_client::Detail;
use k3s_server_volumes::model::state::VolumeClusterState;
use k3s_server_volumes::rules::restore::deleted::EarlierData;

/// The time within which the provisioner normally deletes a volume.
const DELETION_TIMEOUT: Duration = Duration::from_mins(1);

/// Plans a command.
pub fn plan(
    request: &Request,
    backups: &mut LazyBackups<'_>,
    cluster: &mut Cluster,
) -> Result<Undeletion> {
    cluster.forget_objects();
    cluster.check_namespace()?;
    wait_for_provisioner(cluster, request)?;
    // In this order, a claim that is being deleted is either listed or recorded.
    cluster.list(&claim_type(), None)?;
    if request.source == SourceChoice::Latest && request.scope.selector.selects_all() {
        terminating::check_all_claims(cluster)?;
    }
    let mut index = DeletionIndex::default();
    if !matches!(request.source, SourceChoice::Backup(_)) {
        index = cluster.with_records(async |records| {
            records.catch_up().await?;
            records.groups().await
        })?;
    }

    let mut sources = Sources { backups, cluster, request, index, unreadable: BTreeSet::new() };
    let mut chosen = sources.choose()?;
    sources.complete(&mut chosen)?;
    terminating::check_claims_of(sources.cluster, &chosen)?;

    let state = sources.cluster.volumes()?;
    let differences = sources.differences(&chosen, &state)?;
    if request.may_replace {
        check_earlier_data(&differences, &state)?;
    }

    let mut other_deletions =
        Vec::from_iter(sources.index.of(&request.scope.namespace).into_iter().cloned());
    let mut dependent_deletions = Vec::new();
    if let Source::Records { group, .. } = &chosen.source {
        other_deletions.retain(|other| other != group);
        dependent_deletions = dependents(&sources.index, group, &chosen.contents);
    }
    let claims = plan_claims(sources.cluster, &chosen, &state)?;
    let mut stayed_claims = stayed_claims(sources.cluster, &chosen);
    stayed_claims.retain(|id| !claims.contains_key(&id.name) && !differences.contains_key(id));
    let undeletion = Undeletion {
        request: request.clone(),
        claims,
        stayed_claims,
        differences,
        undefined: undefined(sources.cluster, &chosen)?,
        other_deletions,
        dependent_deletions,
        unreadable_backups: sources.unreadable.into_iter().collect(),
        source: chosen.source,
        contents: chosen.contents,
        plan: chosen.plan,
    };
    charts::check_paused(&undeletion, sources.cluster)?;
    Ok(undeletion)
}

/// Waits a while until the namespace has no volume that is about to go. The plan refuses one that
/// is still there afterwards, if it needs that.
fn wait_for_provisioner(cluster: &Cluster, request: &Request) -> Result<()> {
    poll(DELETION_TIMEOUT, || {
        let state = cluster.volumes()?;
        let mut own = state.volumes.values().filter(|it| it.namespace() == cluster.namespace);
        Ok(!own.any(|volume| {
            let is_needed_as_copy = request.may_replace && volume.awaits_last_copy();
            state.is_up(&volume.node) && (volume.is_being_deleted() || is_needed_as_copy)
        }))
    })?;
    Ok(())
}

/// Returns the deletions in other namespaces that the deletion of a group's definitions has caused,
/// unless they were brought back.
fn dependents(
    index: &DeletionIndex,
    group: &DeletionGroup,
    contents: &Contents,
) -> Vec<DeletionGroup> {
    let is_own_definition = |id: &&ObjectId| {
        Stage::of(id) == Stage::Definitions && contents.objects[*id].relation == Relation::Part
    };
    let definitions: BTreeSet<_> =
        contents.objects.keys().filter(is_own_definition).map(|id| &id.name).collect();

    let mut found = Vec::new();
    for other in &index.0 {
        let is_elsewhere = !other.namespace().is_empty() && other.namespace() != group.namespace();
        let parts = other.parts().iter().filter(|part| group.coincides_with(part));
        let mut kinds = parts
            .flat_map(|part| &part.workloads)
            .filter_map(|key| RegistryKey::parse(key)?.definition());
        if is_elsewhere
            && other.undeleted_at().is_none()
            && kinds.any(|it| definitions.contains(&it))
        {
            found.push(other.clone());
        }
    }
    found
}

/// Returns the existing claims that the returning workloads use. If no workload returns, any claim
/// of the namespace may belong to the app.
fn stayed_claims(cluster: &Cluster, chosen: &Candidate) -> Vec<ObjectId> {
    let workloads: Vec<_> = chosen.plan.work().filter(|id| id.runs_pods()).collect();
    let needs: BTreeSet<_> =
        workloads.iter().flat_map(|id| &chosen.contents.objects[*id].needs).collect();

    let mut claims = Vec::new();
    for (id, _) in cluster.live.iter().filter(|(id, it)| id.is_claim() && !it.is_being_deleted) {
        let key = registry::key(registry::CLAIMS, &cluster.namespace, &id.name);
        if workloads.is_empty() || needs.iter().any(|need| refers_to(need, &key)) {
            claims.push(id.clone());
        }
    }
    claims
}

/// Fails if the earlier data of a recreated claim cannot be read now, because the earlier password
/// would lock the new data meanwhile.
fn check_earlier_data(differences: &Differences, state: &VolumeClusterState) -> Result<()> {
    for (id, difference) in differences {
        if let Difference::Claim(RecreatedClaim { data, earlier_volume, .. }) = difference
            && let EarlierData::Unreachable(cause) = data
        {
            let text = format!("the earlier data of {id} cannot be read now: {cause}");
            let fix = if state.awaits_last_copy(earlier_volume) {
                format!(
                    "wait with `kubectl wait --for=delete pv/{earlier_volume} --timeout=1h`, and \
                     repeat the command"
                )
            } else {
                format!(
                    "bring back a place with its copies, which `k3s-server volume list \
                     {earlier_volume}` shows"
                )
            };
            return Err(UndeleteError::new(text).fix(fix));
        }
    }
    Ok(())
}

/// Returns the missing objects of kinds that neither the cluster nor the plan defines.
fn undefined(cluster: &mut Cluster, chosen: &Candidate) -> Result<Vec<ObjectId>> {
    let objects = &chosen.contents.objects;
    let created: BTreeSet<_> = chosen.plan.missing.iter().map(|id| &objects[id].key).collect();

    let mut undefined = Vec::new();
    for id in &chosen.plan.missing {
        let object = &objects[id];
        let definition =
            object.definition().map(|it| registry::key(registry::DEFINITIONS, "", &it));
        if !definition.is_some_and(|key| created.contains(&key))
            && cluster.discover_for(&object.object_type, id)?.is_none()
        {
            undefined.push(id.clone());
        }
    }
    Ok(undefined)
}

fn plan_claims(
    cluster: &mut Cluster,
    chosen: &Candidate,
    state: &VolumeClusterState,
) -> Result<BTreeMap<String, ClaimPlan>> {
    let mut plans = BTreeMap::new();
    for id in chosen.plan.missing.iter().filter(|id| id.is_claim()) {
        let plan = with_volume(cluster, &chosen.contents, id)?.plan(state)?;
        plans.insert(id.name.clone(), plan);
    }
    for id in &chosen.plan.unfilled {
        let plan = with_volume(cluster, &chosen.contents, id)?.plan_data_only(state)?;
        plans.insert(id.name.clone(), plan);
    }
    Ok(plans)
}

/// Finds the volume of a claim among the contents and in the cluster.
fn with_volume<'c>(
    cluster: &mut Cluster,
    contents: &'c Contents,
    id: &ObjectId,
) -> Result<MissingClaim<'c>> {
    let claim = format!("{}/{}", cluster.namespace, id.name);
    let mut volume = contents.volume_of(id);
    if volume.is_empty() {
        // The claim may have got its volume after the backup.
        volume = cluster.retained_volume(&claim)?.unwrap_or_default();
    }

    let mut in_cluster = None;
    if !volume.is_empty() {
        let id = ObjectId::core("PersistentVolume", &volume);
        in_cluster = cluster.get(&volume_type(), &id, Detail::Whole)?;
    }
    Ok(MissingClaim {
        claim,
        uid: contents.objects[id].uid.clone(),
        stored: contents.volumes.get(&volume),
        in_cluster: in_cluster.as_ref().map(LiveVolume::of),
        volume,
    })
}
