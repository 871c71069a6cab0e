//! Decides which recorded deletions belong to one app. Every function is pure.

use std::collections::{BTreeMap, BTreeSet};

use k3s_server_k3s::objects::references::refers_to;
use k3s_server_k3s::objects::registry::RegistryKey;

use super::format::{Deletion, release_tag};

/// The seconds without a deleted object after which a deletion has ended.
pub const PAUSE_MAX: u64 = 60;

/// The seconds by which the deletion of an object that names its app may precede or follow that of
/// the app. A `HelmChart` is deleted only after a Job has uninstalled its release.
const NAMED_DISTANCE_MAX: u64 = 600;

/// The number of similar deletions from which they count as the routine of a program.
pub const ROUTINE_MIN: usize = 20;

/// What similar deletions have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pattern<'a> {
    /// The namespace, unless they have only custom resources. An add-on deletes those everywhere.
    namespace: Option<&'a str>,
    /// The resources of the objects that their summaries name.
    resources: BTreeSet<&'a str>,
    has_secrets: bool,
    has_only_owned: bool,
}

impl<'a> Pattern<'a> {
    fn of(parts: &'a [Deletion]) -> Self {
        let keys = parts
            .iter()
            .flat_map(|part| part.examples.iter().chain(&part.workloads).chain(part.claims.keys()));
        let keys: Vec<_> = keys.filter_map(|key| RegistryKey::parse(key)).collect();
        let has_secrets = parts.iter().any(|part| part.has_secrets);
        let has_built_in = has_secrets || keys.iter().any(|key| key.definition().is_none());

        Self {
            namespace: if has_built_in { Some(&parts[0].namespace) } else { None },
            resources: keys.iter().map(|key| key.resource).collect(),
            has_secrets,
            has_only_owned: parts.iter().all(|part| part.has_only_owned),
        }
    }
}

/// A deletion with the later ones that removed what it had left behind, such as the claims of a
/// StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletionGroup {
    /// The deletions, the earliest first.
    parts: Vec<Deletion>,
    /// The number of later groups with the same [`Pattern`].
    repetitions: usize,
    is_routine: bool,
}

impl DeletionGroup {
    /// Returns the groups of these deletions, in the order in which they have ended.
    pub fn all(mut deletions: Vec<Deletion>) -> Vec<Self> {
        deletions.sort_by_key(|deletion| deletion.id);
        let mut groups = Vec::<Vec<Deletion>>::new();
        let mut group_of = BTreeMap::new();

        for deletion in deletions {
            let mut parts = Vec::new();
            // A deletion with pods is another app, which only shares an object with the first.
            if !deletion.has_pods {
                for &id in &deletion.follows {
                    if let Some(&index) = group_of.get(&(deletion.namespace.clone(), id)) {
                        parts.append(&mut groups[index]);
                    }
                }
            }
            parts.push(deletion);
            parts.sort_by_key(|part| part.id);

            for part in &parts {
                group_of.insert((part.namespace.clone(), part.id), groups.len());
            }
            groups.push(parts);
        }
        groups.retain(|parts| !parts.is_empty());
        Self::with_repetitions(groups)
    }

    fn with_repetitions(groups: Vec<Vec<Deletion>>) -> Vec<Self> {
        let mut positions = BTreeMap::<_, Vec<_>>::new();
        for (position, parts) in groups.iter().enumerate() {
            positions.entry(Pattern::of(parts)).or_default().push(position);
        }

        let mut repetitions = vec![0; groups.len()];
        let mut routine = BTreeSet::<usize>::new();
        for (pattern, similar) in positions {
            for (later, &position) in similar.iter().rev().enumerate() {
                repetitions[position] = later;
            }
            let may_be_of_add_on = pattern.namespace.is_none() || pattern.has_only_owned;
            if may_be_of_add_on && similar.len() >= ROUTINE_MIN {
                routine.extend(similar);
            }
        }

        let group = |(position, parts)| Self {
            parts,
            repetitions: repetitions[position],
            is_routine: routine.contains(&position),
        };
        groups.into_iter().enumerate().map(group).collect()
    }

