//! Decides which copies of volumes `--forget --delete-copies` deletes. Every function is pure.

use std::collections::BTreeSet;

use k3s_server_base::fix_steps::quoted;
use k3s_server_base::formatting::one_line;
use k3s_server_base::wrap::hanging;
use k3s_server_volumes::model::repository_names;
use k3s_server_volumes::model::state::VolumeClusterState;
use k3s_server_volumes::rules::choice;
use k3s_server_volumes::rules::old_copies::{self, OldCopy};

/// The copies of the deleted claims of one namespace.
#[derive(Debug, Default)]
pub(crate) struct DeletedCopies {
    pub(crate) deletable: Vec<OldCopy>,
    /// The preview's line for each of `deletable`.
    deletable_lines: Vec<String>,
    /// The preview's line for each volume or copy that stays, with the reason.
    kept_lines: Vec<String>,
}

impl DeletedCopies {
    pub(crate) fn of(state: &VolumeClusterState, namespace: &str) -> Self {
        let in_use = volumes_in_use(state);
        let earlier = state.bound_volumes().flat_map(|it| choice::predecessors(state, it));
        let missed: BTreeSet<_> = earlier.map(|data| data.volume).collect();
        let mut copies = Self::default();

        for name in volumes_of_deleted_claims(state, namespace) {
            let claim = &state.record(&name).claim;
            let volume = repository_names::volume_of_earlier(&name).unwrap_or(&name);

            if in_use.contains(&name) || has_lost_its_volume(state, claim) {
                copies.keep(claim, &format!("the copies of {name}, which an existing claim needs"));
            } else if state.volumes.get(volume).is_some_and(|it| !it.is_being_deleted()) {
                copies.keep(
                    claim,
                    &format!(
                        "the retained volume {volume} with its copies; to delete those, run \
                         `kubectl delete pv {}` first",
                        quoted(volume)
                    ),
                );
            } else {
                for copy in old_copies::of_volume(state, &name) {
                    copies.add(state, copy, &missed);
                }
            }
        }
        copies
    }

    /// Adds a copy. `missed` are the earlier volumes whose data the recreated claims lack.
    fn add(&mut self, state: &VolumeClusterState, copy: OldCopy, missed: &BTreeSet<String>) {
        let claim = &state.record(&copy.volume).claim;
        if copy.is_adopted {
            let reason = format!(
                "{copy}, which another cluster may have made; `k3s-server volume forget {}` \
                 deletes it",
                quoted(&copy.volume)
            );
            return self.keep(claim, &reason);
        }

        let mut text = copy.to_string();
        if copy.is_only_listed(state) {
            text += "; this cluster cannot read it, so its files stay";
        } else if missed.contains(&copy.volume) {
            text += "; the claim was created again, and does NOT have this data";
        }
        self.deletable_lines.push(line(claim, &text));
        self.deletable.push(copy);
    }

    fn keep(&mut self, claim: &str, text: &str) {
        self.kept_lines.push(line(claim, text));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.deletable.is_empty() && self.kept_lines.is_empty()
    }

    pub(crate) const fn keeps_any(&self) -> bool {
        !self.kept_lines.is_empty()
    }

    /// Returns the sections of the preview.
    pub(crate) fn preview(&self) -> Vec<String> {
        if self.is_empty() {
            return vec!["No deleted claim has copies.".to_owned()];
        }

        let mut sections = Vec::new();
        if !self.deletable_lines.is_empty() {
            sections.push(format!("Copies to delete:\n{}", self.deletable_lines.join("\n")));
        }
        if !self.kept_lines.is_empty() {
            sections.push(format!("To keep:\n{}", self.kept_lines.join("\n")));
        }
        sections
    }
}

fn line(claim: &str, text: &str) -> String {
    hanging("  ", &format!("{}: {}", one_line(claim), text.replace(char::is_control, " ")))
}

/// Returns the volumes of a namespace that have a record, and whose claims were deleted.
pub(crate) fn volumes_of_deleted_claims(
    state: &VolumeClusterState,
    namespace: &str,
) -> Vec<String> {
    let prefix = format!("{namespace}/");
    let mut names = Vec::new();

    for (name, (record, _)) in &state.records {
        let volume = repository_names::volume_of_earlier(name).unwrap_or(name);
        let has_claim = state.volumes.get(volume).is_some_and(|it| !it.is_released);
        if record.claim.starts_with(&prefix) && !has_claim {
            names.push(name.clone());
        }
    }
    names
}

/// Returns the volumes whose data a restore of an existing claim may take. That includes the later
/// volumes of a claim after a restore of the datastore.
fn volumes_in_use(state: &VolumeClusterState) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for volume in state.bound_volumes() {
        names.extend(choice::candidates(state, volume).into_iter().map(|data| data.volume));
        if state.record(&volume.name).pending_restore(state.now).is_some() {
            names.extend(state.other_volumes(volume).into_iter().map(str::to_owned));
        }
    }
    names
}

/// Returns whether a claim still exists although its PersistentVolume may have been deleted, so
/// that its copies are its only data.
fn has_lost_its_volume(state: &VolumeClusterState, claim: &str) -> bool {
    state.claims.get(claim).is_some_and(|it| it.is_bound)
        && state.bound_volumes().all(|volume| volume.claim != claim)
}
