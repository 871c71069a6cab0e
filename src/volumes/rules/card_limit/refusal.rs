//! Words the failure of a backup for which a card has no space, and its fix.

use crate::model::annotations::EXCLUDE;
use crate::model::card_space::{CardSpace, PRUNE_IMAGES, RESERVE_PERCENT};
use crate::model::failure::{SECOND_TARGET_STEPS, VolumeFailure, VolumeFailureKind};
use crate::model::records::BackupTarget;
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::old_copies::{self, OldData};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{one_line, size};

/// The rule that a backup would break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bound {
    Limit,
    Reserve,
}

/// The repository that takes the most space on a card.
#[derive(Clone, Copy)]
pub(super) struct LargestCopy<'a> {
    /// The name of its volume.
    pub(super) name: &'a str,
    pub(super) bytes: u64,
    /// The part of `bytes` that the card does not delete by itself.
    pub(super) protected_bytes: u64,
}

impl LargestCopy<'_> {
    fn describe(self, state: &VolumeClusterState) -> String {
        let owner = match state.volumes.get(self.name) {
            Some(volume) => volume.label().to_owned(),
            None => {
                format!("the deleted volume {} of {}", self.name, state.record(self.name).claim)
            }
        };
        format!("the copies of {owner} take the most there, {}", size(self.bytes))
    }
}

/// A backup that does not fit, even without the generations that could be deleted for it.
pub(super) struct Refusal<'a> {
    pub(super) volume: &'a Volume,
    pub(super) card: &'a BackupTarget,
    pub(super) space: CardSpace,
    pub(super) bound: Bound,
    /// The bytes that the backup would add.
    pub(super) needed: u64,
    /// The bytes that would still be lacking.
    pub(super) lacking: u64,
    pub(super) largest: Option<LargestCopy<'a>>,
    /// The reason why old generations could not be deleted, if that has failed.
    pub(super) pruning_failure: Option<&'a str>,
}

impl Refusal<'_> {
    pub(super) fn failure(&self, state: &VolumeClusterState) -> VolumeFailure {
        let failure = VolumeFailureKind::TooLarge.because(self.message(state));
        failure.with_fix(fix_steps::numbered(self.steps(state)))
    }

    fn message(&self, state: &VolumeClusterState) -> String {
        let Self { card, space, .. } = self;
        let limit = size(space.limit());
        let needed = size(self.needed);

        let cause = match self.bound {
            // The board stops measuring at the limit.
            Bound::Limit if self.needed > space.limit() => {
                format!("its new data exceeds the {limit} that all copies on {card} may take")
            }
            Bound::Limit => format!(
                "its {needed} of new data do not fit into the {limit} that all copies on {card} \
                 may take, beside the copies that must stay"
            ),
            Bound::Reserve => format!(
                "its {needed} of new data do not fit on the card of {card}, which has {} free and \
                 must keep {RESERVE_PERCENT} %",
                size(space.free)
            ),
        };

        let mut parts = vec![cause];
        parts.extend(self.largest.map(|largest| largest.describe(state)));
        if let Some(failure) = self.pruning_failure {
            parts.push(format!("{card} cannot delete old generations: {failure}"));
        }
        parts.join("; ")
    }

    fn steps(&self, state: &VolumeClusterState) -> Vec<String> {
        let Self { volume, card, .. } = self;
        let repeat = format!("`k3s-server volume backup {}`", volume.label());
        let [to_disk, to_bucket] = SECOND_TARGET_STEPS;

        let mut steps = Vec::new();
        if self.old_bytes(state) >= self.lacking {
            steps.push(format!(
                "delete old copies with `k3s-server volume forget --all`, and run {repeat}"
            ));
            steps.push(format!("or {to_disk}"));
        } else {
            steps.push(to_disk.to_owned());
        }
        steps.push(to_bucket.to_owned());

        if self.bound == Bound::Reserve {
            let lacking = size(self.lacking);
            steps.push(format!(
                "or free {lacking} on the card of {card}, where `{PRUNE_IMAGES}` deletes unused \
                 images, and run {repeat}"
            ));
        }
        steps.push(format!(
            "or leave out large directories with `kubectl annotate --overwrite {} \
             {EXCLUDE}=PATHS`, and run {repeat}",
            one_line(&volume.annotated_object)
        ));
        steps.push(format!("or do without a copy of it: `{}`", volume.exclusion_command()));

        if let Some(other) = self.larger_volume(state) {
            let label = other.label();
            steps.push(format!(
                "or do without copies of {label}: run `{}`, then `k3s-server volume forget \
                 {label}`, which deletes all its copies, and then {repeat}",
                other.exclusion_command()
            ));
        }
        steps
    }

    /// Returns the other volume that takes the most, if this backup would fit without its copies.
    fn larger_volume<'a>(&self, state: &'a VolumeClusterState) -> Option<&'a Volume> {
        // That volume would lose its copies on the second target too.
        if state.second_target().is_some() {
            return None;
        }

        let LargestCopy { name, protected_bytes, .. } = self.largest?;
        let is_other = name != self.volume.name && state.gets_new_copies(name);
        if is_other && protected_bytes >= self.lacking { state.volumes.get(name) } else { None }
    }

    /// Returns the bytes that `volume forget --all` would free for this backup.
    fn old_bytes(&self, state: &VolumeClusterState) -> u64 {
        let mut bytes = 0;
        for copy in old_copies::freeable(state) {
            // A renamed directory takes space on the card, but none of the limit.
            let counts =
                self.bound == Bound::Reserve || matches!(copy.data, OldData::Generations(..));
            if counts && copy.is_on(state, self.card) {
                bytes += copy.bytes;
            }
        }
        bytes
    }
}
