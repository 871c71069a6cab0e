//! Reads the present state of the namespace through the API server, and that of the volumes from
//! the datastore.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use crate::claims::LiveVolume;
use crate::contents::{Contents, ObjectId};
use crate::error::{Result, UndeleteError};
use crate::keys::EncryptionKeys;
use crate::plan::{LiveObject, LiveObjects};
use crate::records::client::Records;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_k3s::objects::json::text;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::service::api_client::{ApiClient, Collection, Detail};
use k3s_server_volumes::model::state::VolumeClusterState;

/// Returns the type of a PersistentVolume.
pub(crate) fn volume_type() -> ObjectType {
    ObjectType::new("v1", "PersistentVolume")
}

/// Returns the type of a PersistentVolumeClaim.
pub(crate) fn claim_type() -> ObjectType {
    ObjectType::new("v1", "PersistentVolumeClaim")
}

/// Returns the type of a Secret.
pub(crate) fn secret_type() -> ObjectType {
    ObjectType::new("v1", "Secret")
}

/// A type of objects, with their namespace if that is not the app's.
type Place = (ObjectType, Option<String>);

/// The running cluster, as seen from one namespace.
pub struct Cluster {
    pub(crate) api: ApiClient,
    pub(crate) datastore: ClientTarget,
    pub(crate) keys: EncryptionKeys,
    pub(crate) namespace: String,
    /// The objects of the places in `listed`, as they were when their place was listed.
    pub(crate) live: LiveObjects,
    listed: BTreeSet<Place>,
    /// The results of the API's discovery.
    collections: BTreeMap<Place, Option<Collection>>,
}

impl Cluster {
    /// Prepares the access to a namespace, without sending a request.
    pub fn new(
        api: ApiClient,
        datastore: ClientTarget,
        keys: EncryptionKeys,
        namespace: &str,
    ) -> Self {
        Self {
            api,
            datastore,
            keys,
            namespace: namespace.to_owned(),
            live: LiveObjects::new(),
            listed: BTreeSet::new(),
            collections: BTreeMap::new(),
        }
    }

    /// Runs requests on a new connection to the datastore, which would close an idle one.
    pub(crate) fn with_records<T>(
        &self,
        work: impl AsyncFnOnce(&mut Records) -> Result<T>,
    ) -> Result<T> {
        block_on(async { work(&mut Records::open(&self.datastore).await?).await })?
    }

    /// Returns the objects of a type in a namespace, or in the app's for `None`. Returns `None` if
    /// the cluster does not define the type.
    pub(crate) fn discover(
        &mut self,
        object_type: &ObjectType,
        other_namespace: Option<&str>,
    ) -> Result<Option<Collection>> {
        let place = (object_type.clone(), other_namespace.map(str::to_owned));
        if let Some(known) = self.collections.get(&place) {
            return Ok(known.clone());
        }
        let ObjectType { api_version, kind } = object_type;
        let namespace = other_namespace.unwrap_or(&self.namespace);
        let found = self.api.discover(api_version, kind, namespace)?;
        self.collections.insert(place, found.clone());
        Ok(found)
    }

    /// Returns the objects among which one belongs, if the cluster defines its type.
    pub(crate) fn discover_for(
        &mut self,
        object_type: &ObjectType,
        id: &ObjectId,
    ) -> Result<Option<Collection>> {
        self.discover(object_type, id.other_namespace.as_deref())
    }

    /// Returns the objects of a built-in type in the app's namespace.
    pub(crate) fn collection(&mut self, object_type: &ObjectType) -> Result<Collection> {
        let ObjectType { api_version, kind } = object_type;
        self.discover(object_type, None)?.ok_or_else(|| {
            UndeleteError::new(format!("the API server does not serve {kind} of {api_version}"))
        })
    }

    /// Drops the knowledge that types are not defined.
    pub(crate) fn forget_undefined_types(&mut self) {
        self.collections.retain(|_, collection| collection.is_some());
    }

