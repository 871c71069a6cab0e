//! Chooses the next step that frees space on a card, and grants or refuses the requests for space.

use std::collections::BTreeMap;

use super::deletable::{self, CardRepository, FirstDayCopy};
use super::notes::PruningNotes;
use super::refusal::{Bound, LargestCopy, Refusal};
use crate::model::card_space::CardSpace;
use crate::model::failure::{VolumeFailure, VolumeFailureKind};
use crate::model::protocol::{PruningStep, PruningTask, UNUSED_PERCENT_MAX, VolumeJob, VolumeTask};
use crate::model::records::{BackupTarget, Repository, SpaceRequest, SpaceStage, VolumeAction};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::changes::VolumeChanges;
use crate::rules::{new_volumes, schedule};
use k3s_server_base::proto::etcdserverpb::TxnRequest;

/// The seconds for which granted space is kept for its backup.
const GRANT_SECONDS: u64 = 3_600;

/// The number of volumes whose records one plan changes, which bounds the size of its transaction.
const DECISIONS_MAX: usize = 16;

/// A server's card as its store has just measured it.
#[derive(Clone, Debug)]
pub struct MeasuredCard {
    pub target: BackupTarget,
    pub space: CardSpace,
    /// The space that each repository takes, by its name.
    pub repositories: BTreeMap<String, u64>,
}

/// The answer to a request for space.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Grant,
    Refuse(VolumeFailure),
    /// The backup is no longer wanted.
    Drop,
}

/// What a store does next for its card.
#[derive(Debug, Default)]
pub struct CardPlan {
    /// The next step for the server's own agent.
    pub job: Option<VolumeJob>,
    /// The names of the volumes whose first-day copies are to be deleted.
    pub forgotten: Vec<String>,
    decisions: BTreeMap<String, Decision>,
}

/// A backup that has asked for space.
struct WaitingBackup<'a> {
    volume: &'a Volume,
    record: &'a Repository,
    request: SpaceRequest,
    /// Whether old generations are deleted for it, and not only first-day copies.
    may_take_history: bool,
}

impl WaitingBackup<'_> {
    /// Returns the space with which it should begin, if that can be had.
    fn desired_bytes(&self) -> u64 {
        if self.may_take_history && self.record.has_failed_with(VolumeFailureKind::Full) {
            // The last attempt has taken more than was measured.
            self.request.bytes.saturating_mul(2)
        } else {
            self.request.bytes
        }
    }
}

/// Whether the space for a backup can be freed.
enum Outlook<'a> {
    Fits,
    TooLarge {
        bound: Bound,
        lacking: u64,
    },
    /// The answer depends on the size of this repository's protected generations.
    Unmeasured(&'a CardRepository<'a>),
}

/// The inputs of one plan.
struct Planner<'a> {
    state: &'a VolumeClusterState,
    card: &'a MeasuredCard,
    notes: &'a PruningNotes,
    first_day_copies: Vec<FirstDayCopy<'a>>,
    /// The other repositories that may give up space, the largest first.
    repositories: Vec<CardRepository<'a>>,
}

/// Returns what the store of a card does next.
pub fn plan(state: &VolumeClusterState, card: &MeasuredCard, notes: &PruningNotes) -> CardPlan {
    let mut plan = CardPlan::default();
    let mut waiting = Vec::new();
    let mut granted_bytes = 0;
    let mut is_grant_being_used = false;

    for backup in requests(state, &card.target) {
        let WaitingBackup { volume, record, request, .. } = backup;
        match request.stage {
            SpaceStage::Waiting if is_wanted(state, volume) => waiting.push(backup),
            SpaceStage::Waiting => plan.decide(volume, Decision::Drop),
            SpaceStage::Granted if deletable::may_be_copied_now(state, volume, &card.target) => {
                is_grant_being_used = true;
            }
            SpaceStage::Granted if state.now.abs_diff(record.attempted_at) < GRANT_SECONDS => {
                granted_bytes = request.bytes.saturating_add(granted_bytes);
            }
            SpaceStage::Refused if request.bytes <= card.space.usable() => {
                if schedule::has_no_usable_card(state, volume) {
                    plan.decide(volume, Decision::Grant);
                }
            }
            SpaceStage::Granted | SpaceStage::Refused => {}
        }
    }

    // The records do not show how much a running backup has written, so the others wait for it.
    if is_grant_being_used {
        waiting.clear();
    }
    if !waiting.is_empty() || overuse(state, card) > 0 {
        waiting.sort_by_key(|backup| (!backup.may_take_history, backup.request.bytes));
        Planner::new(state, card, notes, &waiting).fill(&mut plan, &waiting, granted_bytes);
    }
    plan
}

