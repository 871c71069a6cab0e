//! Builds the state from the stored keys and the servers' reports.

use std::collections::BTreeMap;

use super::{ClaimFacts, NO_NODE, OWN_PREFIX, Omission, Volume, VolumeClusterState, VolumeHost};
use crate::model::annotations::{BackupAnnotations, about_backups};
use crate::model::failure::{Context as _, Result};
use crate::model::pods::ClaimUser;
use crate::model::protocol::{CopyOptions, store_address};
use crate::model::records::{
    BackupPolicy, CARD_PREFIX, CrowdedTargets, DELETION_PREFIX, HOLD_PREFIX, RECORD_PREFIX,
    SURVEY_PREFIX, SurveyRequest,
};
use crate::model::secrets::SealedKeyring;
use k3s_server_appliance::boards::record::{self, ClusterRecord};
use k3s_server_appliance::boards::volume_jobs::VolumeJobs;
use k3s_server_appliance::boards::{ReportedBoard, silence};
use k3s_server_appliance::rollout::{BoardState, RolloutReport, RolloutView};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::{
    NodeObject, PersistentVolume, PersistentVolumeClaim, Pod, Workload,
};

impl VolumeClusterState {
    /// Builds the state from the keys below [`PREFIXES`] and from the servers' reports.
    pub fn new(keys: &[KeyValue], reports: &[ReportedBoard], now: i64) -> Result<Self> {
        let keys: BTreeMap<&[u8], &KeyValue> = keys.iter().map(|one| (&*one.key, one)).collect();
        let workers = cluster_record(&keys)?.unwrap_or_default();
        let mut state = Self {
            policy: cluster_record(&keys)?,
            policy_revision: revision::<BackupPolicy>(&keys),
            sealed: cluster_record(&keys)?,
            sealed_revision: revision::<SealedKeyring>(&keys),
            survey_request: cluster_record(&keys)?.unwrap_or_default(),
            survey_request_revision: revision::<SurveyRequest>(&keys),
            crowded: cluster_record(&keys)?.unwrap_or_default(),
            crowded_revision: revision::<CrowdedTargets>(&keys),
            workers,

            ..Self::default()
        };
        state.refresh(reports, now);
        // In the order of the keys, the volumes come after everything that they depend on.
        keys.values().try_for_each(|stored| state.add(stored))?;
        Ok(state)
    }

    /// Adds a stored record or object. A volume, a pod and a workload need their claims first.
    pub fn add(&mut self, stored: &KeyValue) -> Result<()> {
        let key = String::from_utf8_lossy(&stored.key);
        let value = &*stored.value;

        if let Some(name) = key.strip_prefix(RECORD_PREFIX) {
            let record = serde_json::from_slice(value).cannot(format!("read {key}"))?;
            self.records.insert(name.to_owned(), (record, stored.mod_revision));
        } else if let Some(node) = key.strip_prefix(SURVEY_PREFIX) {
            self.surveys.insert(node.to_owned(), serde_json::from_slice(value).unwrap_or_default());
        } else if let Some(name) = key.strip_prefix(CARD_PREFIX) {
            self.cards.insert(name.to_owned(), serde_json::from_slice(value).unwrap_or_default());
        } else if let Some(name) = key.strip_prefix(HOLD_PREFIX) {
            self.holds.insert(name.to_owned(), serde_json::from_slice(value).unwrap_or_default());
        } else if let Some(name) = key.strip_prefix(DELETION_PREFIX) {
            let deletion = serde_json::from_slice(value).cannot(format!("read {key}"))?;
            self.deletions.insert(name.to_owned(), deletion);
        } else if key.starts_with(NodeObject::PREFIX) {
            self.nodes.extend(NodeObject::read_for_placement(value));
        } else if let Some(name) = key.strip_prefix(PersistentVolumeClaim::PREFIX) {
            let claim = PersistentVolumeClaim::read(value).unwrap_or_default();
            self.claims.insert(name.to_owned(), ClaimFacts::of(name, claim, stored.mod_revision));
        } else if key.starts_with(PersistentVolume::PREFIX) {
            // An unreadable volume must not be mistaken for a deleted one.
            let object = PersistentVolume::read(value).ok_or("it is not protobuf");
            let volume = self.volume(stored, &object.cannot(format!("read {key}"))?);
            self.volumes.extend(volume.map(|volume| (volume.name.clone(), volume)));
        } else if key.starts_with(Pod::PREFIX) {
            match Pod::read(value) {
                Some(pod) if pod.has_ended() => {}
                Some(pod) => self.add_pod(pod, stored),
                None => self.unreadable_pods.push(key.into_owned()),
            }
        } else if let Some(workload) = Workload::read(value) {
            self.users
                .extend(ClaimUser::of_workload(workload, &Vec::from_iter(self.claims.keys())));
        }
        Ok(())
    }

