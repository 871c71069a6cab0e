//! Starts, controls and follows a rollout from a command, through any server.

use std::io::Write;
use std::time::Duration;

use super::leader::sequencing::{self, OperatorRequest};
use super::record::action::ActionKind;
use super::record::error::RolloutError;
use super::record::plan::{RegisteredWorkers, Rollout, RolloutPlan, RolloutState};
use super::record::view::RolloutView;
use crate::boards::{self, record};
use k3s_server_base::env::Env;
use k3s_server_cluster::client::ClientTarget;

const INTERVAL: Duration = Duration::from_millis(500);

/// Returns the state of all nodes, as known to the server behind `connection`.
pub async fn view(connection: &ClientTarget) -> Result<RolloutView, RolloutError> {
    Ok(RolloutView::of(&boards::fetch_reports(connection).await?))
}

/// Returns the latest rollout and the state of all nodes. Needs no quorum.
pub async fn fetch_state(
    connection: &ClientTarget,
) -> Result<(Option<Rollout>, RolloutView), RolloutError> {
    Ok((record::get_local_through(connection).await?.value, view(connection).await?))
}

/// Checks that a rollout could start now. Call it before a change that needs one.
pub async fn check_can_start(connection: &ClientTarget) -> Result<(), RolloutError> {
    let before = record::get_through::<Rollout>(connection).await?;
    sequencing::check_can_start(before.value.as_ref(), &view(connection).await?).map(drop)
}

/// Starts a rollout. The rollout itself waits for unhealthy nodes.
pub async fn begin(
    connection: &ClientTarget,
    env: &Env,
    plan: RolloutPlan,
) -> Result<Rollout, RolloutError> {
    let view = view(connection).await?;
    let id = env.entropy.next_u64();
    change(connection, |before| sequencing::begin(before, &view, &plan, id)).await
}

/// Pauses, resumes or cancels the current rollout.
pub async fn send_request(
    connection: &ClientTarget,
    request: OperatorRequest,
) -> Result<Rollout, RolloutError> {
    change(connection, |before| sequencing::apply_request(before, request)).await
}

/// Deletes the rollout and worker records if they cannot be parsed, and returns whether any was
/// deleted. Workers register again automatically.
pub async fn discard_unreadable(connection: &ClientTarget) -> Result<bool, RolloutError> {
    let workers = record::discard_unreadable::<RegisteredWorkers>(connection).await?;
    Ok(record::discard_unreadable::<Rollout>(connection).await? || workers)
}

/// Updates the rollout record, retrying if the leader writes it at the same time.
async fn change(
    connection: &ClientTarget,
    next: impl Fn(Option<&Rollout>) -> Result<Rollout, RolloutError>,
) -> Result<Rollout, RolloutError> {
    loop {
        let before = record::get_through::<Rollout>(connection).await?;
        let next = next(before.value.as_ref())?;
        if record::swap_through(connection, before.revision, Some(&next)).await? {
            return Ok(next);
        }
    }
}

/// Prints the progress of the rollout `id` until it has ended or stopped. Tolerates restarts of the
/// server.
pub async fn follow(
    connection: &ClientTarget,
    env: &Env,
    id: u64,
    out: &mut dyn Write,
) -> Result<(), RolloutError> {
    let mut shown = [None, None];
    let mut show = |line: usize, text: Option<String>| {
        if let Some(text) = text.filter(|text| shown[line].as_ref() != Some(text)) {
            writeln!(out, "{:indent$}{text}", "", indent = 2 * line)?;
            shown[line] = Some(text);
        }
        out.flush()
    };
    loop {
        match fetch_state(connection).await {
            Ok((local, view)) => {
                if let Some(rollout) = find_followed(connection, local, &view, id).await? {
                    if let Some(error) = failure(&rollout, &view) {
                        report_unchecked(&rollout, out)?;
                        return Err(error);
                    }
                    show(0, Some(rollout.summary()))?;
                    show(1, sequencing::describe_activity(&rollout, &view))?;
                    if rollout.has_ended() {
                        report_unchecked(&rollout, out)?;
                        return report_skipped(&rollout, out);
                    }
                }
            }
            Err(_) => {
                show(1, Some("this server does not report the progress; retrying".to_owned()))?
            }
        }
        env.clock.sleep(INTERVAL).await;
    }
}

/// Returns the current state of the rollout `id`, or `None` if that is unknown for now.
async fn find_followed(
    connection: &ClientTarget,
    local: Option<Rollout>,
    view: &RolloutView,
    id: u64,
) -> Result<Option<Rollout>, RolloutError> {
    let local = local.filter(|rollout| rollout.id == id);
    if local.as_ref().is_some_and(Rollout::is_active) {
        return Ok(local);
    }

    // This server may not have applied the start or a resume yet, so confirm with a quorum read.
    let Ok(found) = record::get_through::<Rollout>(connection).await else { return Ok(local) };
    let record = found.value.ok_or(RolloutError::Replaced)?;
    if record.id == id {
        return Ok(Some(record));
    }

    if let Some(deferred) = record.backlog.deferred.iter().find(|rollout| rollout.id == id) {
        return Err(view.stop_error(deferred).unwrap_or(RolloutError::Deferred));
    }
    match record.backlog.previous {
        Some(previous) if previous.id == id => Ok(Some(*previous)),
        Some(_) | None => Err(RolloutError::Replaced),
    }
}

fn failure(rollout: &Rollout, view: &RolloutView) -> Option<RolloutError> {
    if let RolloutState::Cancelled(why) = &rollout.state {
        return Some(RolloutError::Cancelled(why.clone()));
    }
    view.stop_error(rollout)
}

fn report_unchecked(rollout: &Rollout, out: &mut dyn Write) -> std::io::Result<()> {
    rollout.unchecked_notes().iter().try_for_each(|note| writeln!(out, "{note}"))
}

/// Says what happens to the boards that a finished rollout has left behind.
fn report_skipped(rollout: &Rollout, out: &mut dyn Write) -> Result<(), RolloutError> {
    let boards = rollout.skipped_boards();
    let Some(first) = rollout.steps.first().or(rollout.skipped.first()) else { return Ok(()) };

    // A board that was off has restarted anyway, so the cluster does not repeat these.
    let command = if first.action.kind() == ActionKind::Reboot { "reboot" } else { "restart" };
    let catches_up = !matches!(first.action.kind(), ActionKind::Restart | ActionKind::Reboot);
    if !catches_up && rollout.steps.is_empty() {
        return Err(RolloutError::AllSkipped(boards.join(", ")));
    }

    for board in boards {
        writeln!(out, "{board} was skipped, because it was not available.")?;
        if matches!(
            first.action.kind(),
            ActionKind::Updates | ActionKind::Packages | ActionKind::K3s
        ) {
            writeln!(
                out,
                "  It catches up when it is back, in the upgrade window if you have one."
            )?;
        } else if catches_up {
            writeln!(out, "  It catches up by itself when it is back.")?;
        } else {
            writeln!(out, "  If necessary, run `k3s-server {command} {board}` when it is back.")?;
        }
    }
    Ok(())
}
