//! Rule 1: a step waits only for what it endangers, which is the quorum, the last API server, the
//! apps of a board that it drains, or a restore that the operator has begun.

use std::collections::BTreeSet;

use super::{barring, drains, first_board};
use crate::boards::K3sState;
use crate::rollout::record::action::{ActionKind, RolloutAction};
use crate::rollout::record::job::BoardState;
use crate::rollout::record::plan::{Driver, Origin, PlannedStep, Rollout, StepStage};
use crate::rollout::record::view::{RolloutBoard, RolloutView};
use crate::rollout::record::window::WindowState;
use k3s_server_raft::majority;

/// Returns the reason why the rollout's current step cannot go on now.
pub fn current_blocker(rollout: &Rollout, view: &RolloutView) -> Option<String> {
    step_blocker(rollout, rollout.step()?, view)
}

/// Returns the reason why this step of the rollout cannot go on now.
fn step_blocker(rollout: &Rollout, step: &PlannedStep, view: &RolloutView) -> Option<String> {
    let board = view.board(&step.board)?;
    if let Some(why) = board.busy_reason() {
        return Some(why);
    }
    let state = board.state.as_ref()?;

    if is_unfit_for_upgrade(rollout, step, view) {
        return board.unhealthy_reason();
    }

    let reboots = step.action == RolloutAction::Reboot
        || matches!(rollout.stage, StepStage::Draining | StepStage::Rebooting);
    let mut reasons = vec![
        barring::bar(rollout, step, view),
        job_in_progress(view, reboots),
        drains::earlier_failure(rollout, step, view),
        // A restore may need any board: as its source, as its destination, or for its command.
        view.operator_work.clone(),
        planned_wait(rollout, step, view),
    ];

    if !board.is_worker && (reboots || step.action.may_stop_datastore()) {
        reasons.push(danger_to_quorum(board, view));
    }
    // K3s changes the encryption only if all servers agree on its current state.
    if step.action.kind() == ActionKind::Encryption {
        reasons.push(other_servers(board, view).find_map(RolloutBoard::unhealthy_reason));
    }
    // A step cannot take away a K3s that does not serve, and may repair it.
    if state.k3s == K3sState::Ready {
        reasons.push(no_other_api_server(board, view));
        if reboots && state.facts.node.is_some() && !drains::is_only_node(rollout, view) {
            reasons.push(no_node_for_pods(board, view));
            reasons.push(no_server_to_drain(view));
        }
    }
    reasons.into_iter().flatten().next()
}

/// Returns the reason for a wait that is part of every automatic upgrade, and needs no operator.
pub fn planned_wait(rollout: &Rollout, step: &PlannedStep, view: &RolloutView) -> Option<String> {
    if !is_between_steps(rollout, view) {
        return None;
    }
    match rollout.driver() {
        Driver::Operator => None,
        Driver::RetryOfCommand | Driver::Cluster => {
            drains::wait_for_apps(rollout, step, view).or_else(|| first_board::wait(rollout, step))
        }
    }
}

/// Returns whether an automatic upgrade should leave the board alone. With a K3s that is already
/// broken, the step would fail and bar a harmless upgrade from all other boards.
fn is_unfit_for_upgrade(rollout: &Rollout, step: &PlannedStep, view: &RolloutView) -> bool {
    rollout.is_automatic_upgrade()
        && is_between_steps(rollout, view)
        && view.state(&step.board).is_some_and(BoardState::has_broken_k3s)
}

fn other_servers<'v>(
    board: &'v RolloutBoard,
    view: &'v RolloutView,
) -> impl Iterator<Item = &'v RolloutBoard> {
    view.servers().filter(|server| server.name != board.name)
}

/// Names a job of an earlier rollout that has to end first. A server's job may still restart its
/// units or revert the cluster's flags. A worker's job matters only to the pods of a drain.
fn job_in_progress(view: &RolloutView, drains: bool) -> Option<String> {
    let mut relevant = view.boards.iter().filter(|board| drains || !board.is_worker);
    relevant
        .find(|board| board.state.as_ref().is_some_and(BoardState::is_making_progress))?
        .busy_reason()
}

