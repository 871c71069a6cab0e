//! Collects what a backup has in one namespace, from the backup's changes in their order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::encryption::SecretKeys;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::{ObjectType, Owner};
use k3s_server_k3s::objects::schema::{PersistentVolume, PersistentVolumeClaim, Pod, Workload};
use k3s_server_k3s::objects::selector::LabelSelector;

/// The size of the objects that stay in memory. The others are read from the backup again.
pub(super) const KEPT_BYTES_MAX: usize = 4 << 20;

/// The memory that the decoded metadata of an object takes, in addition to its content.
const METADATA_BYTES: usize = 1 << 10;

/// The field manager that an object has from its creation until it has its owners again, and a
/// PersistentVolume until it has its data.
pub(super) const MANAGER: &str = "k3s-server-undelete";

const REGISTRY: &str = "/registry/";
const NAMESPACES: &str = "/registry/namespaces/";

/// The annotation with which Helm marks the objects of a release.
const RELEASE_NAME: &str = "meta.helm.sh/release-name";

/// The objects that the operator has asked for.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    pub namespace: String,
    pub selector: LabelSelector,
}

/// The identity of an object in the namespace, or of the Namespace itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectId {
    pub(super) kind: String,
    /// The API group, which is empty for the core group.
    pub(super) group: String,
    pub(super) name: String,
}

impl ObjectId {
    pub(super) fn new(object_type: &ObjectType, name: &str) -> Self {
        let (group, kind) = object_type.group_and_kind();
        Self { kind: kind.to_owned(), group: group.to_owned(), name: name.to_owned() }
    }

    pub(super) fn core(kind: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), group: String::new(), name: name.to_owned() }
    }

    pub(super) fn of_owner(owner: &Owner) -> Self {
        Self::new(&owner.object_type, &owner.name)
    }

    pub(super) fn group_and_kind(&self) -> (&str, &str) {
        (&self.group, &self.kind)
    }

    pub(super) fn is_claim(&self) -> bool {
        self.group_and_kind() == ("", "PersistentVolumeClaim")
    }

    pub(super) fn is_secret(&self) -> bool {
        self.group_and_kind() == ("", "Secret")
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.group_and_kind() == ("", "Namespace")
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// The place of a change in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) revision: i64,
    pub(super) sub: u32,
}

/// The facts about an object of a particular kind that the plan depends on.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum KindFacts {
    #[default]
    None,
    ServiceWithSelector,
    EndedPod,
    /// The `imagePullSecrets` of a ServiceAccount.
    PullSecrets(Vec<String>),
    /// A Deployment or a StatefulSet that a selector has chosen, which needs its claims.
    SelectedWorkload(Box<Workload>),
}

/// One object in a backup.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct BackupObject {
    pub(super) object_type: ObjectType,
    pub(super) uid: String,
    pub(super) position: Position,
    pub(super) owners: Vec<Owner>,
    pub(super) is_selected: bool,
    pub(super) is_being_deleted: bool,
    /// Whether the backup was made while an `undelete` had not finished this object.
    pub(super) is_unfinished: bool,
    /// The Helm release that it belongs to.
    pub(super) release: Option<String>,
    pub(super) facts: KindFacts,
    /// The content, if memory allows. That of a claim is always kept.
    pub(super) manifest: Option<Box<Manifest>>,
}

impl BackupObject {
    fn of(manifest: &Manifest, position: Position, scope: &Scope) -> Self {
        let metadata = &manifest.metadata;
        let is_selected = scope.selector.matches(&metadata.labels);
        let facts = match manifest.object_type.group_and_kind() {
            ("", "Service") if manifest.has_selector() => KindFacts::ServiceWithSelector,
            ("", "Pod") if manifest.decode().as_ref().is_some_and(Pod::has_ended) => {
                KindFacts::EndedPod
            }
            ("", "ServiceAccount") => KindFacts::PullSecrets(manifest.image_pull_secrets()),
            ("apps", "Deployment" | "StatefulSet")
                if is_selected && !scope.selector.selects_all() =>
            {
                KindFacts::SelectedWorkload(Box::new(manifest.decode().unwrap_or_default()))
            }
            _ => KindFacts::None,
        };

        Self {
            object_type: manifest.object_type.clone(),
            uid: metadata.uid.clone(),
            position,
            owners: metadata.owners.clone(),
            is_selected,
            is_being_deleted: metadata.is_being_deleted,
            is_unfinished: metadata.managers.iter().any(|manager| manager == MANAGER),
            release: metadata.annotations.get(RELEASE_NAME).cloned(),
            facts,
            manifest: None,
        }
    }