    /// Returns the number of later deletions of the same resources.
    pub const fn repetitions(&self) -> usize {
        self.repetitions
    }

    /// Returns whether it is one of many similar deletions that have only custom resources, or only
    /// objects with an owner.
    pub const fn is_routine(&self) -> bool {
        self.is_routine
    }

    pub fn parts(&self) -> &[Deletion] {
        &self.parts
    }

    pub fn first(&self) -> &Deletion {
        &self.parts[0]
    }

    pub fn namespace(&self) -> &str {
        &self.first().namespace
    }

    /// Returns the number by which the operator selects the group.
    pub fn id(&self) -> i64 {
        self.first().id
    }

    pub fn contains(&self, id: i64) -> bool {
        self.parts.iter().any(|part| part.id == id)
    }

    /// Returns the keys of its workloads and claims, or else those of its first objects.
    pub fn main_keys(&self) -> Vec<&String> {
        let parts = self.parts.iter();
        let mut keys: Vec<_> =
            parts.flat_map(|part| part.workloads.iter().chain(part.claims.keys())).collect();
        if keys.is_empty() {
            keys.extend(self.parts.iter().flat_map(|part| &part.examples));
        }
        keys
    }

    /// Returns whether it has a claim, or something that runs pods. The claims that an add-on
    /// deletes all the time are no apps.
    pub fn is_app(&self) -> bool {
        !self.is_routine && self.parts.iter().any(|part| part.has_pods || !part.claims.is_empty())
    }

    pub fn has_workloads(&self) -> bool {
        self.parts.iter().any(|part| !part.workloads.is_empty())
    }

    /// Returns whether it began with a `helm uninstall`.
    pub fn is_uninstall(&self) -> bool {
        self.first().has_release && self.first().terminating_namespace.is_none()
    }

    /// Returns whether it has an object of a Helm release.
    pub fn has_release(&self, release: &str) -> bool {
        self.parts.iter().any(|part| part.needs.contains(&release_tag(release)))
    }

    /// Returns the revision at which `undelete` last began to bring the whole group back.
    pub fn undeleted_at(&self) -> Option<i64> {
        self.parts.iter().map(|part| part.undeleted_at).min().flatten()
    }

    pub fn volumes(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().flat_map(Deletion::volumes)
    }

    pub fn needs(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().flat_map(|part| &part.needs)
    }

    /// Returns whether it has a claim that a reference means.
    pub fn has_claim(&self, reference: &str) -> bool {
        self.parts.iter().flat_map(|part| part.claims.keys()).any(|key| refers_to(reference, key))
    }

    /// Returns whether a deletion outside the namespace may have objects of this app.
    pub fn may_include(&self, other: &Deletion) -> bool {
        if other.serves.contains(self.namespace()) {
            self.is_within(NAMED_DISTANCE_MAX, other)
        } else {
            other.namespace.is_empty() && self.coincides_with(other)
        }
    }

    /// Returns whether another deletion happened without a pause before, during or after this one.
    pub fn coincides_with(&self, other: &Deletion) -> bool {
        self.is_within(PAUSE_MAX, other)
    }

    fn is_within(&self, seconds: u64, other: &Deletion) -> bool {
        self.parts.iter().any(|part| {
            other.began_at <= part.ended_at.saturating_add_unsigned(seconds)
                && part.began_at <= other.ended_at.saturating_add_unsigned(seconds)
        })
    }
}

/// Splits groups, of which the latest comes first, into at most `count` for a list and the rest.
/// The most repeated ones are left out first, so that a routine does not hide a person's deletion.
pub fn least_repeated(
    groups: Vec<&DeletionGroup>,
    count: usize,
) -> (Vec<&DeletionGroup>, Vec<&DeletionGroup>) {
    let mut numbered: Vec<_> = groups.into_iter().enumerate().collect();
    numbered.sort_by_key(|(_, group)| (group.is_routine, group.repetitions));
    let rest = numbered.split_off(count.min(numbered.len()));
    numbered.sort_by_key(|&(position, _)| position);

    let listed = numbered.into_iter().map(|(_, group)| group).collect();
    (listed, rest.into_iter().map(|(_, group)| group).collect())
}
