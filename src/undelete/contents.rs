//! Collects the objects of one namespace's apps, from a backup's changes or from records.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::kinds::{self, Omission};
use crate::records::format::ObjectRecord;
use k3s_server_k3s::objects::encryption::SecretKeys;
use k3s_server_k3s::objects::helm;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::{ObjectType, Owner};
use k3s_server_k3s::objects::registry::{self, RegistryKey};
use k3s_server_k3s::objects::schema::PersistentVolume;
use k3s_server_k3s::objects::selector::LabelSelector;

/// The size of the objects that stay in memory. The others are read from the backup again.
pub(crate) const KEPT_BYTES_MAX: usize = 4 << 20;

/// The memory that the decoded metadata of an object takes, in addition to its content.
const METADATA_BYTES: usize = 1 << 10;

/// The field manager that an object has from its creation until it has its owners again, and a
/// PersistentVolume until it has its data.
pub(crate) const MANAGER: &str = "k3s-server-undelete";

/// The field manager that a Secret has from its replacement until its pods were restarted.
pub(crate) const REPLACING_MANAGER: &str = "k3s-server-undelete-replace";

/// The objects that the operator has asked for.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    pub namespace: String,
    pub selector: LabelSelector,
}

/// The identity of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObjectId {
    pub(crate) kind: String,
    /// The API group, which is empty for the core group.
    pub(crate) group: String,
    /// The object's namespace, if it has one that is not the app's.
    pub(crate) other_namespace: Option<String>,
    pub(crate) name: String,
}

impl ObjectId {
    pub(crate) fn new(object_type: &ObjectType, name: &str) -> Self {
        let (group, kind) = object_type.group_and_kind();
        Self { group: group.to_owned(), ..Self::core(kind, name) }
    }

    pub(crate) fn core(kind: &str, name: &str) -> Self {
        let (kind, name) = (kind.to_owned(), name.to_owned());
        Self { kind, group: String::new(), other_namespace: None, name }
    }

    fn of(manifest: &Manifest, scope: &Scope) -> Self {
        let mut id = Self::new(&manifest.object_type, &manifest.metadata.name);
        let namespace = &manifest.metadata.namespace;
        if !namespace.is_empty() && *namespace != scope.namespace {
            id.other_namespace = Some(namespace.clone());
        }
        id
    }

    /// Returns the identity of one of this object's owners, which is in the same namespace.
    pub(crate) fn owner(&self, owner: &Owner) -> Self {
        let other_namespace = self.other_namespace.clone();
        Self { other_namespace, ..Self::new(&owner.object_type, &owner.name) }
    }

    /// Returns the name, after the namespace if that is not the app's.
    pub(crate) fn path(&self) -> String {
        match &self.other_namespace {
            Some(namespace) => format!("{namespace}/{}", self.name),
            None => self.name.clone(),
        }
    }

    pub(crate) fn group_and_kind(&self) -> (&str, &str) {
        (&self.group, &self.kind)
    }

    pub(crate) fn is_claim(&self) -> bool {
        self.group_and_kind() == ("", "PersistentVolumeClaim")
    }

    pub(crate) fn is_secret(&self) -> bool {
        self.group_and_kind() == ("", "Secret")
    }

    pub(crate) fn is_namespace(&self) -> bool {
        self.group_and_kind() == ("", "Namespace")
    }

    pub(crate) fn is_default_account(&self) -> bool {
        self.group_and_kind() == ("", "ServiceAccount") && self.name == "default"
    }

    /// Returns whether the object keeps pods running, whose readiness it reports.
    pub(crate) fn runs_pods(&self) -> bool {
        matches!(
            self.group_and_kind(),
            ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
                | ("", "Pod" | "ReplicationController")
        )
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.path())
    }
}

/// The place of a change in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) revision: i64,
    pub(crate) sub: u32,
}

/// The reason why an object is among those of an app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// It is in the namespace, or was installed or deleted with the app.
    Part,
    /// The app refers to it, but other apps may too, as with a StorageClass. It matters only if it
    /// is missing.
    Shared,
}

/// One object in a backup or in a record.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StoredObject {
    /// Its key in the datastore.
    pub(crate) key: String,
    pub(crate) object_type: ObjectType,
    pub(crate) uid: String,
    /// The change that wrote this value.
    pub(crate) position: Position,
    pub(crate) owners: Vec<Owner>,
    pub(crate) relation: Relation,
    pub(crate) is_selected: bool,
    /// Whether it was stored while an `undelete` had not finished it.
    pub(crate) is_unfinished: bool,
    /// Whether it is a Service with a selector, whose Endpoints Kubernetes makes.
    pub(crate) has_selector: bool,
    /// The Helm release that it belongs to, or that it holds.
    pub(crate) release: Option<String>,
    /// The reason why it does not come back, as far as the object alone shows that.
    pub(crate) omission: Option<Omission>,
    /// The keys of the objects that it needs.
    pub(crate) needs: Vec<String>,
    /// The content, if memory allows. That of a claim or a record is always kept.
    pub(crate) manifest: Option<Box<Manifest>>,
}