/// Returns the reason why the other servers might have no quorum without this one. One or two
/// servers cannot avoid that, so there the step only requires that none is missing.
fn danger_to_quorum(board: &RolloutBoard, view: &RolloutView) -> Option<String> {
    let servers = view.servers().count();
    let spare = (servers - 1).saturating_sub(majority(servers));

    // A server with a hung job does not count, because the job may wake up and restart it.
    let unavailable: Vec<String> =
        other_servers(board, view).filter_map(RolloutBoard::busy_reason).collect();
    if unavailable.len() > spare {
        return unavailable.into_iter().next();
    }

    for server in view.servers() {
        let Some(peer) = &server.unreachable_peer else { continue };
        let is_counted = view.board(peer).is_some_and(|it| it.state.is_none());
        if !is_counted {
            return Some(format!("{} has no working link to {peer}", server.name));
        }
    }
    None
}

/// Returns the reason why no other server's API serves, unless no other server has a K3s. A
/// worker's K3s also needs one in order to start.
fn no_other_api_server(board: &RolloutBoard, view: &RolloutView) -> Option<String> {
    if other_servers(board, view).any(is_serving) {
        return None;
    }
    other_servers(board, view).find_map(RolloutBoard::unhealthy_reason)
}

/// Returns the reason why no node could take the board's pods, unless it is the only node.
fn no_node_for_pods(board: &RolloutBoard, view: &RolloutView) -> Option<String> {
    let mut reason = None;
    for other in &view.boards {
        let may_run_pods = other.state.as_ref().is_none_or(|state| state.facts.node.is_some());
        if other.name == board.name || !may_run_pods {
            continue;
        }
        if is_serving(other) {
            return None;
        }
        reason = reason.or(other.unhealthy_reason());
    }
    Some(format!("no node can take the pods of {}: {}", board.name, reason?))
}

/// Returns whether a drain for the current step would evict running pods that no node can take.
pub fn would_strand_pods(rollout: &Rollout, view: &RolloutView) -> bool {
    let Some(board) = rollout.step().and_then(|step| view.board(&step.board)) else { return false };
    is_serving(board) && no_node_for_pods(board, view).is_some()
}

/// Returns the reason why no server could run the drain, without which a reboot would ignore the
/// disruption budgets.
fn no_server_to_drain(view: &RolloutView) -> Option<String> {
    if view.servers().any(|server| is_serving(server) && server.busy_reason().is_none()) {
        return None;
    }
    view.servers().find_map(RolloutBoard::unhealthy_reason)
}

fn is_serving(board: &RolloutBoard) -> bool {
    let Some(state) = &board.state else { return false };
    state.k3s == K3sState::Ready && state.datastore_problem.is_none() && !state.is_shutting_down
}

/// Returns whether the board has been assigned its job, and reports that it has not started it.
pub fn is_held_back(rollout: &Rollout, view: &RolloutView) -> bool {
    let Some(job) = &rollout.job else { return false };
    view.state(&job.board).is_some_and(|state| !state.has_begun(job.id))
}

/// Returns whether no board is in the middle of its step.
pub fn is_between_steps(rollout: &Rollout, view: &RolloutView) -> bool {
    rollout.stage == StepStage::Waiting
        || (rollout.stage == StepStage::Acting && is_held_back(rollout, view))
}

/// Returns the current step and the following ones with the same action.
fn rest_of_pass(rollout: &Rollout) -> &[PlannedStep] {
    let mut passes = rollout.remaining().chunk_by(|one, next| one.action == next.action);
    passes.next().unwrap_or_default()
}

fn is_on_worker(step: &PlannedStep, view: &RolloutView) -> bool {
    view.board(&step.board).is_some_and(|board| board.is_worker)
}

/// Returns the number of steps, from the current one on, among which the current one may go last.
pub(super) fn count_independent_steps(rollout: &Rollout, view: &RolloutView) -> usize {
    let Some(current) = rollout.step() else { return 0 };
    if matches!(current.action.kind(), ActionKind::Updates | ActionKind::Reboot) {
        return rollout.remaining().len();
    }
    // Workers depend on the servers, but not on each other.
    rest_of_pass(rollout).iter().take_while(|step| is_on_worker(step, view)).count()
}

