//! Runs the product's check around each job, on observations of the boards' true state.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::board::{Board, Change, PodFault, topic_of};
use super::script::{BoardPart, MINUTE, Seconds, Topic};
use super::world::{World, WrongRule};
use crate::rollout::board::network_check::{Network, Peers};
use crate::rollout::step_check::{
    self, AddOnPod, Answer, Baseline, ChangeKind, CheckResult, Observation, PodTrouble,
};
use crate::rollout::{JobTask, Origin, Rollout};

const REPEAT_INTERVAL: Seconds = 5 * MINUTE;

impl World {
    /// Begins the planned crash on a board that lacks this version of apt's updates. The crash
    /// excuses nothing, so the updates must still reach every board without the operator.
    pub(super) fn crash_add_on_elsewhere(&mut self, updating: usize, version: u64) {
        let mut others = (0..self.boards.len()).filter(|at| *at != updating);
        let rollout = self.store.rollout.as_ref();
        let changed = rollout.map(Rollout::changed_boards).unwrap_or_default();
        let lacks_update = |board: &Board| {
            board.on_card[Topic::Updates] < version && !changed.contains(&&*board.name)
        };

        if let Some(at) = others.find(|at| lacks_update(&self.boards[*at]))
            && let Some(length) = self.outside.next_add_on_crash.take()
        {
            self.boards[at].add_on_crashes_until = self.now + length;
        }
    }

    /// Returns the pods of an add-on that runs on every board. A worker sees only its own.
    fn add_on_pods(&self, observer: &Board) -> Vec<AddOnPod> {
        let visible =
            self.boards.iter().filter(|it| !observer.is_worker || it.name == observer.name);
        let crashes =
            |it: &Board| self.now < it.add_on_crashes_until || it.has_broken(BoardPart::AddOn);
        let pod_on = |board: &Board| AddOnPod {
            app: "ingress".to_owned(),
            node: board.name.clone(),
            is_local: board.name == observer.name,
            trouble: crashes(board).then_some(PodTrouble::Crashing),
        };
        visible.map(pod_on).collect()
    }

    /// Returns the other boards that a board and its test pod reach. The fault spares the boards'
    /// own packets.
    fn network(&self, at: usize) -> Network {
        let mut running = BTreeSet::new();
        for (number, board) in (0..).zip(&self.boards) {
            if usize::from(number) != at && board.serves() && !board.is_removed {
                running.insert(IpAddr::from([192, 0, 2, number]));
            }
        }

        let from_pod = if self.wrong_rule == Some(WrongRule::TestsNoPodTraffic) {
            None
        } else if self.boards[at].has_broken(BoardPart::PodNetwork) {
            Some(BTreeSet::new())
        } else {
            Some(running.clone())
        };
        let peers =
            Peers { is_tunnelled: true, from_pod, from_board: Some(running.clone()), running };
        Network { policies: Some(0), peers, ..Network::default() }
    }

    /// Returns the Nodes that the order of a board's job names, and its own.
    fn changed_nodes(&self, at: usize) -> BTreeSet<String> {
        if self.wrong_rule == Some(WrongRule::BlamesEveryAddOn) {
            return self.boards.iter().map(|board| board.name.clone()).collect();
        }

        let changed = self.store.rollout.as_ref().map(Rollout::changed_boards).unwrap_or_default();
        let mut nodes = self.view.nodes_of(&changed);
        nodes.insert(self.boards[at].name.clone());
        nodes
    }

    fn observe(&mut self, at: usize) -> Observation {
        let add_ons = Ok(self.add_on_pods(&self.boards[at]));
        let network = Ok(self.network(at));
        let board = &mut self.boards[at];
        if board.failing_queries > 0 {
            board.failing_queries -= 1;
            let why = "the request has timed out".to_owned();
            let unknown = Answer::Unknown(why.clone());
            return Observation { node: unknown.clone(), pod: unknown, add_ons: Err(why), network };
        }

        let answer = |works| if works { Answer::Works } else { Answer::Fails("broken".to_owned()) };
        Observation {
            node: answer(board.serves()),
            pod: answer(board.starts_pods(self.now)),
            add_ons,
            network,
        }
    }