impl StoredObject {
    fn of(key: &str, manifest: &Manifest, position: Position, scope: &Scope) -> Option<Self> {
        let parts = RegistryKey::parse(key)?;
        let metadata = &manifest.metadata;
        let omission = kinds::omission(&parts, manifest);
        let needs =
            if omission.is_none() { kinds::needs(&parts, manifest) } else { BTreeSet::new() };

        Some(Self {
            key: key.to_owned(),
            object_type: manifest.object_type.clone(),
            uid: metadata.uid.clone(),
            position,
            owners: metadata.owners.clone(),
            relation: Relation::Part,
            is_selected: scope.selector.matches(&metadata.labels),
            is_unfinished: metadata.managers.iter().any(|manager| manager == MANAGER),
            has_selector: manifest.object_type.kind == "Service" && manifest.has_selector(),
            release: kinds::release(&parts, Some(manifest)),
            omission,
            needs: needs.into_iter().collect(),
            manifest: None,
        })
    }

    fn kept_bytes(&self) -> usize {
        self.manifest.as_ref().map_or(0, |manifest| manifest.body().len() + METADATA_BYTES)
    }

    /// Returns the name of its CustomResourceDefinition, if it is a custom resource.
    pub(crate) fn definition(&self) -> Option<String> {
        RegistryKey::parse(&self.key)?.definition()
    }
}

/// The objects of the apps in one namespace.
#[derive(Default)]
pub(crate) struct Contents {
    /// The objects, including the Namespace. They are boxed, because a map has many empty slots.
    pub(crate) objects: BTreeMap<ObjectId, Box<StoredObject>>,
    /// The PersistentVolumes of the namespace's claims, by name.
    pub(crate) volumes: BTreeMap<String, Manifest>,
    /// The objects that could not be decrypted or decoded, or whose records have no value, by key.
    pub(crate) unreadable: BTreeMap<String, ObjectRecord>,
    /// Whether a backup was made while the namespace was being deleted, so that it may lack
    /// objects.
    pub(crate) is_terminating: bool,
    /// The object under each key, because a deletion has only the key.
    ids: BTreeMap<String, ObjectId>,
    /// The objects of a backup outside the namespace that its apps may need, by key.
    outside: BTreeMap<String, (ObjectId, Box<StoredObject>)>,
    kept_bytes: usize,
}

impl Contents {
    /// Applies a write in a backup, or a deletion if `value` is `None`.
    pub(crate) fn apply(
        &mut self,
        scope: &Scope,
        keys: &SecretKeys,
        position: Position,
        key: &[u8],
        value: Option<&[u8]>,
    ) {
        let Ok(key) = str::from_utf8(key) else { return };
        let Some(parts) = RegistryKey::parse(key) else { return };
        let is_inside = kinds::home_namespace(&parts) == scope.namespace;
        if kinds::is_of_the_cluster(&parts) || !(is_inside || may_serve_other_namespace(&parts)) {
            return;
        }

        self.remove(key, &parts);
        match value.map(|value| keys.read(key, value)) {
            None => {}
            Some(Some(volume)) if parts.resource == registry::VOLUMES => {
                self.add_volume(scope, volume);
            }
            Some(Some(manifest)) => self.add_from_backup(scope, position, key, manifest, is_inside),
            Some(None) if is_inside && may_come_back(&parts) => {
                self.unreadable.insert(key.to_owned(), ObjectRecord::default());
            }
            Some(None) => {}
        }
    }

    fn remove(&mut self, key: &str, parts: &RegistryKey<'_>) {
        if parts.resource == registry::VOLUMES {
            self.volumes.remove(parts.name);
        }
        self.unreadable.remove(key);
        self.outside.remove(key);
        if let Some(id) = self.ids.remove(key)
            && let Some(object) = self.objects.remove(&id)
        {
            self.kept_bytes -= object.kept_bytes();
        }
    }

    fn add_volume(&mut self, scope: &Scope, volume: Manifest) {
        let claim = volume.decode::<PersistentVolume>().and_then(|volume| volume.spec.claim);
        if claim.is_some_and(|claim| claim.namespace == scope.namespace) {
            self.volumes.insert(volume.metadata.name.clone(), volume);
        }
    }