    fn kept_bytes(&self) -> usize {
        self.manifest.as_ref().map_or(0, |manifest| manifest.body().len() + METADATA_BYTES)
    }
}

/// What a backup has in one namespace.
#[derive(Debug, Default)]
pub(super) struct BackupContents {
    /// The objects, including the Namespace. They are boxed, because a map has many empty slots.
    pub(super) objects: BTreeMap<ObjectId, Box<BackupObject>>,
    /// The PersistentVolumes of the namespace's claims, by name.
    pub(super) volumes: BTreeMap<String, Manifest>,
    /// The names of all namespaces.
    pub(super) namespaces: BTreeSet<String>,
    /// The keys of the objects that could not be decrypted or decoded.
    pub(super) unreadable: BTreeSet<String>,
    /// The object under each key, because a deletion has only the key.
    ids: BTreeMap<Bytes, ObjectId>,
    kept_bytes: usize,
}

impl BackupContents {
    /// Applies a write, or a deletion if `value` is `None`. Other namespaces are ignored.
    pub(super) fn apply(
        &mut self,
        scope: &Scope,
        keys: &SecretKeys,
        position: Position,
        key: &[u8],
        value: Option<&[u8]>,
    ) {
        let Ok(key) = str::from_utf8(key) else { return };
        if let Some(name) = key.strip_prefix(NAMESPACES) {
            match value {
                Some(_) => self.namespaces.insert(name.to_owned()),
                None => self.namespaces.remove(name),
            };
        }

        if let Some(name) = key.strip_prefix(PersistentVolume::PREFIX) {
            self.volumes.remove(name);
            let volume = value.and_then(|value| keys.read(value));
            if let Some(volume) = volume.filter(|volume| is_volume_in(volume, &scope.namespace)) {
                self.volumes.insert(name.to_owned(), volume);
            }
        } else if may_be_in(key, &scope.namespace) {
            self.remove(key);
            match value.map(|value| keys.read(value)) {
                Some(Some(manifest)) => self.insert(scope, position, key, manifest),
                Some(None) => drop(self.unreadable.insert(key.to_owned())),
                None => {}
            }
        }
    }

    fn remove(&mut self, key: &str) {
        self.unreadable.remove(key);
        if let Some(id) = self.ids.remove(key.as_bytes())
            && let Some(object) = self.objects.remove(&id)
        {
            self.kept_bytes -= object.kept_bytes();
        }
    }

    fn insert(&mut self, scope: &Scope, position: Position, key: &str, manifest: Manifest) {
        let id = ObjectId::new(&manifest.object_type, &manifest.metadata.name);
        if manifest.metadata.namespace != scope.namespace && !id.is_namespace() {
            return;
        }

        let mut object = BackupObject::of(&manifest, position, scope);
        let fits = self.kept_bytes + manifest.body().len() + METADATA_BYTES <= KEPT_BYTES_MAX;
        if id.is_claim() || (fits && id.kind != "Event") {
            object.manifest = Some(Box::new(manifest));
        }
        self.kept_bytes += object.kept_bytes();
        self.ids.insert(Bytes::copy_from_slice(key.as_bytes()), id.clone());
        self.objects.insert(id, Box::new(object));
    }

    /// Frees what only further changes would need.
    pub(super) fn end(&mut self) {
        self.ids.clear();
    }

    /// Returns the `volumeName` of a claim, which is empty if it had no volume. Returns `None` if
    /// the claim is not protobuf.
    pub(super) fn volume_of(&self, claim: &ObjectId) -> Option<String> {
        let manifest = self.objects.get(claim)?.manifest.as_ref()?;
        Some(manifest.decode::<PersistentVolumeClaim>()?.spec.volume_name)
    }

    /// Returns whether the namespace was being deleted, so that some of its objects were gone.
    pub(super) fn is_terminating(&self) -> bool {
        self.objects.iter().any(|(id, object)| id.is_namespace() && object.is_being_deleted)
    }
}

/// Returns whether a key is that of the Namespace, or has its name where a namespace belongs. The
/// parts before that vary, so only the object's metadata can confirm it.
fn may_be_in(key: &str, namespace: &str) -> bool {
    if key.strip_prefix(NAMESPACES) == Some(namespace) {
        return true;
    }
    let mut parts = key.strip_prefix(REGISTRY).unwrap_or_default().rsplit('/').skip(1);
    parts.next() == Some(namespace) && parts.next().is_some()
}

fn is_volume_in(volume: &Manifest, namespace: &str) -> bool {
    let claim = volume.decode::<PersistentVolume>().and_then(|volume| volume.spec.claim);
    claim.is_some_and(|claim| claim.namespace == namespace)
}
