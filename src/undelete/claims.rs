//! Decides which volume and which data a missing claim gets. Every function is pure.

use serde_json::Value as Json;

use crate::error::{Result, UndeleteError};
use k3s_server_base::fix_steps;
use k3s_server_k3s::objects::json::text;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::schema::PersistentVolume;
use k3s_server_k3s::objects::volume::{POSTPONED, PROVISIONED_BY};
use k3s_server_volumes::model::state::VolumeClusterState;
use k3s_server_volumes::rules::jobs;
use k3s_server_volumes::rules::restore::deleted::{self, Completeness, MissingData};

/// A PersistentVolume that exists in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LiveVolume {
    pub(crate) uid: String,
    pub(crate) resource_version: String,
    /// The claim that it names, as `NAMESPACE/NAME`.
    pub(crate) claim: Option<String>,
    /// Whether it names the uid of that claim too, so that no new claim can get it.
    pub(crate) was_bound: bool,
    /// Whether its files are deleted with its claim.
    pub(crate) is_disposable: bool,
    /// Whether they stay for a last copy, so that the claim can still get them.
    pub(crate) is_postponed: bool,
    pub(crate) is_being_deleted: bool,
}

impl LiveVolume {
    pub(crate) fn of(volume: &Json) -> Self {
        let metadata = &volume["metadata"];
        let claim = &volume["spec"]["claimRef"];
        let provisioner = metadata["annotations"][PROVISIONED_BY].as_str();
        Self {
            uid: text(&metadata["uid"]),
            resource_version: text(&metadata["resourceVersion"]),
            claim: claim["name"]
                .as_str()
                .map(|name| format!("{}/{name}", text(&claim["namespace"]))),
            was_bound: claim["uid"].is_string(),
            is_disposable: volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
                && provisioner.is_some(),
            is_postponed: provisioner.is_some_and(|name| name.starts_with(POSTPONED)),
            is_being_deleted: metadata["deletionTimestamp"].is_string(),
        }
    }
}

/// Returns whether the files of a stored PersistentVolume are deleted with its claim.
pub(crate) fn is_disposable(volume: &Manifest) -> bool {
    volume.decode().as_ref().is_some_and(PersistentVolume::is_disposable)
}

/// What has to happen to a PersistentVolume before its claim can get it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VolumeStep {
    /// The object was deleted, and is created as it was stored.
    Create(Box<Manifest>),
    /// The volume was retained, and has to be reserved for the new claim.
    Reserve { resource_version: String },
    /// The volume awaits its last copy, and has to be reserved before that ends.
    TakeBack { resource_version: String },
    /// An interrupted command has done one of the above.
    Done,
}

/// The restore of a volume's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyPlan {
    pub(crate) data: MissingData,
    pub(crate) completeness: Completeness,
    /// Whether the directory may still exist, in which case it is kept.
    pub(crate) is_fallback: bool,
    /// The volume's node if that does not run, so that the volume moves to another one.
    pub(crate) unreachable_node: Option<String>,
}

/// The data of a claim that comes back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClaimPlan {
    /// The claim gets its old volume.
    Volume { name: String, step: VolumeStep, copy: Option<CopyPlan> },
    /// The claim gets a new volume.
    Empty {
        /// Whether the claim has had data that does not qualify, such as an unverified copy.
        has_other_data: bool,
    },
    /// The claim never had a volume, so it loses nothing.
    Unbound,
}

impl ClaimPlan {
    /// Returns whether the claim gets a copy that may lack its last writes.
    pub(crate) fn gets_older_data(&self) -> bool {
        let Self::Volume { copy: Some(copy), .. } = self else { return false };
        matches!(copy.completeness, Completeness::Older | Completeness::BeforeEmptying)
    }
}

/// A missing claim, with the volume that it had.
pub(crate) struct MissingClaim<'a> {
    /// The claim as `NAMESPACE/NAME`.
    pub(crate) claim: String,
    /// The UID that it had.
    pub(crate) uid: String,
    /// The name of the volume; empty if the claim had none.
    pub(crate) volume: String,
    pub(crate) stored: Option<&'a Manifest>,
    pub(crate) in_cluster: Option<LiveVolume>,
}