    fn add_pod(&mut self, pod: Pod, stored: &KeyValue) {
        let uid = pod.metadata.uid.clone();
        let user =
            ClaimUser::of(pod, Some(stored.clone()), |claim| self.owning_pod(claim) == Some(&uid));
        self.users.push(user);
    }

    /// Returns the UID of the pod whose ephemeral volume a claim is.
    pub(super) fn owning_pod(&self, claim: &str) -> Option<&String> {
        self.claims.get(claim)?.owning_pod.as_ref()
    }

    /// Returns why a volume gets no backups, as [`Volume::exclusion`] and [`Volume::omission`].
    /// `is_included` is the value of its annotation.
    fn reasons_without_backup(
        &self,
        object: &PersistentVolume,
        bound_claim: Option<&str>,
        is_included: Option<bool>,
    ) -> (Option<&'static str>, Option<Omission>) {
        let is_ephemeral = bound_claim.is_some_and(|claim| self.owning_pod(claim).is_some());
        let is_wanted = is_included.unwrap_or(object.is_local_path());
        let is_reclaimed = object.is_released() && object.spec.reclaim_policy == "Delete";

        if is_included == Some(false) {
            (Some("excluded by its annotation"), None)
        } else if is_ephemeral && is_included.is_none() {
            (Some("ephemeral"), None)
        } else if is_reclaimed && !object.is_postponed() {
            (Some("being deleted"), None)
        } else if object.spec.mode == "Block" {
            (Some("a block device"), Some(Omission::BlockDevice))
        } else if object.node(&self.nodes).is_none() {
            // An exclusion would list the existing copies as old ones.
            let keeps_copies = is_wanted && self.records.contains_key(&object.metadata.name);
            let exclusion = if keeps_copies { None } else { Some("not tied to one node") };
            (exclusion, Some(Omission::NoNode))
        } else if is_wanted {
            (None, None)
        } else {
            (Some("not a local-path volume"), Some(Omission::NotProvisioned))
        }
    }

    /// Interprets a PersistentVolume. Returns `None` if it is not a directory on a board.
    pub(super) fn volume(&self, stored: &KeyValue, object: &PersistentVolume) -> Option<Volume> {
        let name = object.metadata.name.clone();
        let path = object.path()?.into();
        let claim = object.spec.claim.as_ref().map(|it| format!("{}/{}", it.namespace, it.name));
        let bound = if object.is_released() { None } else { claim.as_deref() };

        // The claim's annotations override those of the volume.
        let mut annotations = BackupAnnotations::default();
        let mut annotated_object = format!("pv {name}");
        annotations.apply(&annotated_object, &object.metadata.annotations);
        if let Some(claim) = bound {
            annotated_object = format!("-n {}", claim.replacen('/', " pvc ", 1));
        }
        match bound.and_then(|claim| self.claims.get(claim)) {
            Some(claim) => annotations.apply(&annotated_object, &claim.annotations),
            None => annotations.apply_remembered(&self.record(&name).claim_annotations),
        }
        let BackupAnnotations {
            is_included,
            is_pause_forbidden,
            are_plain_cards_allowed,
            excludes,
            invalid,
        } = annotations;

        let (exclusion, omission) = self.reasons_without_backup(object, bound, is_included);
        Some(Volume {
            omission: if bound.is_some() { omission } else { None },
            claim: claim.unwrap_or_else(|| name.clone()),
            name,
            node: object.node(&self.nodes).unwrap_or_else(|| NO_NODE.to_owned()),
            path,
            created_at: object.metadata.creation_timestamp.as_ref().map_or(0, |it| it.seconds),
            exclusion,
            is_released: object.is_released(),
            claim_uid: object.spec.claim.as_ref().map(|it| it.uid.clone()).unwrap_or_default(),
            is_disposable: object.is_disposable(),
            is_postponed: object.is_postponed(),
            annotated_object,
            invalid_annotations: invalid,
            options: CopyOptions {
                is_pause_forbidden,
                are_plain_cards_allowed,
                excludes,
                ..CopyOptions::default()
            },
            is_included: is_included == Some(true),
            is_host_path: object.spec.source.host_path.is_some(),
            is_pinned: object.spec.affinity.required.is_some(),
            is_held: object.is_held(),
            object: stored.clone(),
        })
    }

