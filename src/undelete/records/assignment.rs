//! Decides which deletion a deleted object belongs to, and how much of the object is kept. Every
//! function is pure, apart from its reads through [`Lookup`].

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;

use super::format::{self, Deletion, ObjectRecord, owner_tag, release_tag};
use super::groups::PAUSE_MAX;
use super::history::DeletedObject;
use crate::kinds;
use k3s_server_base::proto::etcdserverpb::RequestOp;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::references::refers_to;
use k3s_server_k3s::objects::registry::{self, RegistryKey};
use k3s_server_k3s::objects::view::ReadError;

/// The space that all records may take together, unless the quota is small.
const LIMIT_BYTES: u64 = 32 << 20;

/// The least space that is counted for the summary of a deletion.
pub(super) const SUMMARY_BYTES: u64 = 8 << 10;

/// The space that the store needs for a record in addition to its value and its key.
const RECORD_OVERHEAD_BYTES: u64 = 128;

/// The size from which an object is among the first that a large deletion does without.
const LARGE_OBJECT_BYTES: usize = 16 << 10;

/// The seconds after which a deletion ends although objects are still being deleted. Constant churn
/// would otherwise be one deletion.
const DURATION_MAX: u64 = 600;

/// The number of entries in the lists of a summary.
const EXAMPLES_MAX: usize = 3;
const LISTED_MAX: usize = 500;

/// The number of volumes whose keys one write sets. The next write of the deletion sets further
/// ones.
const VOLUME_KEYS_MAX: usize = 100;

/// The size of the texts in one list of a summary. The claims get four times as much.
const LIST_BYTES_MAX: usize = 48 << 10;

/// The facts about the datastore that the decisions depend on.
pub(super) trait Lookup {
    /// Returns the revision in which a key was created, if it existed at a revision, or now for
    /// `None`.
    fn created(&self, key: &str, at: Option<i64>) -> Result<Option<i64>, ReadError>;

    /// Returns the id of the deletion that is stored as having the Secrets of a volume's app.
    fn deletion_of(&self, volume: &str) -> Result<Option<i64>, ReadError>;

    /// Returns whether a volume still exists or has a copy.
    fn has_data(&self, volume: &str) -> Result<bool, ReadError>;

    /// Returns whether a volume got its last copy on its first day.
    fn is_short_lived(&self, volume: &str) -> Result<bool, ReadError>;
}

/// The reading of a server's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    /// The seconds since 1970.
    pub(super) seconds: i64,
    pub(super) is_synchronized: bool,
}

/// Returns the space that all records may take in a datastore with this quota.
pub(super) fn limit(quota_bytes: Option<u64>) -> u64 {
    quota_bytes.map_or(LIMIT_BYTES, |quota| LIMIT_BYTES.min(quota / 16))
}

/// The summaries of all deletions, with the writes that are due.
pub(super) struct Assignment {
    /// The deletions by their namespace and their id.
    deletions: BTreeMap<(String, i64), Deletion>,
    limit: u64,
    used_bytes: u64,
    changed: BTreeSet<(String, i64)>,
    /// The new records by their keys.
    records: BTreeMap<String, Vec<u8>>,
}

impl Assignment {
    pub(super) fn new(deletions: Vec<Deletion>, limit: u64) -> Self {
        Self {
            used_bytes: deletions.iter().map(|deletion| deletion.bytes).sum(),
            deletions: deletions
                .into_iter()
                .map(|it| ((it.namespace.clone(), it.id), it))
                .collect(),
            limit,
            changed: BTreeSet::new(),
            records: BTreeMap::new(),
        }
    }