impl MissingClaim<'_> {
    pub(crate) fn plan(&self, state: &VolumeClusterState) -> Result<ClaimPlan> {
        let plan = match (&self.in_cluster, self.stored) {
            (Some(live), _) if live.claim.as_ref().is_some_and(|it| *it != self.claim) => None,
            (Some(live), _) => Some(self.with_existing_volume(state, live)?),
            (None, Some(stored)) => self.with_deleted_volume(state, stored)?,
            (None, None) => None,
        };
        let has_other_data = deleted::has_any_data(state, &self.claim);
        if self.volume.is_empty() && !has_other_data {
            return Ok(ClaimPlan::Unbound);
        }
        Ok(plan.unwrap_or(ClaimPlan::Empty { has_other_data }))
    }

    /// Returns the plan for a claim that another client has created for a volume without data.
    pub(crate) fn plan_data_only(&self, state: &VolumeClusterState) -> Result<ClaimPlan> {
        let is_disposable = self.in_cluster.as_ref().is_some_and(|live| live.is_disposable);
        let copy = self.copy(state, is_disposable)?;
        Ok(ClaimPlan::Volume { name: self.volume.clone(), step: VolumeStep::Done, copy })
    }

    fn with_existing_volume(
        &self,
        state: &VolumeClusterState,
        live: &LiveVolume,
    ) -> Result<ClaimPlan> {
        if live.is_being_deleted || (live.was_bound && live.is_disposable && !live.is_postponed) {
            return Err(self.still_being_deleted());
        }

        let is_reserved = live.claim.is_some() && !live.was_bound;
        let is_recreated = is_reserved && self.stored.is_some_and(|it| it.metadata.uid != live.uid);
        let local = state.volumes.get(&self.volume);
        let mut copy = None;
        if is_recreated || local.is_some_and(|volume| jobs::is_unmountable(state, volume)) {
            copy = self.copy(state, live.is_disposable)?;
        }

        let resource_version = live.resource_version.clone();
        let step = if is_reserved {
            VolumeStep::Done
        } else if live.is_postponed {
            VolumeStep::TakeBack { resource_version }
        } else {
            VolumeStep::Reserve { resource_version }
        };
        Ok(ClaimPlan::Volume { name: self.volume.clone(), step, copy })
    }

    /// Returns the plan that creates the volume again, unless neither files nor a copy are left.
    fn with_deleted_volume(
        &self,
        state: &VolumeClusterState,
        stored: &Manifest,
    ) -> Result<Option<ClaimPlan>> {
        let moved = deleted::on_last_node(state, &self.volume, stored.body());
        let mut manifest =
            moved.and_then(|it| Manifest::read(&it)).unwrap_or_else(|| stored.clone());
        manifest.reserve_for_claim();

        let is_disposable = is_disposable(stored);
        let state = deleted::with_volume(state, &self.volume, manifest.body())?;
        let copy = self.copy(&state, is_disposable)?;
        if is_disposable && copy.is_none() {
            return Ok(None);
        }

        let step = VolumeStep::Create(Box::new(manifest));
        Ok(Some(ClaimPlan::Volume { name: self.volume.clone(), step, copy }))
    }

    /// Returns the restore of the volume's directory, if it is a local volume with a copy.
    fn copy(&self, state: &VolumeClusterState, is_disposable: bool) -> Result<Option<CopyPlan>> {
        let Some(volume) = state.volumes.get(&self.volume) else { return Ok(None) };
        let is_up = state.is_up(&volume.node);
        // Retained files on a board that is off are newer than any copy.
        if !is_up && !is_disposable {
            return Ok(None);
        }

        match deleted::missing_data(state, volume) {
            None => Ok(None),
            Some(MissingData::Unreachable(cause)) if is_disposable => Err(self.unreachable(&cause)),
            Some(data) => Ok(Some(CopyPlan {
                completeness: match &data {
                    MissingData::Newest(newest) => deleted::completeness(state, &self.uid, newest),
                    MissingData::Undecided(_) | MissingData::Unreachable(_) => Completeness::Older,
                },
                data,
                is_fallback: !is_disposable,
                unreachable_node: if is_up { None } else { Some(volume.node.clone()) },
            })),
        }
    }

    fn still_being_deleted(&self) -> UndeleteError {
        let Self { claim, volume, .. } = self;
        let retain = r#"'{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"#;
        UndeleteError::new(format!("the volume {volume} of {claim} is still being deleted")).fix(
            fix_steps::numbered([
                format!("wait until it is gone: `kubectl wait --for=delete pv/{volume} --timeout=2m`"),
                format!("or, if its board is off, keep its files: `kubectl patch pv {volume} -p {retain}`"),
            ]),
        )
    }

    fn unreachable(&self, cause: &str) -> UndeleteError {
        let Self { claim, volume, .. } = self;
        UndeleteError::new(format!("{claim}: {cause}")).fix(fix_steps::numbered([
            format!("bring back a place with its copies, which `k3s-server volume list {volume}` shows"),
            format!("or give them up, so that the claim comes back empty: `k3s-server volume forget {volume}`"),
        ]))
    }
}
