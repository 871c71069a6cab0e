//! Makes all decisions of the leader about the rollout record and the registered workers. It does
//! no I/O, and takes the time as an argument.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::rules::{failures, missed};
use super::sequencing::{self, Stopwatch, WaitTimes};
use crate::rollout::board::agent::DAILY;
use crate::rollout::record::action::RolloutAction;
use crate::rollout::record::node_names::is_node_of_another_board;
use crate::rollout::record::plan::{
    PassScope, RegisteredWorkers, Rollout, RolloutPlan, WorkerNode,
};
use crate::rollout::record::timeouts::Timeouts;
use crate::rollout::record::view::{RolloutBoard, RolloutView};
use k3s_server_k3s::release::K3sVersion;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    Silent,
    Hung,
    /// The board has a problem, or is in its step.
    Unsettled,
    Healthy,
}

impl Presence {
    fn of(board: &RolloutBoard, view: &RolloutView) -> Self {
        let in_step = view.rollout.as_ref().and_then(Rollout::current_node) == Some(&board.name);
        match &board.state {
            None => Self::Silent,
            Some(state) if state.is_job_hung => Self::Hung,
            Some(state) if in_step || state.unhealthy_reason().is_some() => Self::Unsettled,
            Some(_) => Self::Healthy,
        }
    }
}

/// The timers behind the leader's decisions. A restart resets them, which only delays a decision.
#[derive(Debug)]
pub struct Leader {
    timeouts: Timeouts,
    stopwatch: Stopwatch,
    /// Each board's presence, and the time at which it began.
    presence: BTreeMap<String, (Presence, Instant)>,
    /// The time at which each board was last seen in a rollout that renews its certificates.
    renewed: BTreeMap<String, Instant>,
}

impl Leader {
    pub fn new(step_timeout: Duration) -> Self {
        Self {
            timeouts: Timeouts::new(step_timeout),
            stopwatch: Stopwatch::default(),
            presence: BTreeMap::new(),
            renewed: BTreeMap::new(),
        }
    }

    /// Updates the timers of the boards. Every server does this, because leadership moves during a
    /// rollout.
    pub fn observe(&mut self, view: &RolloutView, now: Instant) {
        let before = std::mem::take(&mut self.presence);
        for board in &view.boards {
            let presence = Presence::of(board, view);
            let since = match before.get(&board.name) {
                Some((earlier, since)) if *earlier == presence => *since,
                Some(_) | None => now,
            };
            self.presence.insert(board.name.clone(), (presence, since));
        }

        let steps = view
            .rollout
            .as_ref()
            .filter(|it| it.is_active())
            .map(Rollout::remaining)
            .unwrap_or_default();
        for step in steps.iter().filter(|step| step.action == RolloutAction::RenewCertificates) {
            self.renewed.insert(step.board.clone(), now);
        }
    }

    /// Discards the timers of the current step, on a server that is not the leader.
    pub fn step_down(&mut self) {
        self.stopwatch = Stopwatch::default();
    }

    fn has_been(&self, name: &str, wanted: Presence, time: Duration, now: Instant) -> bool {
        self.presence
            .get(name)
            .is_some_and(|(presence, since)| *presence == wanted && now >= *since + time)
    }

    /// Returns the record that the leader should write, if it changes. `new_id` must be a random
    /// number.
    pub fn decide(
        &mut self,
        record: Option<&Rollout>,
        revision: i64,
        view: &RolloutView,
        now: Instant,
        new_id: u64,
    ) -> Option<Rollout> {
        let mut plans = Vec::from_iter(self.renewal_plan(record, view, now));

        if let Some(record) = record {
            let waited = self.wait_times(record, revision, view, now);
            if let Some(next) = sequencing::step(record, view, &waited, &self.timeouts) {
                return Some(next);
            }
            if record.job.is_none() && waited.unchanged < self.timeouts.idle {
                return None;
            }
            if let Some(next) =
                failures::retry(record, view, &waited.absent, waited.unchanged, self.timeouts.step)
            {
                return Some(next);
            }

            // A board first gets time to catch up on the token, without which K3s cannot restart.
            let delay = self.timeouts.absent;
            let mut steady: Vec<&str> = self.presence.keys().map(String::as_str).collect();
            steady.retain(|name| self.has_been(name, Presence::Healthy, delay, now));
            plans.extend(missed::catch_up_plans(record, view, &steady));
        }

        plans.iter().find_map(|plan| sequencing::begin(record, view, plan, new_id).ok())
    }

