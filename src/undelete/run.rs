//! Carries out an `undelete`: it creates the objects stage by stage, and restores the volumes
//! before their claims.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use http::StatusCode;

use crate::backups::LazyBackups;
use crate::claims::{ClaimPlan, VolumeStep};
use crate::cluster::{Cluster, volume_type};
use crate::contents::{MANAGER, ObjectId};
use crate::custom::{Creation, CustomResources};
use crate::edits;
use crate::error::{Result, UndeleteError};
use crate::failures::{self, Failure, Failures, Refusal};
use crate::outcome::{self, print};
use crate::plan::{LiveObject, Stage};
use crate::pods::{self, poll};
use crate::preview::count;
use crate::replace::Replacement;
use crate::undeletion::{Source, Undeletion};
use k3s_server_base::fix_steps;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::objects::manifest::{Allocation, Manifest};
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::service::api_client::{ApiError, Collection, Detail};
use k3s_server_volumes::model::records::DirectoryState;
use k3s_server_volumes::operator::{Operator, ServerAccess};
use k3s_server_volumes::rules::restore::command::RestoreCommand;

/// The time for which the command waits until a claim is bound, until a new definition is served,
/// and until a webhook responds whose pod is ready.
const BIND_TIMEOUT: Duration = Duration::from_mins(1);
const DEFINITION_TIMEOUT: Duration = Duration::from_mins(1);
const WEBHOOK_TIMEOUT: Duration = Duration::from_mins(1);

/// Reserves the volumes that await their last copies. Returns `false` if one has changed since the
/// preview, which is then outdated.
pub fn take_back_volumes(undeletion: &Undeletion, cluster: &mut Cluster) -> Result<bool> {
    let mut are_unchanged = true;
    for (claim, plan) in &undeletion.claims {
        let ClaimPlan::Volume { name, step: VolumeStep::TakeBack { resource_version }, .. } = plan
        else {
            continue;
        };

        let volumes = cluster.collection(&volume_type())?;
        let patch = edits::reserving_patch(resource_version, &cluster.namespace, claim);
        match cluster.api.patch(&volumes, name, &patch) {
            Err(error)
                if error.has_status(StatusCode::CONFLICT)
                    || error.has_status(StatusCode::NOT_FOUND) =>
            {
                are_unchanged = false;
            }
            patched => patched?,
        }
    }
    Ok(are_unchanged)
}

/// Does what the preview has promised after [`take_back_volumes`], and reports the result. Fails
/// unless the app is as it was.
pub fn run(
    undeletion: &Undeletion,
    backups: &LazyBackups<'_>,
    cluster: &mut Cluster,
    out: &mut dyn Write,
) -> Result<()> {
    let deleted =
        Vec::from_iter(undeletion.plan.deleted(&undeletion.contents, &cluster.live).cloned());
    let mut run = Run {
        undeletion,
        backups,
        cluster,
        out,
        to_create: undeletion.plan.missing.iter().collect(),
        to_finish: undeletion.plan.unfinished.iter().cloned().collect(),
        custom_resources: CustomResources::default(),
        failures: Failures::new(),
    };

    if let Err(UndeleteError { text, fix }) = run.bring_back(&deleted) {
        let cause = fix.unwrap_or_else(|| "remove the cause above".to_owned());
        let finish = format!("continue where the command has stopped: `{}`", undeletion.command());
        let steps = fix_steps::steps(&cause).into_iter().chain([&*finish]);
        return Err(UndeleteError::new(text).fix(fix_steps::numbered(steps)));
    }
    outcome::report(undeletion, &deleted, run.cluster, run.failures, run.out)
}

struct Run<'a, 'b> {
    undeletion: &'a Undeletion,
    backups: &'a LazyBackups<'b>,
    cluster: &'a mut Cluster,
    out: &'a mut dyn Write,
    /// The objects that do not exist yet.
    to_create: BTreeSet<&'a ObjectId>,
    /// The objects that exist, but lack their owners or field managers.
    to_finish: BTreeSet<ObjectId>,
    custom_resources: CustomResources,
    failures: Failures,
}