    /// Updates what changes without a write to the datastore.
    pub fn refresh(&mut self, reports: &[ReportedBoard], now: i64) {
        let view = RolloutView::shared(reports);
        self.has_rollout = view.rollout.is_some();
        self.history = view.history;
        self.boards = boards(reports, &view);
        self.now = now;
    }
}

impl ClaimFacts {
    /// Interprets the claim with this `NAMESPACE/NAME`.
    fn of(name: &str, claim: PersistentVolumeClaim, revision: i64) -> Self {
        let mut annotations = BackupAnnotations::default();
        annotations.apply("", &claim.metadata.annotations);

        // An ephemeral claim is named POD-VOLUME. A pod also controls the claim TEMPLATE-POD of a
        // StatefulSet that is scaled down with `whenScaled: Delete`.
        let mut owners = claim.metadata.owners.into_iter();
        let controlling_pod = owners.find(|it| it.is_controller && it.kind == "Pod");
        let own_name = name.rsplit('/').next().unwrap_or(name);
        let ephemeral_of =
            controlling_pod.filter(|pod| own_name.starts_with(&format!("{}-", pod.name)));
        let owning_pod = ephemeral_of.map(|pod| pod.uid);

        Self {
            uid: claim.metadata.uid,
            revision,
            owning_pod,
            is_pause_forbidden: annotations.is_pause_forbidden,
            annotations: about_backups(&claim.metadata.annotations),
            is_bound: !claim.spec.volume_name.is_empty(),
            is_deleted: claim.metadata.deletion_timestamp.is_some(),
        }
    }
}

fn cluster_record<R: ClusterRecord>(keys: &BTreeMap<&[u8], &KeyValue>) -> Result<Option<R>> {
    let read = keys.get(&*record::key::<R>()).map(|stored| serde_json::from_slice(&stored.value));
    read.transpose().cannot(format!("read {OWN_PREFIX}{}", R::NAME))
}

pub(super) fn revision<R: ClusterRecord>(keys: &BTreeMap<&[u8], &KeyValue>) -> i64 {
    keys.get(&*record::key::<R>()).map_or(0, |stored| stored.mod_revision)
}

pub(super) fn boards(reports: &[ReportedBoard], view: &RolloutView) -> Vec<VolumeHost> {
    // A board reports the name of its Node itself, so it may not claim that of another board.
    let node = |name: &str, state: Option<&BoardState>| {
        let reported = state.and_then(|state| state.facts.node.as_ref()).map(|it| it.as_str());
        reported.filter(|node| view.board(node).is_none()).unwrap_or(name).to_owned()
    };
    let servers = reports.iter().map(|report| {
        let name = &report.member.name;
        let jobs = report.section::<VolumeJobs>();
        let address = report.member.peer_urls.iter().find_map(|url| store_address(url));
        VolumeHost {
            name: name.clone(),
            node: node(name, report.shared_section::<RolloutReport>().as_ref().map(|it| &it.board)),
            is_server: true,
            is_up: report.has_reported && report.silent_for < silence::UNREACHABLE,
            silent_for: report.silent_for,
            store: if jobs.is_some() || !report.has_reported { address } else { None },
            facts: report.section(),
            member: report.member.id.get(),
            bucket: jobs.as_ref().and_then(|jobs| jobs.bucket.clone()),
            has_s3: jobs.is_some_and(|jobs| jobs.has_s3),
        }
    });
    let workers = view.boards.iter().filter(|board| board.is_worker).map(|board| VolumeHost {
        name: board.name.clone(),
        node: node(&board.name, board.state.as_ref()),
        is_up: board.state.is_some(),
        ..VolumeHost::default()
    });
    servers.chain(workers).collect()
}
