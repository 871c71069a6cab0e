//! Decides how a command's reservation of boards changes. Every function is pure.
//!
//! A command needs a board several times, for a survey and for each of its requests. Without a
//! reservation, the board could begin a backup of hours in between, while an app is stopped.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::records::{Reservation, START_TIMEOUT, SurveyRequest};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::changes::HOLD_TIMEOUT;
use crate::rules::restore::plan::{RestorePlan, RestoreStep};
use crate::rules::survey;

/// The seconds after which a command renews its reservation.
const RENEW_AFTER: u64 = HOLD_TIMEOUT / 4;

/// The purpose of a reservation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReservedFor {
    /// Backups of apps that keep running.
    Backup,
    /// Work that apps wait for.
    StoppedApps,
    /// The last backups after a drain, during which the command renews nothing.
    Drain,
}

/// The nodes that a command needs, and the volumes that it is about.
#[derive(Clone, Default)]
pub(super) struct NeededBoards {
    pub(super) nodes: BTreeSet<String>,
    pub(super) volumes: BTreeSet<String>,
}

impl NeededBoards {
    /// Returns these volumes with their nodes.
    pub(super) fn of<'a>(
        state: &VolumeClusterState,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Self {
        let mut needed = Self::default();
        for volume in names.into_iter().filter_map(|name| state.volumes.get(name)) {
            needed.add(volume);
        }
        needed
    }

    fn add(&mut self, volume: &Volume) {
        self.nodes.insert(volume.node.clone());
        self.volumes.insert(volume.name.clone());
    }

    /// Adds the boards that carry out a plan, if it has any step.
    pub(super) fn add_plan(&mut self, state: &VolumeClusterState, plan: &RestorePlan) {
        let mut names = Vec::new();
        for step in &plan.steps {
            names.extend(plan.destinations.keys());
            self.nodes.extend(plan.destinations.values().cloned());
            match step {
                RestoreStep::Stop(_) => {}
                RestoreStep::LastCopy(sources) => names.extend(sources),
                RestoreStep::Restore(orders) => {
                    self.nodes.extend(orders.iter().map(|(_, order)| order.node.clone()));
                }
            }
        }
        self.extend(&Self::of(state, names));
    }

    pub(super) fn extend(&mut self, other: &Self) {
        self.nodes.extend(other.nodes.iter().cloned());
        self.volumes.extend(other.volumes.iter().cloned());
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        self.nodes.is_superset(&other.nodes) && self.volumes.is_superset(&other.volumes)
    }
}

/// The reservation of the running command.
#[derive(Clone)]
pub(super) struct OwnReservation {
    pub(super) id: u64,
    pub(super) needed: NeededBoards,
    purpose: ReservedFor,
    /// The serial of the first survey request after each node was reserved.
    first_serials: BTreeMap<String, u64>,
}

impl OwnReservation {
    /// Returns a reservation of no board.
    pub(super) fn new(id: u64) -> Self {
        let needed = NeededBoards::default();
        Self { id, needed, purpose: ReservedFor::Backup, first_serials: BTreeMap::new() }
    }

    /// Returns the reservation of these boards in place of the present ones.
    pub(super) fn changed_to(
        &self,
        needed: &NeededBoards,
        purpose: ReservedFor,
        request: &SurveyRequest,
    ) -> Self {
        let mut first_serials = BTreeMap::new();
        for node in &needed.nodes {
            let serial = self.first_serials.get(node).copied().unwrap_or(request.serial + 1);
            first_serials.insert(node.clone(), serial);
        }
        Self { id: self.id, needed: needed.clone(), purpose, first_serials }
    }

    /// Returns whether a node has made a survey since it was reserved. Its agent has then ended the
    /// job from before.
    pub(super) fn is_confirmed_by(&self, state: &VolumeClusterState, node: &str) -> bool {
        match (state.board_of(node), self.first_serials.get(node)) {
            (Some(board), Some(serial)) => !survey::is_awaited(state, board, *serial),
            _ => true,
        }
    }

    /// Returns whether the reservation has to be stored again. One that another command has
    /// replaced stays away. It lapses while a move waits for a board that is off, because the app
    /// may run again meanwhile, and then needs its backups.
    pub(super) fn needs_renewal(&self, state: &VolumeClusterState) -> bool {
        let mut orders =
            self.needed.volumes.iter().filter_map(|it| state.record(it).pending_restore(state.now));
        if orders.any(|order| !state.is_up(&order.node)) {
            return false;
        }

        let stored = state.survey_request.reservations.iter().find(|it| it.id == self.id);
        stored.is_some_and(|stored| state.now.abs_diff(stored.renewed_at) > RENEW_AFTER)
    }

    /// Returns the record with this reservation, and without those that have lapsed or that it
    /// replaces.
    pub(super) fn added_to(&self, request: &SurveyRequest, now: i64) -> SurveyRequest {
        let own = Reservation {
            id: self.id,
            nodes: self.needed.nodes.clone(),
            volumes: self.needed.volumes.clone(),
            has_priority: self.purpose != ReservedFor::Backup,
            renewed_at: now,
            seconds: if self.purpose == ReservedFor::Drain { START_TIMEOUT } else { HOLD_TIMEOUT },
        };

        let mut request = request.clone();
        request
            .reservations
            .retain(|it| it.id == own.id || (it.is_valid(now) && !replaces(&own, it)));
        match request.reservations.iter_mut().find(|it| it.id == own.id) {
            Some(stored) => *stored = own,
            None => request.reservations.push(own),
        }
        request
    }

    /// Returns the record without this reservation.
    pub(super) fn removed_from(&self, request: &SurveyRequest) -> SurveyRequest {
        let mut request = request.clone();
        request.reservations.retain(|reservation| reservation.id != self.id);
        request
    }
}

/// Returns whether a reservation takes the place of another one, so that a repeated command does
/// not wait for the one that the operator has interrupted.
fn replaces(new: &Reservation, old: &Reservation) -> bool {
    !new.volumes.is_disjoint(&old.volumes) && (new.has_priority || !old.has_priority)
}