    /// Returns an object, if it and its type exist.
    pub(crate) fn get(
        &mut self,
        object_type: &ObjectType,
        id: &ObjectId,
        detail: Detail,
    ) -> Result<Option<Json>> {
        let Some(collection) = self.discover_for(object_type, id)? else { return Ok(None) };
        Ok(self.api.get(&collection, &id.name, detail)?)
    }

    /// Returns the object that has the name of a stored one now, in the same encoding.
    pub(crate) fn get_like(
        &mut self,
        id: &ObjectId,
        stored: &Manifest,
    ) -> Result<Option<Manifest>> {
        let Some(collection) = self.discover_for(&stored.object_type, id)? else { return Ok(None) };
        let Some(body) = self.api.get_encoded(&collection, &id.name, stored.media_type())? else {
            return Ok(None);
        };
        let unreadable = || UndeleteError::new(format!("cannot decode the API server's {id}"));
        Manifest::read(&body).map(Some).ok_or_else(unreadable)
    }

    /// Returns the present state of an object, if it exists.
    pub(crate) fn find(
        &mut self,
        object_type: &ObjectType,
        id: &ObjectId,
    ) -> Result<Option<LiveObject>> {
        let object = self.get(object_type, id, Detail::Metadata)?;
        Ok(object.as_ref().map(LiveObject::of))
    }

    /// Fails if the namespace is being deleted, because it then refuses new objects.
    pub(crate) fn check_namespace(&mut self) -> Result<()> {
        let namespace = self.namespace.clone();
        let id = ObjectId::core("Namespace", &namespace);
        let found = self.find(&ObjectType::new("v1", "Namespace"), &id)?;
        if !found.is_some_and(|found| found.is_being_deleted) {
            return Ok(());
        }
        Err(UndeleteError::new(format!("the namespace {namespace} is still terminating")).fix(format!(
            "wait until it is gone: `kubectl wait --for=delete namespace/{namespace} --timeout=2m`; \
             if it stays, `kubectl describe namespace {namespace}` says why"
        )))
    }

    /// Adds the objects of all types among the contents to `live`. Events never come back, so they
    /// are not listed.
    pub(crate) fn list_types_of(&mut self, contents: &Contents) -> Result<()> {
        for (id, object) in &contents.objects {
            if id.group_and_kind() != ("", "Event") {
                self.list(&object.object_type, id.other_namespace.as_deref())?;
            }
        }
        if !contents.volumes.is_empty() {
            self.list(&volume_type(), None)?;
        }
        if contents.objects.values().any(|object| object.release.is_some()) {
            self.list(&secret_type(), None)?;
        }
        Ok(())
    }

    /// Adds the objects of a type in a namespace to `live`, unless they were listed before.
    pub(crate) fn list(
        &mut self,
        object_type: &ObjectType,
        other_namespace: Option<&str>,
    ) -> Result<()> {
        let place = (object_type.clone(), other_namespace.map(str::to_owned));
        if self.listed.contains(&place) {
            return Ok(());
        }
        if let Some(collection) = self.discover(object_type, other_namespace)? {
            self.api.each(&collection, Detail::Metadata, &mut |object| {
                let mut id = ObjectId::new(object_type, &text(&object["metadata"]["name"]));
                id.other_namespace.clone_from(&place.1);
                self.live.insert(id, LiveObject::of(object));
            })?;
        }
        self.listed.insert(place);
        Ok(())
    }

    /// Drops the listed objects, so that they are read again.
    pub(crate) fn forget_objects(&mut self) {
        self.live.clear();
        self.listed.clear();
    }

    /// Returns the name of the newest volume that was retained for `NAMESPACE/CLAIM`.
    pub(crate) fn retained_volume(&mut self, claim: &str) -> Result<Option<String>> {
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

    pub(crate) fn volumes(&self) -> Result<VolumeClusterState> {
        Ok(block_on(VolumeClusterState::read(&self.datastore))??)
    }
}