    fn add_from_backup(
        &mut self,
        scope: &Scope,
        position: Position,
        key: &str,
        manifest: Manifest,
        is_inside: bool,
    ) {
        let id = ObjectId::of(&manifest, scope);
        let Some(mut object) = StoredObject::of(key, &manifest, position, scope) else { return };
        if id.is_namespace() {
            self.is_terminating = manifest.metadata.is_being_deleted;
        } else if manifest.metadata.is_being_deleted {
            object.omission.get_or_insert(Omission::WasBeingDeleted);
        }

        if !is_inside && !kinds::served_namespaces(&manifest).contains(&scope.namespace) {
            object.relation = Relation::Shared;
            self.outside.insert(key.to_owned(), (id, Box::new(object)));
            return;
        }

        let fits = self.kept_bytes + manifest.body().len() + METADATA_BYTES <= KEPT_BYTES_MAX;
        let is_release = id.is_secret() && helm::ReleaseRevision::of_secret(&id.name).is_some();
        let is_planned_with =
            id.is_claim() || (is_release && helm::needs_repair(&manifest.metadata));
        if is_planned_with || (fits && object.omission.is_none()) {
            object.manifest = Some(Box::new(manifest));
        }
        self.insert(id, Box::new(object));
    }

    pub(crate) fn insert(&mut self, id: ObjectId, object: Box<StoredObject>) {
        self.kept_bytes += object.kept_bytes();
        self.unreadable.remove(&object.key);
        self.ids.insert(object.key.clone(), id.clone());
        self.objects.insert(id, object);
    }

    /// Adds the objects outside the namespace that those of a backup need, and frees the rest.
    pub(crate) fn end_backup(&mut self) {
        let mut outside = std::mem::take(&mut self.outside);
        let mut needs = self.needs();
        while let Some(need) = needs.pop_first() {
            if let Some((id, object)) = outside.remove(&need) {
                needs.extend(object.needs.iter().cloned());
                self.insert(id, object);
            }
        }
    }

    /// Adds a recorded object, unless an object with its key is known.
    pub(crate) fn add_record(
        &mut self,
        scope: &Scope,
        keys: &SecretKeys,
        key: &str,
        record: ObjectRecord,
        relation: Relation,
    ) {
        if self.has(key) {
            return;
        }
        let position = Position { revision: record.modified, sub: 0 };
        match keys.read(key, &record.value) {
            Some(volume) if volume.object_type.kind == "PersistentVolume" => {
                self.add_volume(scope, volume);
            }
            Some(manifest) => self.add_manifest(scope, key, manifest, position, relation),
            None => drop(self.unreadable.insert(key.to_owned(), record)),
        }
    }

    /// Adds or replaces an object whose content stays in memory.
    pub(crate) fn add_manifest(
        &mut self,
        scope: &Scope,
        key: &str,
        manifest: Manifest,
        position: Position,
        relation: Relation,
    ) {
        let Some(object) = StoredObject::of(key, &manifest, position, scope) else { return };
        let id = ObjectId::of(&manifest, scope);
        let manifest = Some(Box::new(manifest));
        self.insert(id, Box::new(StoredObject { relation, manifest, ..object }));
    }

    /// Returns whether the object with this key is known, even if it cannot be read.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.ids.contains_key(key) || self.unreadable.contains_key(key)
    }

    /// Returns whether a record has a value that no known key opens.
    pub(crate) fn has_locked_records(&self) -> bool {
        self.unreadable.values().any(|record| !record.value.is_empty())
    }

    /// Returns the revision of the last change of each object whose record has no value, by key.
    pub(crate) fn records_without_value(&self) -> BTreeMap<String, i64> {
        let records = self.unreadable.iter().filter(|(_, record)| record.value.is_empty());
        records.map(|(key, record)| (key.clone(), record.modified)).collect()
    }

    /// Removes and returns the object with this key.
    pub(crate) fn take(&mut self, key: &str) -> Option<(ObjectId, Box<StoredObject>)> {
        self.objects.remove_entry(self.ids.get(key)?)
    }

    /// Keeps the object with this key from coming back.
    pub(crate) fn leave_out(&mut self, key: &str, omission: Omission) {
        if let Some(object) = self.ids.get(key).and_then(|id| self.objects.get_mut(id)) {
            object.omission = Some(omission);
        }
    }

    /// Returns the keys of all objects that the known ones need.
    pub(crate) fn needs(&self) -> BTreeSet<String> {
        self.objects.values().flat_map(|object| object.needs.iter().cloned()).collect()
    }

    /// Returns the name of a claim's volume, which is empty if it had none.
    pub(crate) fn volume_of(&self, claim: &ObjectId) -> String {
        let manifest = self.objects.get(claim).and_then(|claim| claim.manifest.as_ref());
        manifest.map(|claim| claim.volume_name()).unwrap_or_default()
    }
}

/// Returns whether an object of a backup is worth decoding for an app in another namespace. Charts
/// put objects into few namespaces other than their own, and decoding all takes seconds.
fn may_serve_other_namespace(key: &RegistryKey<'_>) -> bool {
    let is_usual_place = key.namespace.is_empty()
        || key.namespace == "kube-system"
        || key.resource.starts_with("helm.cattle.io/");
    is_usual_place && key.resource != registry::NAMESPACES && may_come_back(key)
}

fn may_come_back(key: &RegistryKey<'_>) -> bool {
    kinds::omission_by_key(key).is_none() && !kinds::is_usually_regenerated(key)
}
