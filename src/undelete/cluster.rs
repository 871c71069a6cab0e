//! Reads the present state of the namespace through the API server, and that of the volumes from
//! the datastore.

use std::collections::{BTreeMap, BTreeSet};

use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_k3s::objects::json::text;
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::service::api_client::{ApiClient, Collection, Detail};
use k3s_server_volumes::choice;
use k3s_server_volumes::state::VolumeClusterState;
use serde_json::Value as Json;

use super::claims::LiveVolume;
use super::contents::{BackupContents, ObjectId};
use super::error::{Result, UndeleteError};
use super::plan::{LiveObject, LiveObjects};

/// Returns the type of a PersistentVolume.
pub(super) fn volume_type() -> ObjectType {
    ObjectType::new("v1", "PersistentVolume")
}

/// One namespace of the running cluster.
pub struct Cluster {
    pub(super) api: ApiClient,
    pub(super) datastore: ClientTarget,
    pub(super) namespace: String,
    /// The objects of the types in `listed`, as they were when their type was listed.
    pub(super) live: LiveObjects,
    listed: BTreeSet<ObjectType>,
    /// The results of the API's discovery.
    collections: BTreeMap<ObjectType, Option<Collection>>,
}

impl Cluster {
    /// Prepares the access to a namespace, without sending a request.
    pub fn new(api: ApiClient, datastore: ClientTarget, namespace: &str) -> Self {
        Self {
            api,
            datastore,
            namespace: namespace.to_owned(),
            live: LiveObjects::new(),
            listed: BTreeSet::new(),
            collections: BTreeMap::new(),
        }
    }

    /// Returns the objects of a type, or `None` if the cluster does not define it.
    pub(super) fn discover(&mut self, object_type: &ObjectType) -> Result<Option<Collection>> {
        if let Some(known) = self.collections.get(object_type) {
            return Ok(known.clone());
        }
        let ObjectType { api_version, kind } = object_type;
        let found = self.api.discover(api_version, kind, &self.namespace)?;
        self.collections.insert(object_type.clone(), found.clone());
        Ok(found)
    }

    /// Returns the objects of a type that the cluster has to define.
    pub(super) fn collection(&mut self, object_type: &ObjectType) -> Result<Collection> {
        let ObjectType { api_version, kind } = object_type;
        self.discover(object_type)?.ok_or_else(|| {
            UndeleteError::new(format!("the API server does not serve {kind} of {api_version}"))
        })
    }

    /// Returns an object, if it and its type exist.
    pub(super) fn get(
        &mut self,
        object_type: &ObjectType,
        name: &str,
        detail: Detail,
    ) -> Result<Option<Json>> {
        let Some(collection) = self.discover(object_type)? else { return Ok(None) };
        Ok(self.api.get(&collection, name, detail)?)
    }

    /// Returns the present state of an object, if it exists.
    pub(super) fn find(
        &mut self,
        object_type: &ObjectType,
        name: &str,
    ) -> Result<Option<LiveObject>> {
        let object = self.get(object_type, name, Detail::Metadata)?;
        Ok(object.as_ref().map(LiveObject::of))
    }

    /// Fails if the namespace is being deleted, because it then refuses new objects.
    pub(super) fn check_namespace(&mut self) -> Result<()> {
        let namespace = self.namespace.clone();
        let found = self.find(&ObjectType::new("v1", "Namespace"), &namespace)?;
        if !found.is_some_and(|found| found.is_being_deleted) {
            return Ok(());
        }
        Err(UndeleteError::new(format!("the namespace {namespace} is still terminating")).fix(format!(
            "wait until it is gone: `kubectl wait --for=delete namespace/{namespace} --timeout=2m`; \
             if it stays, `kubectl describe namespace {namespace}` says why"
        )))
    }

    /// Adds the objects of all types that a backup has to `live`. Events never come back, so they
    /// are not listed.
    pub(super) fn list_types_of(&mut self, contents: &BackupContents) -> Result<()> {
        for (id, object) in &contents.objects {
            if id.group_and_kind() != ("", "Event") {
                self.list(&object.object_type)?;
            }
        }
        if !contents.volumes.is_empty() {
            self.list(&volume_type())?;
        }
        Ok(())
    }

    /// Adds the objects of a type to `live`, unless they were listed before.
    pub(super) fn list(&mut self, object_type: &ObjectType) -> Result<()> {
        if self.listed.contains(object_type) {
            return Ok(());
        }
        if let Some(collection) = self.discover(object_type)? {
            self.api.each(&collection, Detail::Metadata, &mut |object| {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                self.live.insert(ObjectId::new(object_type, name), LiveObject::of(object));
            })?;
        }
        self.listed.insert(object_type.clone());
        Ok(())
    }

    /// Drops the listed objects, so that they are read again.
    pub(super) fn forget_objects(&mut self) {
        self.live.clear();
        self.listed.clear();
    }

    /// Returns the name of the newest volume that was retained for `NAMESPACE/CLAIM`.
    pub(super) fn retained_volume(&mut self, claim: &str) -> Result<Option<String>> {
        let collection = self.collection(&volume_type())?;
        let mut by_time = BTreeMap::new();
        self.api.each(&collection, Detail::Whole, &mut |object| {
            let volume = LiveVolume::of(object);
            let is_retained = !volume.is_disposable && !volume.is_being_deleted;
            if is_retained && volume.claim.as_deref() == Some(claim) {
                let metadata = &object["metadata"];
                by_time.insert(text(&metadata["creationTimestamp"]), text(&metadata["name"]));
            }
        })?;
        Ok(by_time.into_values().next_back())
    }

    /// Returns the existing claims that were created again without their earlier data.
    pub fn recreated_claims(&self) -> Result<BTreeSet<String>> {
        let state = self.volumes()?;
        let prefix = format!("{}/", self.namespace);
        let mut recreated = BTreeSet::new();
        for volume in state.bound_volumes().filter(|it| state.claims.contains_key(&it.claim)) {
            if let Some(name) = volume.claim.strip_prefix(&prefix)
                && !choice::predecessors(&state, volume).is_empty()
            {
                recreated.insert(name.to_owned());
            }
        }
        Ok(recreated)
    }

    pub(super) fn volumes(&self) -> Result<VolumeClusterState> {
        Ok(block_on(VolumeClusterState::read(&self.datastore))??)
    }
}