    /// Adds an object to the deletion that is in progress in its namespace, or to a new one.
    pub(super) fn add(
        &mut self,
        object: &DeletedObject,
        now: Now,
        lookup: &dyn Lookup,
    ) -> Result<(), ReadError> {
        let Some(key) = RegistryKey::parse(&object.key) else { return Ok(()) };
        let namespace = kinds::home_namespace(&key);

        let latest = self.newest_first(namespace).next();
        let mut deletion = match latest {
            Some(latest) if self.continues(latest, object, &key, now, lookup)? => latest.clone(),
            _ if !may_begin_deletion(object, &key) => return Ok(()),
            // A burst of deletions has taken all space, and none of them has ended yet.
            _ if self.used_bytes + SUMMARY_BYTES > self.limit => return Ok(()),
            _ => {
                self.used_bytes += SUMMARY_BYTES;
                Deletion {
                    namespace: namespace.to_owned(),
                    id: object.revision,
                    began_at: now.seconds,
                    bytes: SUMMARY_BYTES,
                    ..Deletion::default()
                }
            }
        };

        deletion.ended_at = now.seconds;
        deletion.kept_since = if now.is_synchronized { Some(now.seconds) } else { None };
        deletion.terminating_namespace = object.terminating_namespace;
        deletion.follows.extend(self.left_behind_by(&deletion, object, &key, lookup)?);

        let is_essential = is_essential(&key, object.manifest.as_ref());
        if self.keep(&mut deletion, &object.key, &object.record, is_essential) {
            let summary_before = summary_bytes(&deletion);
            deletion.objects += 1;
            summarize(&mut deletion, object, &key);
            limit_lists(&mut deletion);

            let growth = summary_bytes(&deletion).saturating_sub(summary_before);
            deletion.bytes += growth;
            self.used_bytes += growth;
        }
        if let Some((volume_key, volume)) = &object.volume {
            self.keep(&mut deletion, volume_key, volume, is_essential);
        }

        let place = (namespace.to_owned(), deletion.id);
        self.changed.insert(place.clone());
        self.deletions.insert(place, deletion);
        Ok(())
    }

    /// Marks the deletions that have just changed, because a part of the history before them is
    /// lost.
    pub(super) fn mark_incomplete(&mut self) {
        for place in &self.changed {
            self.deletions.entry(place.clone()).and_modify(|it| it.is_incomplete = true);
        }
    }

    pub(super) fn changed(&self) -> impl Iterator<Item = &Deletion> {
        self.changed.iter().map(|place| &self.deletions[place])
    }

    /// Returns the requests that store all changes.
    pub(super) fn into_requests(self, lookup: &dyn Lookup) -> Result<Vec<RequestOp>, ReadError> {
        let mut requests: Vec<_> = self.changed().map(Deletion::storing).collect();

        // A volume has a key only if its last deletion has Secrets, because `status` then prints
        // that deletion. The key of an earlier deletion, which was undone since, has to go.
        let mut deletion_of_volume = BTreeMap::new();
        for deletion in self.changed() {
            let id = if self.has_secrets(deletion) { Some(deletion.id) } else { None };
            deletion_of_volume.extend(deletion.volumes().map(|volume| (volume, id)));
        }
        for (volume, id) in deletion_of_volume {
            // A deletion with many claims would otherwise write all their keys with each object.
            if requests.len() < VOLUME_KEYS_MAX && lookup.deletion_of(volume)? != id {
                let key = format::volume_key(volume);
                requests.push(match id {
                    Some(id) => format::put(key, id.to_string()),
                    None => format::delete(key),
                });
            }
        }

        requests.extend(self.records.into_iter().map(|(key, record)| format::put(key, record)));
        Ok(requests)
    }

    fn has_secrets(&self, deletion: &Deletion) -> bool {
        let earlier = deletion.follows.iter();
        let mut earlier =
            earlier.filter_map(|&id| self.deletions.get(&(deletion.namespace.clone(), id)));
        deletion.has_secrets || earlier.any(|earlier| earlier.has_secrets)
    }

    fn newest_first(&self, namespace: &str) -> impl Iterator<Item = &Deletion> {
        let range = (namespace.to_owned(), 0)..=(namespace.to_owned(), i64::MAX);
        self.deletions.range(range).rev().map(|(_, deletion)| deletion)
    }

