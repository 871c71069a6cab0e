//! Carries out an `undelete`: it creates the objects stage by stage, and restores the volumes
//! before their claims.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use http::StatusCode;
use k3s_server_base::fix_steps;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::objects::manifest::{Allocation, Manifest};
use k3s_server_k3s::service::api_client::ApiError;
use k3s_server_volumes::operator::{Operator, ServerAccess};
use k3s_server_volumes::records::DirectoryState;
use k3s_server_volumes::restore::command::RestoreCommand;

use super::backups::Backups;
use super::claims::{ClaimPlan, VolumeStep};
use super::cluster::{Cluster, volume_type};
use super::contents::{MANAGER, ObjectId};
use super::edits;
use super::error::{Result, UndeleteError};
use super::outcome::{self, Failure, Failures, print};
use super::plan::{LiveObject, Stage};
use super::preview::count;
use super::search::Undeletion;

/// Does what the preview has promised, and reports the result. Fails unless all of it is there.
pub fn run(
    undeletion: &Undeletion,
    backups: &Backups,
    cluster: &mut Cluster,
    out: &mut dyn Write,
) -> Result<()> {
    let mut run = Run { undeletion, backups, cluster, out, failures: Failures::new() };
    if let Err(UndeleteError { text, fix }) = run.create_all() {
        let cause = fix.unwrap_or_else(|| "remove the cause above".to_owned());
        let finish = "the command then continues where it has stopped, when you run it again";
        let steps = fix_steps::steps(&cause).into_iter().chain([finish]);
        return Err(UndeleteError::new(text).fix(fix_steps::numbered(steps)));
    }
    outcome::report(&undeletion.chosen, run.cluster, run.failures, run.out)
}

struct Run<'a> {
    undeletion: &'a Undeletion,
    backups: &'a Backups,
    cluster: &'a mut Cluster,
    out: &'a mut dyn Write,
    failures: Failures,
}