    /// Returns what must work after a job that is checked, or an error if the job is postponed.
    pub(super) fn begin_check(
        &mut self,
        at: usize,
        job: u64,
        task: &JobTask,
    ) -> Result<Option<Baseline>, String> {
        let is_exempt = self.wrong_rule == Some(WrongRule::LeavesAptUnchecked)
            && (*task == JobTask::Reboot || step_check::change_of(task) == ChangeKind::Apt);
        if is_exempt || !step_check::is_checked(task) {
            return Ok(None);
        }

        let mut observation = self.observe(at);
        if self.wrong_rule == Some(WrongRule::TakesSilenceForFailure)
            && let Answer::Unknown(why) = observation.node.clone()
        {
            observation.node = Answer::Fails(why);
        }
        let nodes = self.changed_nodes(at);
        if self.wrong_rule == Some(WrongRule::GivesUpFailingAddOns)
            && let Ok(pods) = &mut observation.add_ons
        {
            pods.iter_mut().for_each(|pod| pod.is_local = nodes.contains(&pod.node));
        }
        step_check::begin(&mut self.board_mut(at).check, job, task, nodes, || observation).map(Some)
    }

    pub(super) fn passes_check(&mut self, at: usize, before: &Baseline) -> bool {
        // Only an upgrade is retried for lack of an answer. Any other step stops its rollout.
        if self.boards[at].failing_queries > 0 && !before.change.is_upgrade() {
            self.excuse_recent_steps(at);
        }

        // After a failed query, nothing shows that an add-on was broken before the step.
        let crashes = |it: &Board| before.covers(&it.name) && self.now < it.add_on_crashes_until;
        if before.add_ons.is_none() && self.boards.iter().any(crashes) {
            self.excuse_recent_steps(at);
        }

        let after = self.observe(at);
        step_check::conclude(&mut self.board_mut(at).check, before, &after) == CheckResult::Passed
    }

    /// Lets a board repeat its check. To save time, the repetitions without news are left out.
    pub(super) fn schedule_check(&mut self, at: usize) {
        let board = &mut self.boards[at];
        let fault_begins = board.pod_fault.and_then(|fault| fault.begins_at);

        if board.check.has_problem() {
            board.repeats_check_at = Some(self.now + REPEAT_INTERVAL);
        } else if let Some(time) = fault_begins
            && board.check.wants_repeat()
        {
            board.repeats_check_at = Some(time.max(self.now) + REPEAT_INTERVAL);
        }
    }

    pub(super) fn repeat_check(&mut self, at: usize) {
        let observation = self.observe(at);
        let board = self.board_mut(at);
        board.repeats_check_at = None;
        step_check::repeat(&mut board.check, &observation);

        if !matches!(observation.pod, Answer::Fails(_)) {
            self.schedule_check(at);
        }
    }

    /// Plants the fault of a change that was just installed.
    pub(super) fn stop_pods(&mut self, at: usize, change: Change, delay: Seconds) {
        // The board has one check for everything that apt installs.
        self.notes.excused.extend([change.topic, Topic::Package]);
        self.excuse_recent_steps(at);
        if self.boards[at].pod_fault.is_some() {
            return;
        }

        self.board_mut(at).pod_fault = Some(PodFault { change, delay, begins_at: None });
        if change.topic != Topic::Updates || !self.boards[at].needs_reboot {
            self.begin_pod_fault(at);
        }
    }

    /// Starts a planted fault. If the cluster can notice it, it must reach no other board.
    pub(super) fn begin_pod_fault(&mut self, at: usize) {
        let Some(fault) = &mut self.boards[at].pod_fault else { return };
        if fault.begins_at.is_some() {
            return;
        }
        fault.begins_at = Some(self.now + fault.delay);
        let PodFault { change, delay, .. } = *fault;
        self.excuse_recent_steps(at);

        let board = &self.boards[at];
        let Some((rollout, job)) = self.store.rollout.as_ref().zip(board.job.as_ref()) else {
            return;
        };
        let is_in_its_step = rollout.has_issued(job.id)
            && rollout.step().is_some_and(|step| topic_of(&step.action) == change.topic);
        let is_watched = rollout.origin() == Origin::Window
            && !self.notes.requested.contains(&rollout.id)
            && rollout.steps[..rollout.done]
                .iter()
                .all(|step| topic_of(&step.action) != change.topic);

        let is_observable = job.has_served && board.failing_queries == 0;
        if is_in_its_step && is_observable && (delay == 0 || is_watched) {
            self.note_victim(at, change);
        }
    }
}