/// Returns the position among the remaining steps of the first one that could start now.
pub fn first_startable(rollout: &Rollout, view: &RolloutView) -> Option<usize> {
    let mut server_waits = false;

    for (position, step) in rest_of_pass(rollout).iter().enumerate() {
        let on_worker = is_on_worker(step, view);
        // A worker must not get a version, a setting or a token before the servers.
        let may_overtake = matches!(
            step.action.kind(),
            ActionKind::Updates | ActionKind::Reboot | ActionKind::Certificates
        ) || barring::is_suspect(rollout, step, view);
        let is_in_order = !on_worker || !server_waits || may_overtake;

        if is_in_order && step_blocker(rollout, step, view).is_none() {
            return Some(position);
        }
        server_waits |= !on_worker;
    }
    None
}

/// Makes the first step that could start the current one. Returns whether there is one.
pub fn choose_startable(rollout: &mut Rollout, view: &RolloutView) -> bool {
    let Some(position) = first_startable(rollout, view) else { return false };
    rollout.steps[rollout.done..][..=position].rotate_right(1);
    true
}

/// Returns whether the rollout should go on without the board of its current step.
pub fn may_skip(rollout: &Rollout, view: &RolloutView, absent: &BTreeSet<String>) -> bool {
    let Some(current) = rollout.step() else { return false };
    let on_worker = is_on_worker(current, view);

    // A server that misses a phase of the encryption cannot read the Secrets.
    if !on_worker && rollout.has_step(ActionKind::Encryption) {
        return false;
    }
    // Without any server, the upgrade would be forgotten, or put the workers' K3s ahead.
    let is_requested_upgrade = current.action.upgrade().is_some() && !rollout.is_automatic();
    if is_requested_upgrade && view.servers().all(|server| absent.contains(&server.name)) {
        return false;
    }
    if barring::is_suspect(rollout, current, view) {
        return false;
    }

    // While other steps have to wait anyway, the board may still return in time.
    let mut same_role =
        rest_of_pass(rollout).iter().filter(|step| is_on_worker(step, view) == on_worker);
    same_role.all(|step| {
        absent.contains(&step.board)
            || is_unfit_for_upgrade(rollout, step, view)
            || drains::is_postponed(rollout, step, view)
            || needs_absent_server(rollout, step, view, absent)
    })
}

/// Returns whether a started automatic upgrade cannot do this step until a server returns. Waiting
/// would also hold up its release of K3s, which does not endanger the quorum.
fn needs_absent_server(
    rollout: &Rollout,
    step: &PlannedStep,
    view: &RolloutView,
    absent: &BTreeSet<String>,
) -> bool {
    let Some(board) = view.board(&step.board) else { return false };
    let is_started_window = rollout.origin() == Origin::Window && rollout.done > 0;
    let stops_datastore = !board.is_worker && step.action.may_stop_datastore();

    is_started_window
        && stops_datastore
        && view.servers().any(|server| absent.contains(&server.name))
        && danger_to_quorum(board, view).is_some()
        && barring::bar(rollout, step, view).is_none()
}

/// Returns whether the rollout would advance if it were running.
pub fn can_advance(rollout: &Rollout, view: &RolloutView, absent: &BTreeSet<String>) -> bool {
    if rollout.stage != StepStage::Waiting {
        return current_blocker(rollout, view).is_none();
    }
    first_startable(rollout, view).is_some() || may_skip(rollout, view, absent)
}

/// Returns whether the server `name` may restart its K3s outside a rollout, as the last resort for
/// its certificates. It waits only while a job is restarting the K3s of another server.
pub fn may_renew_alone(view: &RolloutView, name: &str) -> bool {
    if view.state(name).is_some_and(BoardState::has_broken_k3s) {
        return true;
    }
    let mut states = view.servers().filter_map(|server| server.state.as_ref());
    !states.any(|state| state.is_making_progress() && state.has_broken_k3s())
}

/// Returns whether the window allows the cluster to start a disruptive step of this rollout.
pub fn is_allowed_by_window(rollout: &Rollout, view: &RolloutView) -> bool {
    if rollout.origin() == Origin::Window {
        return view.window() == Some(WindowState::Open);
    }
    view.may_disrupt()
}