impl Run<'_> {
    fn create_all(&mut self) -> Result<()> {
        let chosen = &self.undeletion.chosen;
        for stage in Stage::ALL {
            let mut ids: Vec<_> =
                chosen.plan.missing.iter().filter(|id| Stage::of(id) == stage).collect();
            ids.retain(|id| self.may_create(id));
            if stage == Stage::Claims {
                self.prepare_volumes()?;
                ids.retain(|id| !self.failures.contains_key(id));
            }
            if ids.is_empty() {
                continue;
            }

            print(self.out, &format!("Creating {}: {}", stage_name(stage), count(ids.len())));
            self.each_manifest(&ids, Self::create)?;
            if stage == Stage::Claims {
                self.wait_for_claims(&ids)?;
            }
        }

        // Only now do all owners exist.
        let created = chosen.plan.missing.iter().filter(|id| !self.failures.contains_key(id));
        let owned = created.filter(|id| !chosen.contents.objects[id].owners.is_empty());
        let ids: Vec<_> = owned.chain(&chosen.plan.unfinished).collect();
        if !ids.is_empty() {
            print(self.out, &format!("Restoring owners and field managers: {}", count(ids.len())));
        }
        self.each_manifest(&ids, Self::finish)
    }

    fn each_manifest(
        &mut self,
        ids: &[&ObjectId],
        action: fn(&mut Self, &ObjectId, Manifest) -> Result<()>,
    ) -> Result<()> {
        let Self { backups, undeletion, .. } = *self;
        let chosen = &undeletion.chosen;
        backups.each_manifest(&chosen.backup, &chosen.contents, ids, &mut |id, manifest| {
            action(self, id, manifest)
        })
    }

    /// Returns whether everything exists that an object has to wait for, and notes it otherwise.
    fn may_create(&mut self, id: &ObjectId) -> bool {
        let contents = &self.undeletion.chosen.contents;
        let Some(needed) = outcome::awaited(contents, &self.failures, id).cloned() else {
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
        match result {
            Err(ApiError::Refused { message, .. }) => {
                self.failures.insert(id.clone(), Failure::Refused(message));
                Ok(())
            }
            other => Ok(other?),
        }
    }

    fn create(&mut self, id: &ObjectId, mut manifest: Manifest) -> Result<()> {
        let claim = if id.is_claim() { self.undeletion.claims.get(&id.name) } else { None };
        edits::prepare(&mut manifest, claim);
        let collection = self.cluster.collection(&manifest.object_type)?;

        let mut given_up = BTreeSet::new();
        let uid = loop {
            let api = &self.cluster.api;
            let error =
                match api.create(&collection, MANAGER, manifest.media_type(), manifest.body()) {
                    Ok(uid) => break uid,
                    Err(error) => error,
                };
            if error.has_status(StatusCode::CONFLICT)
                && self.cluster.find(&manifest.object_type, &id.name)?.is_some()
            {
                self.failures.insert(id.clone(), Failure::Appeared);
                return Ok(());
            }

            let taken = edits::taken_allocations(&manifest, &error, &given_up);
            if taken.is_empty() {
                return self.note_refusal(id, Err(error));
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
        self.cluster.live.insert(id.clone(), LiveObject { uid, ..LiveObject::default() });
        if manifest.metadata.owners.is_empty() {
            self.finish(id, manifest)?;
        }
        Ok(())
    }

    /// Gives an object that this command has created its field managers, and those of its owners
    /// that exist.
    fn finish(&mut self, id: &ObjectId, manifest: Manifest) -> Result<()> {
        let Some(object) = self.cluster.live.get(id).cloned() else { return Ok(()) };
        let mut references = Vec::new();
        if !object.has_owners {
            for owner in &manifest.metadata.owners {
                let found = self.cluster.find(&owner.object_type, &owner.name)?;
                let found = found.filter(|found| !found.is_being_deleted);
                references.extend(found.map(|found| owner.reference(&found.uid)));
            }
        }

        let collection = self.cluster.collection(&manifest.object_type)?;
        let patch = edits::finishing_patch(&manifest, &object.uid, references);
        match self.cluster.api.patch(&collection, &id.name, &patch) {
            Err(ApiError::Refused { message, .. }) => {
                self.failures.insert(id.clone(), Failure::Unfinished(message));
                Ok(())
            }
            other => Ok(other?),
        }
    }

    /// Gives each missing claim a reserved volume that has its data.
    fn prepare_volumes(&mut self) -> Result<()> {
        // The volumes whose directories are missing, by the node that they have to leave.
        let mut restores = BTreeMap::<_, BTreeSet<_>>::new();
        for (claim, plan) in &self.undeletion.claims {
            let ClaimPlan::Volume { name, step, copy } = plan else { continue };
            let id = ObjectId::core("PersistentVolumeClaim", claim);
            if !self.failures.contains_key(&id) {
                self.reserve_volume(&id, name, step)?;
            }
            if let Some(copy) = copy
                && !self.failures.contains_key(&id)
            {
                restores.entry(copy.unreachable_node.clone()).or_default().insert(name.clone());
            }
        }

        for (from_node, only) in restores {
            print(
                self.out,
                &format!("Restoring data: {}", Vec::from_iter(only.clone()).join(", ")),
            );
            self.restore(&RestoreCommand { only, from_node, ..RestoreCommand::default() })?;
        }
        self.finish_volumes()
    }

    fn reserve_volume(&mut self, claim: &ObjectId, name: &str, step: &VolumeStep) -> Result<()> {
        let volumes = self.cluster.collection(&volume_type())?;
        let Cluster { api, namespace, .. } = &*self.cluster;
        let result = match step {
            VolumeStep::Done => Ok(()),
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
        self.note_refusal(claim, result)
    }

    /// Gives the volumes that were created again their field managers, which records that they have
    /// their data.
    fn finish_volumes(&mut self) -> Result<()> {
        let undeletion = self.undeletion;
        for (claim, plan) in &undeletion.claims {
            let ClaimPlan::Volume { name, .. } = plan else { continue };
            let Some(manifest) = undeletion.chosen.contents.volumes.get(name) else { continue };
            let id = ObjectId::core("PersistentVolumeClaim", claim);
            if !self.failures.contains_key(&id)
                && let Some(found) = self.cluster.find(&volume_type(), name)?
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
            if self.undeletion.chosen.plan.unfilled.is_empty() {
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
            if has_volume
                && !self.failures.contains_key(id)
                && !outcome::becomes_bound(self.cluster, id)?
            {
                self.failures.insert(id.clone(), Failure::Unbound);
            }
        }
        Ok(())
    }
}

const fn stage_name(stage: Stage) -> &'static str {
    match stage {
        Stage::Namespace => "the namespace",
        Stage::Accounts => "service accounts",
        Stage::Settings => "Secrets, Services and settings",
        Stage::Claims => "claims",
        Stage::Workloads => "workloads and custom resources",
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
