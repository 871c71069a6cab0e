//! Decides which recorded deletions belong to one app. Every function is pure.

use std::collections::BTreeMap;

use k3s_server_k3s::objects::references::refers_to;

use super::format::{Deletion, release_tag};

/// The seconds without a deleted object after which a deletion has ended.
pub const PAUSE_MAX: u64 = 60;

/// The seconds by which the deletion of an object that names its app may precede or follow that of
/// the app. A `HelmChart` is deleted only after a Job has uninstalled its release.
const NAMED_DISTANCE_MAX: u64 = 600;

/// A deletion with the later ones that removed what it had left behind, such as the claims of a
/// StatefulSet. The earliest comes first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletionGroup(Vec<Deletion>);

impl DeletionGroup {
    /// Returns the groups of these deletions, in the order in which they have ended.
    pub fn all(mut deletions: Vec<Deletion>) -> Vec<Self> {
        deletions.sort_by_key(|deletion| deletion.id);
        let mut groups = Vec::<Vec<Deletion>>::new();
        let mut group_of = BTreeMap::new();

        for deletion in deletions {
            let mut parts = Vec::new();
            // A deletion with workloads is another app, which only shares an object with the first.
            if deletion.workloads.is_empty() {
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
        groups.into_iter().filter(|parts| !parts.is_empty()).map(Self).collect()
    }

    pub fn parts(&self) -> &[Deletion] {
        &self.0
    }

    pub fn first(&self) -> &Deletion {
        &self.0[0]
    }

    pub fn namespace(&self) -> &str {
        &self.first().namespace
    }

    /// Returns the number by which the operator selects the group.
    pub fn id(&self) -> i64 {
        self.first().id
    }

    pub fn contains(&self, id: i64) -> bool {
        self.0.iter().any(|part| part.id == id)
    }

    /// Returns whether it has a claim, or something that runs pods.
    pub fn is_app(&self) -> bool {
        self.0.iter().any(|part| part.has_pods || !part.claims.is_empty())
    }

    pub fn has_workloads(&self) -> bool {
        self.0.iter().any(|part| !part.workloads.is_empty())
    }

    /// Returns whether it began with a `helm uninstall`.
    pub fn is_uninstall(&self) -> bool {
        self.first().has_release && self.first().terminating_namespace.is_none()
    }

    /// Returns whether it has an object of a Helm release.
    pub fn has_release(&self, release: &str) -> bool {
        self.0.iter().any(|part| part.needs.contains(&release_tag(release)))
    }

    /// Returns the revision at which `undelete` last began to bring the whole group back.
    pub fn undeleted_at(&self) -> Option<i64> {
        self.0.iter().map(|part| part.undeleted_at).min().flatten()
    }

    pub fn volumes(&self) -> impl Iterator<Item = &String> {
        self.0.iter().flat_map(Deletion::volumes)
    }

    pub fn needs(&self) -> impl Iterator<Item = &String> {
        self.0.iter().flat_map(|part| &part.needs)
    }

    /// Returns whether it has a claim that a reference means.
    pub fn has_claim(&self, reference: &str) -> bool {
        self.0.iter().flat_map(|part| part.claims.keys()).any(|key| refers_to(reference, key))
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
        self.0.iter().any(|part| {
            other.began_at <= part.ended_at.saturating_add_unsigned(seconds)
                && part.began_at <= other.ended_at.saturating_add_unsigned(seconds)
        })
    }
}