    fn wait_times(
        &mut self,
        record: &Rollout,
        revision: i64,
        view: &RolloutView,
        now: Instant,
    ) -> WaitTimes {
        let mut waited = self.stopwatch.read(record, revision, view, now);

        for name in self.presence.keys() {
            if self.has_been(name, Presence::Silent, self.timeouts.absent, now)
                || self.has_been(name, Presence::Hung, Duration::ZERO, now)
            {
                waited.absent.insert(name.clone());
            }
            if self.has_been(name, Presence::Healthy, self.timeouts.watch, now) {
                waited.proven.insert(name.clone());
            }
        }
        waited
    }

    /// Returns the plan for the boards whose certificates are due. Each gets one attempt a day, and
    /// none while an earlier renewal has stopped or waits at it.
    fn renewal_plan(
        &self,
        record: Option<&Rollout>,
        view: &RolloutView,
        now: Instant,
    ) -> Option<RolloutPlan> {
        let action = RolloutAction::RenewCertificates;
        let pending: Vec<_> =
            record.into_iter().flat_map(Rollout::unfinished).filter_map(Rollout::step).collect();

        let mut names = Vec::new();
        for RolloutBoard { name, state, .. } in &view.boards {
            let is_due = view.is_healthy(name) && state.as_ref().is_some_and(|it| it.wants_renewal);
            let is_early = self.renewed.get(name).is_some_and(|at| now < *at + DAILY);
            let is_pending =
                pending.iter().any(|step| step.board == *name && step.action == action);
            if is_due && !is_early && !is_pending {
                names.push(name.clone());
            }
        }

        if names.is_empty() {
            return None;
        }
        Some(RolloutPlan::one("certificates", action, PassScope::Boards(names)))
    }

    /// Returns the new record of workers, if it changes. It notes each worker's Node, and forgets a
    /// worker that has become a server, or that is silent and whose Node was deleted.
    ///
    /// `nodes` has all Nodes, with the versions of their kubelets.
    pub fn review_workers(
        &self,
        workers: &RegisteredWorkers,
        view: &RolloutView,
        nodes: &BTreeMap<String, Option<K3sVersion>>,
        now: Instant,
    ) -> Option<RegisteredWorkers> {
        let mut next = workers.clone();

        for name in workers.keys.keys() {
            let node = node_name(name, workers, view);
            let is_deleted = if workers.nodes.contains_key(name) {
                !nodes.contains_key(node)
            } else {
                // A Node that was never recorded may have any name.
                let is_of_another = |node: &String| is_node_of_another_board(node, name, view);
                !nodes.is_empty() && nodes.keys().all(is_of_another)
            };
            let is_silent = self.has_been(name, Presence::Silent, self.timeouts.forget_worker, now);
            let is_server = view.servers().any(|server| server.name == *name);

            if is_server || (is_deleted && is_silent) {
                next.keys.remove(name);
            } else if let Some(k3s) = nodes.get(node) {
                next.nodes.insert(name.clone(), WorkerNode { name: node.to_owned(), k3s: *k3s });
            }
        }

        next.nodes.retain(|name, _| next.keys.contains_key(name));
        if next == *workers { None } else { Some(next) }
    }
}

/// Returns the name of a worker's Node, which differs from its own with `with-node-id`.
pub(crate) fn node_name<'a>(
    worker: &'a str,
    workers: &'a RegisteredWorkers,
    view: &'a RolloutView,
) -> &'a str {
    if let Some(reported) = view.state(worker).and_then(|state| state.facts.node.as_ref()) {
        return reported.as_str();
    }
    workers.nodes.get(worker).map_or(worker, |node| &node.name)
}

#[cfg(test)]
#[path = "decisions_tests.rs"]
mod tests;