impl Run<'_, '_> {
    fn bring_back(&mut self, deleted: &[ObjectId]) -> Result<()> {
        let Self { undeletion, backups, .. } = *self;
        if !undeletion.has_changes() {
            return Ok(());
        }
        if let Source::Records { group, .. } = &undeletion.source {
            self.cluster.with_records(async |records| records.mark_undeleted(group).await)?;
        }

        // No pod of an earlier claim may start before it has its earlier Secrets.
        let mut replacement = Replacement::new(undeletion, backups);
        replacement.replace_secrets(self.cluster, self.out)?;

        for stage in Stage::ALL {
            if stage == Stage::Claims {
                replacement.replace_data(self.cluster, self.out)?;
                self.prepare_volumes()?;
            }
            self.create_stage(stage)?;
        }

        self.failures.append(&mut replacement.restart_pods(self.cluster, self.out)?);
        self.to_finish.extend(replacement.secrets().into_iter().cloned());
        self.finish_all()?;
        self.retry_after_webhooks(deleted)?;
        self.failures.append(&mut replacement.verify(self.cluster)?);
        Ok(())
    }

    fn create_stage(&mut self, stage: Stage) -> Result<()> {
        let mut ids: Vec<_> =
            self.to_create.iter().copied().filter(|id| Stage::of(id) == stage).collect();
        ids.retain(|id| !self.failures.contains_key(id) && self.may_create(id));
        if ids.is_empty() {
            return Ok(());
        }

        print(self.out, &format!("Creating {}: {}", stage_name(stage), count(ids.len())));
        self.each_manifest(&ids, Self::create)?;
        if stage == Stage::Claims {
            self.wait_for_claims(&ids)?;
        } else if stage == Stage::Definitions && self.failures.is_empty() {
            self.wait_for_definitions()?;
        }
        Ok(())
    }

    /// Gives the objects their owners, now that those exist.
    fn finish_all(&mut self) -> Result<()> {
        let to_finish = self.to_finish.clone();
        let ids: Vec<_> = to_finish.iter().filter(|id| !self.failures.contains_key(id)).collect();
        if !ids.is_empty() {
            print(self.out, &format!("Finishing: {}", count(ids.len())));
        }
        self.each_manifest(&ids, Self::finish)
    }

    /// Sends again what a webhook may have failed that runs in the app's own pods.
    fn retry_after_webhooks(&mut self, deleted: &[ObjectId]) -> Result<()> {
        if !self.failures.values().any(Failure::may_be_temporary) {
            return Ok(());
        }
        print(self.out, "Waiting for the pods, because a webhook may need them");
        let exists = |id: &&ObjectId| id.runs_pods() && !self.to_create.contains(id);
        let workloads: Vec<_> = deleted.iter().filter(exists).collect();
        pods::wait_for_workloads(self.cluster, &self.undeletion.contents, &workloads)?;

        poll(WEBHOOK_TIMEOUT, || {
            // A claim fails for good if its volume could not be prepared.
            self.failures.retain(|id, failure| {
                id.is_claim() || !(failure.may_be_temporary() || failure.is_consequence())
            });
            Stage::ALL.into_iter().try_for_each(|stage| self.create_stage(stage))?;
            self.finish_all()?;
            Ok(!self.failures.iter().any(|(id, it)| it.may_be_temporary() && !id.is_claim()))
        })?;
        Ok(())
    }