    /// Returns whether an object was deleted as a part of the latest deletion in its namespace.
    fn continues(
        &self,
        latest: &Deletion,
        object: &DeletedObject,
        key: &RegistryKey<'_>,
        now: Now,
        lookup: &dyn Lookup,
    ) -> Result<bool, ReadError> {
        if latest.id == object.revision {
            return Ok(true);
        }
        if latest.undeleted_at.is_some() {
            return Ok(false);
        }
        if latest.terminating_namespace.is_some() {
            return Ok(latest.terminating_namespace == object.terminating_namespace);
        }

        // Each deletion of a name is kept, and a new installation is not mixed with the old one.
        let record_key = latest.record_key(&object.key);
        let is_repeated = object.record.created > latest.id
            && (self.records.contains_key(&record_key)
                || lookup.created(&record_key, None)?.is_some());

        let release = kinds::release(key, object.manifest.as_ref());
        let is_of_other_release =
            release.is_some_and(|it| !latest.needs.contains(&release_tag(&it)));
        let follows_uninstall =
            latest.has_release && (is_of_other_release || object.terminating_namespace.is_some());

        Ok(!is_repeated
            && !follows_uninstall
            && now.seconds.abs_diff(latest.ended_at) <= PAUSE_MAX
            && now.seconds.abs_diff(latest.began_at) <= DURATION_MAX)
    }

    /// Returns the id of the earlier deletion whose workloads had this object, unless one of them
    /// exists again. The data in a claim needs the earlier Secrets even then, unless those are
    /// back.
    fn left_behind_by(
        &self,
        deletion: &Deletion,
        object: &DeletedObject,
        key: &RegistryKey<'_>,
        lookup: &dyn Lookup,
    ) -> Result<Option<i64>, ReadError> {
        let mut tags = vec![object.key.clone()];
        tags.extend(kinds::release(key, object.manifest.as_ref()).map(|it| release_tag(&it)));
        for owner in object.manifest.iter().flat_map(|manifest| &manifest.metadata.owners) {
            tags.push(owner_tag(&owner.object_type, &owner.name));
        }

        let candidates = self.newest_first(&deletion.namespace).filter(|it| it.id != deletion.id);
        for earlier in candidates.take_while(|earlier| earlier.id > object.record.created) {
            // A namespace with another app's custom resources is that app's deletion.
            let is_emptied_namespace =
                key.resource == registry::NAMESPACES && deletion.workloads.is_empty();
            let is_needed = is_emptied_namespace
                || earlier.needs.iter().any(|need| tags.iter().any(|tag| refers_to(need, tag)));
            if !is_needed || earlier.workloads.is_empty() {
                continue;
            }

            let is_claim = key.resource == registry::CLAIMS;
            if is_claim && earlier.has_secrets && earlier.undeleted_at.is_none() {
                return Ok(Some(earlier.id));
            }
            for workload in &earlier.workloads {
                if lookup.created(workload, Some(object.revision))?.is_some() {
                    return Ok(None);
                }
            }
            return Ok(Some(earlier.id));
        }
        Ok(None)
    }

    /// Adds a record, without its value if that has no room. Returns whether even that had room.
    ///
    /// One deletion gets less than half of the limit, so that it displaces few others. Its large
    /// objects stop first, which leaves room for its passwords, claims and workloads.
    fn keep(
        &mut self,
        deletion: &mut Deletion,
        object_key: &str,
        record: &ObjectRecord,
        is_essential: bool,
    ) -> bool {
        let sixteenths = match (record.value.len() >= LARGE_OBJECT_BYTES, is_essential) {
            (true, _) => 4,
            (false, false) => 5,
            (false, true) => 6,
        };
        let without_value = ObjectRecord { value: bytes::Bytes::new(), ..*record };
        let key = deletion.record_key(object_key);

        for (record, sixteenths) in [(record, sixteenths), (&without_value, 7)] {
            // The store has each key twice.
            let bytes = (2 * key.len() + record.value.len()) as u64 + RECORD_OVERHEAD_BYTES;
            if deletion.bytes + bytes <= self.limit / 16 * sixteenths
                && self.used_bytes + bytes <= self.limit
            {
                deletion.bytes += bytes;
                self.used_bytes += bytes;
                self.records.insert(key, record.encode_to_vec());
                return true;
            }
        }
        deletion.is_incomplete = true;
        false
    }
}