fn requests<'a>(state: &'a VolumeClusterState, card: &BackupTarget) -> Vec<WaitingBackup<'a>> {
    let mut requests = Vec::new();
    for volume in state.volumes.values() {
        if let Some(record) = state.record(&volume.name).repository(card)
            && let Some(request) = record.space_request
        {
            let is_deleted_while_new =
                volume.awaits_last_copy() && new_volumes::is_new(state, volume);
            let may_take_history = !is_deleted_while_new;
            requests.push(WaitingBackup { volume, record, request, may_take_history });
        }
    }
    requests
}

fn is_wanted(state: &VolumeClusterState, volume: &Volume) -> bool {
    let is_requested = state.record(&volume.name).pending(state.now).is_some();
    volume.exclusion.is_none() && (state.is_enabled() || is_requested)
}

/// Returns the bytes that the copies have to give back although no backup asks for any. After
/// `volume disable` they stay as they are.
fn overuse(state: &VolumeClusterState, card: &MeasuredCard) -> u64 {
    if state.is_enabled() { card.space.overuse() } else { 0 }
}

impl<'a> Planner<'a> {
    fn new(
        state: &'a VolumeClusterState,
        card: &'a MeasuredCard,
        notes: &'a PruningNotes,
        waiting: &[WaitingBackup<'_>],
    ) -> Self {
        let negligible = card.space.negligible();
        let mut sizes = Vec::new();
        for (name, bytes) in &card.repositories {
            if notes.failure(name, state.now).is_none() {
                sizes.push((name.as_str(), *bytes));
            }
        }
        let first_day_copies =
            deletable::first_day_copies(state, &card.target, sizes.iter().copied(), negligible);

        let is_waiting = |name: &str| waiting.iter().any(|backup| backup.volume.name == name);
        sizes.retain(|&(name, bytes)| bytes >= negligible || is_waiting(name));
        let repositories = deletable::repositories(state, &card.target, sizes.into_iter());
        Self { state, card, notes, first_day_copies, repositories }
    }

    /// Adds the decisions on the waiting backups, and the next step.
    fn fill(&self, plan: &mut CardPlan, waiting: &[WaitingBackup<'a>], granted_bytes: u64) {
        let mut accepted = Vec::new();
        let mut needed = granted_bytes;
        let mut desired = granted_bytes;

        for backup in waiting {
            match self.outlook(backup, needed.saturating_add(backup.request.bytes)) {
                Outlook::Fits => {
                    needed += backup.request.bytes;
                    desired = desired.saturating_add(backup.desired_bytes());
                    accepted.push(backup);
                }
                Outlook::TooLarge { bound, lacking } => {
                    let failure = self.refusal(backup, bound, lacking).failure(self.state);
                    plan.decide(backup.volume, Decision::Refuse(failure));
                }
                Outlook::Unmeasured(repository) => {
                    plan.job = self.job(repository);
                    return;
                }
            }
        }

        let for_backups = if accepted.is_empty() { 0 } else { self.card.space.lacking(desired) };
        let shortage = for_backups.max(overuse(self.state, self.card));
        if shortage > 0 && !self.first_day_copies.is_empty() {
            // This orders nothing if the store has yet to delete what an earlier plan has ordered.
            plan.forgotten = self.first_day_copies_for(shortage);
            return;
        }
        if shortage > 0
            && let Some(source) = self.source(&accepted, needed)
        {
            plan.job = self.job(source);
            return;
        }

        for backup in accepted {
            plan.decide(backup.volume, self.final_decision(backup));
        }
    }

    /// Returns the names of the first-day copies whose deletion still has to be ordered to free
    /// `shortage` bytes.
    fn first_day_copies_for(&self, shortage: u64) -> Vec<String> {
        let mut names = Vec::new();
        let mut freed = 0;
        for copy in &self.first_day_copies {
            if freed >= shortage || names.len() == DECISIONS_MAX {
                break;
            }
            freed += copy.bytes;
            if !copy.is_forgotten {
                names.push(copy.name.to_owned());
            }
        }
        names
    }

    /// Returns the repository that gives up space next, if any can. The accepted backups need
    /// `needed` bytes.
    fn source(&self, accepted: &[&WaitingBackup<'_>], needed: u64) -> Option<&CardRepository<'_>> {
        // A repository that is not measured counts with all its size, so its next step measures it.
        let history = |it: &&CardRepository<'_>| self.excess(it).unwrap_or(it.bytes);
        let candidates = self.repositories.iter().filter(|it| self.is_worth_pruning(it));
        let with_most_history = candidates.max_by_key(history);
        if with_most_history.is_some() || self.card.space.lacking(needed) == 0 {
            return with_most_history;
        }

        self.repositories.iter().find(|repository| {
            let is_own = accepted.iter().any(|backup| backup.volume.name == repository.name);
            is_own && self.can_shrink(repository)
        })
    }

    /// Decides on an accepted request when nothing more is freed.
    fn final_decision(&self, backup: &WaitingBackup<'a>) -> Decision {
        let space = self.card.space;
        let bytes = backup.request.bytes;
        if bytes <= space.usable() {
            return Decision::Grant;
        }

        let bound = if space.lacking_in_limit(bytes) > 0 { Bound::Limit } else { Bound::Reserve };
        Decision::Refuse(self.refusal(backup, bound, space.lacking(bytes)).failure(self.state))
    }

    /// Returns whether `added` bytes can be made to fit for a backup.
    fn outlook(&self, backup: &WaitingBackup<'_>, added: u64) -> Outlook<'_> {
        let space = self.card.space;
        let in_limit = space.lacking_in_limit(added);
        let lacking = space.lacking(added);

        let mut freeable = self.first_day_copies.iter().map(|copy| copy.bytes).sum();
        // No measurement helps a backup that would not even fit without any other copy.
        let is_hopeless = lacking > space.copies;
        for repository in &self.repositories {
            if freeable >= lacking || is_hopeless || !backup.may_take_history {
                break;
            }
            let estimate = if repository.name == backup.volume.name {
                self.excess(repository)
            } else {
                self.freeable_for_other(repository, lacking)
            };
            match estimate {
                Some(bytes) => freeable += bytes,
                None => return Outlook::Unmeasured(repository),
            }
        }

        if freeable < lacking {
            let most = if is_hopeless { space.copies } else { freeable };
            let bound = if most < in_limit { Bound::Limit } else { Bound::Reserve };
            return Outlook::TooLarge { bound, lacking: lacking - freeable };
        }
        Outlook::Fits
    }

    fn can_shrink(&self, repository: &CardRepository<'_>) -> bool {
        let space = self.card.space;
        let can_delete =
            !repository.spare.is_empty() && !self.notes.is_deletion_futile(repository, space);
        can_delete || !self.notes.is_pruned(repository, space)
    }

    /// Returns the most that a repository can free, or `None` if it has to be measured first.
    fn excess(&self, repository: &CardRepository<'_>) -> Option<u64> {
        if !self.can_shrink(repository) {
            return Some(0);
        }
        Some(repository.bytes.saturating_sub(self.notes.protected_bytes(repository)?))
    }

    /// Returns whether a repository gives up space for other volumes and for the card, or may.
    fn is_worth_pruning(&self, repository: &CardRepository<'_>) -> bool {
        let negligible = self.card.space.negligible();
        repository.bytes >= negligible
            && self.excess(repository).is_none_or(|bytes| bytes >= negligible)
    }

    /// Returns the bytes that a repository frees for another volume's backup which lacks so many,
    /// or `None` if it has to be measured.
    fn freeable_for_other(&self, repository: &CardRepository<'_>, lacking: u64) -> Option<u64> {
        if !self.is_worth_pruning(repository) {
            return Some(0);
        }
        // A cautious estimate must not cost a small volume its backups.
        if lacking < self.card.space.negligible() {
            return self.excess(repository);
        }

        // Another volume must not lose its generations in vain, so this assumes that its packs keep
        // all the unused data that a pruning tolerates.
        let protected = self.notes.protected_bytes(repository)?;
        let tolerated = protected * UNUSED_PERCENT_MAX / (100 - UNUSED_PERCENT_MAX);
        Some(self.excess(repository)?.saturating_sub(tolerated))
    }

    /// Returns the next step on a repository, or `None` while that has to wait. Unused data goes
    /// before any generation does.
    fn job(&self, repository: &CardRepository<'_>) -> Option<VolumeJob> {
        let Self { state, card, notes, .. } = self;
        if deletable::is_in_use(state, repository.name, &card.target)
            || notes.awaits_first_retry(repository.name, state.now)
        {
            return None;
        }

        let step = if notes.protected_bytes(repository).is_none() {
            PruningStep::Measure(repository.protected.clone())
        } else if notes.is_pruned(repository, card.space) {
            PruningStep::Delete(repository.spare.first()?.clone())
        } else {
            PruningStep::RemoveUnusedData
        };
        let task = PruningTask {
            target: card.target.clone(),
            step,
            listing: repository.record.listing.clone(),
            attempted_at: repository.record.attempted_at,
            repository_bytes: repository.bytes,
            repack_bytes: card.space.repack_allowance(),
        };
        Some(VolumeJob {
            volume: repository.name.to_owned(),
            claim: state.record(repository.name).claim.clone(),
            time: state.now,
            store: state.store_of(&card.target).ok(),
            node: state.surveyor_of(&card.target)?.node.clone(),
            task: VolumeTask::FreeSpace(task),
            ..VolumeJob::default()
        })
    }

    /// Returns the repository that takes the most of the card, unless all are small.
    fn largest_copy(&self) -> Option<LargestCopy<'a>> {
        let (name, &bytes) = self.card.repositories.iter().max_by_key(|(_, bytes)| **bytes)?;
        if bytes < self.card.space.negligible() {
            return None;
        }

        let repository = self.repositories.iter().find(|repository| repository.name == name);
        let protected_bytes = repository.and_then(|it| self.notes.protected_bytes(it));
        Some(LargestCopy { name, bytes, protected_bytes: protected_bytes.unwrap_or(bytes) })
    }

    fn refusal(&self, backup: &WaitingBackup<'a>, bound: Bound, lacking: u64) -> Refusal<'a> {
        let Self { state, card, notes, .. } = *self;
        Refusal {
            volume: backup.volume,
            card: &card.target,
            space: card.space,
            bound,
            needed: backup.request.bytes,
            lacking,
            largest: self.largest_copy(),
            pruning_failure: card.repositories.keys().find_map(|it| notes.failure(it, state.now)),
        }
    }
}

impl CardPlan {
    fn decide(&mut self, volume: &Volume, decision: Decision) {
        if self.decisions.len() < DECISIONS_MAX {
            self.decisions.insert(volume.name.clone(), decision);
        }
    }

    /// Returns the names of the volumes whose backups it refuses, each with the reason.
    pub fn refusals(&self) -> impl Iterator<Item = (&String, &VolumeFailure)> {
        self.decisions.iter().filter_map(|(name, decision)| match decision {
            Decision::Refuse(failure) => Some((name, failure)),
            Decision::Grant | Decision::Drop => None,
        })
    }

    /// Returns the transaction that records the decisions on the requests for space on a card, and
    /// the orders to delete first-day copies.
    pub fn transaction(&self, state: &VolumeClusterState, card: &BackupTarget) -> TxnRequest {
        let mut changes = VolumeChanges::to(state);
        for name in &self.forgotten {
            let repository = changes.record(name).repository_mut(card);
            let ids = repository.generations.iter().map(|generation| generation.id.clone());
            repository.forgotten = Some(ids.collect());
        }

        for (name, decision) in &self.decisions {
            let record = changes.record(name);
            let repository = record.repository_mut(card);
            let bytes = repository.space_request.map_or(0, |request| request.bytes);

            repository.space_request = match decision {
                Decision::Grant => Some(SpaceRequest { bytes, stage: SpaceStage::Granted }),
                Decision::Refuse(_) => Some(SpaceRequest { bytes, stage: SpaceStage::Refused }),
                Decision::Drop => None,
            };
            let Decision::Refuse(failure) = decision else { continue };

            repository.failures += 1;
            repository.failure = Some(failure.clone());
            if let Some(request) = &mut record.request
                && request.outcome.is_none()
                && matches!(&request.action, VolumeAction::Backup { target, .. } if target == card)
            {
                request.outcome = Some(Err(failure.clone()));
            }
        }
        changes.into_transaction()
    }
}