    fn wait_for_definitions(&mut self) -> Result<()> {
        let Undeletion { contents, undefined, .. } = self.undeletion;
        let ids = self.to_create.iter().filter(|id| !undefined.contains(id));
        let types: BTreeSet<_> = ids.map(|id| &contents.objects[id].object_type).collect();

        poll(DEFINITION_TIMEOUT, || {
            self.cluster.forget_undefined_types();
            for object_type in &types {
                if self.cluster.discover(object_type, None)?.is_none() {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;
        Ok(())
    }

    fn each_manifest(
        &mut self,
        ids: &[&ObjectId],
        action: fn(&mut Self, &ObjectId, Manifest) -> Result<()>,
    ) -> Result<()> {
        let Self { backups, undeletion, .. } = *self;
        let Undeletion { source, contents, .. } = undeletion;
        backups.each_manifest(source.backup(), contents, ids, &mut |id, manifest| {
            action(self, id, manifest)
        })
    }

    /// Returns whether everything exists that an object has to wait for, and notes it otherwise.
    fn may_create(&mut self, id: &ObjectId) -> bool {
        let contents = &self.undeletion.contents;
        let Some(needed) = failures::awaited(contents, &self.failures, id).cloned() else {
            return true;
        };
        self.failures.insert(id.clone(), Failure::WaitsFor(needed));
        false
    }

    /// Notes the API server's refusal of an object. Any other error ends the command.
    fn note_refusal(
        &mut self,
        id: &ObjectId,
        result: std::result::Result<(), ApiError>,
    ) -> Result<()> {
        if let Some(refusal) = refusal_in(result)? {
            self.failures.insert(id.clone(), Failure::Refused(refusal));
        }
        Ok(())
    }

    fn create(&mut self, id: &ObjectId, mut manifest: Manifest) -> Result<()> {
        let claim = if id.is_claim() { self.undeletion.claims.get(&id.name) } else { None };
        edits::prepare(&mut manifest, claim);
        let Some(collection) = self.cluster.discover_for(&manifest.object_type, id)? else {
            self.failures.insert(id.clone(), Failure::Undefined);
            return Ok(());
        };

        let object = &self.undeletion.contents.objects[id];
        let creation = if object.definition().is_some() {
            self.custom_resources.create(self.cluster, &collection, object, &mut manifest)?
        } else {
            self.create_built_in(id, &collection, &mut manifest)
        };

        let uid = match creation {
            Creation::Created { uid } => uid,
            Creation::Failed(failure) => {
                self.failures.insert(id.clone(), failure);
                return Ok(());
            }
            Creation::Refused(error) => match self.cluster.find(&manifest.object_type, id)? {
                // Kubernetes makes this account as soon as the namespace exists.
                Some(found) if id.is_default_account() => {
                    let settings = manifest.account_settings().unwrap_or_default();
                    self.cluster.api.patch_as(&collection, &id.name, MANAGER, &settings)?;
                    found.uid
                }
                Some(_) if error.has_status(StatusCode::CONFLICT) => {
                    self.failures.insert(id.clone(), Failure::Appeared);
                    return Ok(());
                }
                Some(_) | None => return self.note_refusal(id, Err(error)),
            },
        };

        self.cluster.live.insert(id.clone(), LiveObject { uid, ..LiveObject::default() });
        self.to_create.remove(id);
        self.to_finish.insert(id.clone());
        if manifest.metadata.owners.is_empty() {
            self.finish(id, manifest)?;
        }
        Ok(())
    }

    /// Creates an object. A Service gives up the addresses and ports that others have taken.
    fn create_built_in(
        &mut self,
        id: &ObjectId,
        collection: &Collection,
        manifest: &mut Manifest,
    ) -> Creation {
        let mut given_up = BTreeSet::new();
        let uid = loop {
            let api = &self.cluster.api;
            let error =
                match api.create(collection, MANAGER, manifest.media_type(), manifest.body()) {
                    Ok(uid) => break uid,
                    Err(error) => error,
                };

            let taken = edits::taken_allocations(manifest, &error, &given_up);
            if taken.is_empty() {
                return Creation::Refused(error);
            }
            taken.iter().for_each(|&allocation| manifest.give_up(allocation));
            given_up.extend(taken);
        };

        for allocation in given_up {
            print(
                self.out,
                &format!("{id}: {} is taken, so it has a new one", describe(allocation)),
            );
        }
        Creation::Created { uid }
    }

    /// Gives an object that this command has created its field managers, and those of its owners
    /// that exist.
    fn finish(&mut self, id: &ObjectId, manifest: Manifest) -> Result<()> {
        let Some(object) = self.cluster.live.get(id).cloned() else { return Ok(()) };
        let mut references = Vec::new();
        let lacking_owners = if object.has_owners { &[] } else { &manifest.metadata.owners[..] };
        for owner in lacking_owners {
            let owner_id = id.owner(owner);
            if self.to_create.contains(&owner_id)
                && self.failures.get(&owner_id) != Some(&Failure::Appeared)
            {
                self.failures.insert(id.clone(), Failure::LacksOwner(owner_id));
                return Ok(());
            }

            let Some(owners) = self.cluster.discover_for(&owner.object_type, id)? else { continue };
            let found = self.cluster.find(&owner.object_type, &owner_id)?;
            if let Some(found) = found.filter(|found| !found.is_being_deleted) {
                let mut reference = owner.reference(&found.uid);
                // The garbage collector cannot look an owner up in a version that is not served.
                reference["apiVersion"] = owners.api_version.into();
                references.push(reference);
            }
        }

        let Some(collection) = self.cluster.discover_for(&manifest.object_type, id)? else {
            return Ok(());
        };
        let patch = edits::finishing_patch(&manifest, &object.uid, references);
        match self.cluster.api.patch(&collection, &id.name, &patch) {
            Ok(()) => drop(self.to_finish.remove(id)),
            Err(ApiError::Refused { status, message: reason, .. }) => {
                self.failures.insert(id.clone(), Failure::Unfinished(Refusal { status, reason }));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Gives each missing claim a reserved volume that has its data.
    fn prepare_volumes(&mut self) -> Result<()> {
        // The volumes whose directories are missing, by the node that they have to leave.
        // Each has the name of its claim.
        let mut restores = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (claim, plan) in &self.undeletion.claims {
            let ClaimPlan::Volume { name, step, copy } = plan else { continue };
            let id = ObjectId::core("PersistentVolumeClaim", claim);
            if self.failures.contains_key(&id) {
                continue;
            }
            if self.may_create(&id)
                && let Some(refusal) = self.reserve_volume(&id, name, step)?
            {
                self.failures.insert(id, Failure::Refused(refusal));
                continue;
            }
            if let Some(copy) = copy {
                let volumes = restores.entry(copy.unreachable_node.clone()).or_default();
                volumes.insert(name.clone(), claim.clone());
            }
        }

        for (from_node, volumes) in restores {
            let claims = Vec::from_iter(volumes.values().map(String::as_str)).join(", ");
            print(self.out, &format!("Restoring data: {claims}"));
            let only = volumes.into_keys().collect();
            self.restore(&RestoreCommand { only, from_node, ..RestoreCommand::default() })?;
        }
        self.finish_volumes()
    }

    /// Reserves a volume for its claim, and returns the refusal of the API server, if any.
    fn reserve_volume(
        &mut self,
        claim: &ObjectId,
        name: &str,
        step: &VolumeStep,
    ) -> Result<Option<Refusal>> {
        let volumes = self.cluster.collection(&volume_type())?;
        let Cluster { api, namespace, .. } = &*self.cluster;
        let result = match step {
            VolumeStep::Done | VolumeStep::TakeBack { .. } => Ok(()),
            VolumeStep::Reserve { resource_version } => {
                let patch = edits::reserving_patch(resource_version, namespace, &claim.name);
                api.patch(&volumes, name, &patch)
            }
            VolumeStep::Create(stored) => {
                let mut manifest = (**stored).clone();
                edits::prepare(&mut manifest, None);
                api.create(&volumes, MANAGER, manifest.media_type(), manifest.body()).map(drop)
            }
        };
        refusal_in(result)
    }

    /// Gives the volumes that were created again their field managers, which records that they have
    /// their data.
    fn finish_volumes(&mut self) -> Result<()> {
        let undeletion = self.undeletion;
        for (claim, plan) in &undeletion.claims {
            let ClaimPlan::Volume { name, .. } = plan else { continue };
            let Some(manifest) = undeletion.contents.volumes.get(name) else { continue };
            let id = ObjectId::core("PersistentVolumeClaim", claim);
            if !self.failures.contains_key(&id)
                && let Some(found) =
                    self.cluster.find(&volume_type(), &ObjectId::core("PersistentVolume", name))?
                && found.is_unfinished
            {
                let volumes = self.cluster.collection(&volume_type())?;
                let patch = edits::finishing_patch(manifest, &found.uid, Vec::new());
                let result = self.cluster.api.patch(&volumes, name, &patch);
                self.note_refusal(&id, result)?;
            }
        }
        Ok(())
    }

    /// Restores the volumes of a command whose directories are missing, and checks that they have
    /// them. The restore itself skips a volume whose board has just become unreachable.
    fn restore(&mut self, command: &RestoreCommand) -> Result<()> {
        let access = ServerAccess { datastore: &self.cluster.datastore, out: &mut *self.out };
        if let Err(failure) = block_on(Operator::new(access).restore(command))? {
            let error = UndeleteError::from(failure);
            if self.undeletion.plan.unfilled.is_empty() {
                return Err(error);
            }
            // A pod may have started on a claim that another client has created.
            return Err(
                error.fix("run `k3s-server volume restore --restart`, which stops the pods")
            );
        }

        let state = self.cluster.volumes()?;
        for name in &command.only {
            // The record of a board that is unreachable may be from before the deletion.
            let volume = state.volumes.get(name).filter(|volume| state.is_up(&volume.node));
            let directory = volume.and_then(|volume| state.live_directory(volume));
            let has_directory = directory.is_some_and(|it| {
                matches!(it.state, DirectoryState::Present | DirectoryState::Empty)
            });
            if !has_directory {
                let error = UndeleteError::new(format!("the volume {name} has not got its data"));
                return Err(error.fix("follow `k3s-server status` until the volume's board runs"));
            }
        }
        Ok(())
    }

    fn wait_for_claims(&mut self, ids: &[&ObjectId]) -> Result<()> {
        for &id in ids {
            // A new volume is made only for a pod.
            let has_volume = matches!(self.undeletion.claims[&id.name], ClaimPlan::Volume { .. });
            if has_volume && !self.failures.contains_key(id) && !self.becomes_bound(id)? {
                self.failures.insert(id.clone(), Failure::Unbound);
            }
        }
        Ok(())
    }

    /// Waits until a claim is bound, and returns whether it is.
    fn becomes_bound(&mut self, claim: &ObjectId) -> Result<bool> {
        let claims = ObjectType::new("v1", &claim.kind);
        poll(BIND_TIMEOUT, || {
            let found = self.cluster.get(&claims, claim, Detail::Whole)?;
            Ok(found.is_some_and(|claim| claim["status"]["phase"] == "Bound"))
        })
    }
}

const fn stage_name(stage: Stage) -> &'static str {
    match stage {
        Stage::Namespace => "the namespace",
        Stage::Definitions => "CustomResourceDefinitions",
        Stage::Accounts => "service accounts",
        Stage::Settings => "Secrets, Services and settings",
        Stage::Claims => "claims",
        Stage::Workloads => "workloads and custom resources",
        Stage::Extensions => "webhooks and APIServices",
        Stage::Quotas => "quotas",
    }
}

fn describe(allocation: Allocation) -> String {
    match allocation {
        Allocation::ClusterIp => "its cluster IP".to_owned(),
        Allocation::NodePort(index) => format!("the node port of its port {}", index + 1),
        Allocation::HealthCheckNodePort => "its node port for health checks".to_owned(),
    }
}

/// Returns the API server's refusal of a request. Any other error ends the command.
fn refusal_in(result: std::result::Result<(), ApiError>) -> Result<Option<Refusal>> {
    match result {
        Ok(()) => Ok(None),
        Err(ApiError::Refused { status, message: reason, .. }) => {
            Ok(Some(Refusal { status, reason }))
        }
        Err(other) => Err(other.into()),
    }
}