/// Returns the space that is counted for a summary. That is what it takes in memory, so the limit
/// of the records also bounds an assignment.
fn summary_bytes(deletion: &Deletion) -> u64 {
    let Deletion { workloads, claims, needs, serves, .. } = deletion;
    let texts = workloads.iter().chain(needs).chain(serves).chain(claims.keys());
    let text_bytes: usize = texts.chain(claims.values()).map(String::len).sum();
    SUMMARY_BYTES.max(4 * text_bytes as u64)
}

/// Cuts the lists of a summary, so that it fits into one request. Its objects keep their records.
pub(super) fn limit_lists(deletion: &mut Deletion) {
    let mut of_workloads = ListRoom(LIST_BYTES_MAX);
    deletion.workloads.retain(|key| of_workloads.admit(key.len()));
    let mut of_namespaces = ListRoom(LIST_BYTES_MAX);
    deletion.serves.retain(|namespace| of_namespaces.admit(namespace.len()));
    let mut of_claims = ListRoom(4 * LIST_BYTES_MAX);
    deletion.claims.retain(|key, volume| of_claims.admit(key.len() + volume.len()));

    // One workload can name any number of Secrets, which must not displace its claims or its
    // release.
    let mut of_settings = ListRoom(LIST_BYTES_MAX);
    let mut of_others = ListRoom(LIST_BYTES_MAX);
    deletion.needs.retain(|need| {
        let resource = RegistryKey::parse(need).map(|key| key.resource);
        let is_setting = matches!(resource, Some(registry::SECRETS | "configmaps"));
        let room = if is_setting { &mut of_settings } else { &mut of_others };
        room.admit(need.len())
    });
}

/// The bytes that a list of a summary may still take.
struct ListRoom(usize);

impl ListRoom {
    /// Takes the room for an entry with its quotes and its comma, and returns whether there was
    /// any.
    const fn admit(&mut self, text_bytes: usize) -> bool {
        let Some(rest) = self.0.checked_sub(text_bytes + 3) else { return false };
        self.0 = rest;
        true
    }
}

/// Returns whether an object is recorded although no deletion is in progress. An owner is deleted
/// first, except with its namespace and with `--cascade=foreground`. The latter is not recognized.
fn may_begin_deletion(object: &DeletedObject, key: &RegistryKey<'_>) -> bool {
    let follows_owner =
        object.manifest.as_ref().is_some_and(|manifest| kinds::only_follows_owner(key, manifest));
    !follows_owner || object.terminating_namespace.is_some()
}

fn is_essential(key: &RegistryKey<'_>, manifest: Option<&Manifest>) -> bool {
    matches!(key.resource, registry::SECRETS | registry::CLAIMS | registry::NAMESPACES)
        || manifest.is_some_and(Manifest::has_pods)
}

/// Adds what later decisions need to know of an object to the summary of its deletion.
fn summarize(deletion: &mut Deletion, object: &DeletedObject, key: &RegistryKey<'_>) {
    let is_first = deletion.objects == 1;
    let is_owned = object.manifest.as_ref().is_some_and(|it| !it.metadata.owners.is_empty());
    deletion.has_only_owned = is_owned && (is_first || deletion.has_only_owned);

    if deletion.examples.len() < EXAMPLES_MAX {
        deletion.examples.push(object.key.clone());
    }
    if kinds::release_revision(key).is_some() {
        deletion.has_release = true;
    } else if key.resource == registry::SECRETS {
        deletion.has_secrets = true;
    }
    if deletion.needs.len() < LISTED_MAX {
        deletion
            .needs
            .extend(kinds::release(key, object.manifest.as_ref()).map(|it| release_tag(&it)));
    }

    let Some(manifest) = &object.manifest else { return };
    deletion.serves.extend(kinds::served_namespaces(manifest));
    if key.resource == registry::CLAIMS {
        deletion.claims.insert(object.key.clone(), manifest.volume_name());
    }

    deletion.has_pods |= manifest.has_pods();
    let is_workload = manifest.has_pods() || key.definition().is_some();
    if is_workload && deletion.workloads.len() + deletion.needs.len() < LISTED_MAX {
        deletion.workloads.insert(object.key.clone());
        deletion.needs.insert(owner_tag(&manifest.object_type, key.name));
        deletion.needs.extend(manifest.references());
    }
}
