//! Collects changes to records and to Kubernetes' objects in one transaction, which fails if any of
//! them has changed since it was read. So a move cannot be left half done.
//!
//! The API server refuses to change a volume's node affinity. Deleting and recreating the object
//! would leave the claim lost in between, so the stored object is edited instead.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::failure::Result;
use crate::model::pods::ClaimUser;
use crate::model::records::{HOLD_PREFIX, VolumeRecord};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::apps;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::{self, ObjectChange};

/// The seconds after which a hold ends unless its command renews it.
pub const HOLD_TIMEOUT: u64 = 60;

/// The changes to one state.
pub struct VolumeChanges<'a> {
    state: &'a VolumeClusterState,
    records: BTreeMap<String, VolumeRecord>,
    /// The other changes by their key, because a transaction may write each key only once.
    others: BTreeMap<Bytes, TxnRequest>,
}

impl<'a> VolumeChanges<'a> {
    /// Returns no changes.
    pub const fn to(state: &'a VolumeClusterState) -> Self {
        Self { state, records: BTreeMap::new(), others: BTreeMap::new() }
    }

    /// Returns the record of a volume, which the transaction writes.
    pub fn record(&mut self, name: &str) -> &mut VolumeRecord {
        self.records.entry(name.to_owned()).or_insert_with(|| {
            let mut record = self.state.record(name).clone();
            if let Some(volume) = self.state.volumes.get(name) {
                record.claim.clone_from(&volume.claim);
            }
            record
        })
    }

    fn write(&mut self, stored: &KeyValue, change: Option<ObjectChange>) {
        self.others
            .extend(change.map(|it| (stored.key.clone(), objects::unless_changed(stored, it))));
    }

    /// Deletes a pod with its grace period, as `kubectl delete` does.
    pub fn stop(&mut self, user: &ClaimUser) {
        if let Some(stored) = &user.stored {
            let deleted = objects::pod::deleted(&stored.value, self.state.now);
            self.write(stored, deleted.map(ObjectChange::Write));
        }
    }

    /// Replaces a pod that waits for its volume. The kubelet retries a failed mount only every two
    /// minutes, but tries a new pod at once.
    fn replace_waiting(&mut self, user: &ClaimUser) {
        let kind = user.pod.controller().map(|owner| &*owner.kind);
        if !user.pod.is_ready() && matches!(kind, Some("ReplicaSet" | "StatefulSet")) {
            self.stop(user);
        }
    }

    /// Ties a volume to the node that has its data now, and lets its pods start there.
    pub fn place(&mut self, volume: &Volume, node: &str) -> Result<()> {
        self.write(&volume.object, self.state.moved(volume, node)?.map(ObjectChange::Write));
        let former = &mut self.record(&volume.name).former_nodes;
        former.insert(volume.node.clone());
        former.remove(node);
        for user in apps::users(self.state, volume) {
            match user.node().zip(user.stored.as_ref()) {
                Some((its, _)) if its == node => self.replace_waiting(user),
                // No kubelet would confirm a graceful deletion, and a StatefulSet waits for that.
                Some((_, stored)) if user.pod.metadata.finalizers.is_empty() => {
                    self.write(stored, Some(ObjectChange::Delete));
                }
                Some(_) => self.stop(user),
                None => {}
            }
        }
        Ok(())
    }

    fn write_hold(&mut self, volume: &Volume, change: ObjectChange) {
        let key = Bytes::from(format!("{HOLD_PREFIX}{}", volume.name));
        let write =
            objects::unless_changed(&KeyValue { key: key.clone(), ..Default::default() }, change);
        self.others.insert(key, TxnRequest { compare: Vec::new(), ..write });
    }

    /// Keeps new pods from starting on a volume, or renews that hold. No workload is changed, so a
    /// tool such as Flux has nothing to reset.
    pub fn hold(&mut self, volume: &Volume) {
        let held = if volume.is_held { None } else { objects::volume::held(&volume.object.value) };
        self.write(&volume.object, held.map(ObjectChange::Write));
        self.write_hold(volume, ObjectChange::Write(self.state.now.to_string().into()));
    }

    /// Ends the hold on a volume.
    pub fn end_hold(&mut self, volume: &Volume) {
        let free = objects::volume::without_hold(&volume.object.value);
        self.write(&volume.object, free.map(ObjectChange::Write));
        self.write_hold(volume, ObjectChange::Delete);
        if self.state.record(&volume.name).held_by.is_some() {
            self.record(&volume.name).held_by = None;
        }
        for user in apps::users(self.state, volume) {
            if user.node().is_some() && apps::is_held_back(user, volume) {
                self.replace_waiting(user);
            }
        }
    }

    /// Returns the transaction that makes all changes.
    pub fn into_transaction(self) -> TxnRequest {
        let records = self.records.iter().map(|(name, it)| self.state.replacing(name, Some(it)));
        let mut all = TxnRequest::default();
        for TxnRequest { compare, success, .. } in records.chain(self.others.into_values()) {
            all.compare.extend(compare);
            all.success.extend(success);
        }
        all
    }
}

/// Returns whether the hold on a volume has to end. That of a restore of several apps stays,
/// because a restored replica could otherwise resync from an empty one.
pub fn is_hold_abandoned(state: &VolumeClusterState, volume: &Volume) -> bool {
    is_hold_unattended(state, volume)
        && (volume.is_released || state.record(&volume.name).held_by.is_none())
}

/// Returns whether a volume is held, although no command renews that and no board replaces its
/// data.
pub fn is_hold_unattended(state: &VolumeClusterState, volume: &Volume) -> bool {
    let order = state.record(&volume.name).pending_restore(state.now);
    volume.is_held
        && state.holds.get(&volume.name).is_none_or(|time| state.now.abs_diff(*time) > HOLD_TIMEOUT)
        && !order.is_some_and(|order| order.node == volume.node || state.is_up(&order.node))
}
