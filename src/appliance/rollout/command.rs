//! Starts, controls and follows a rollout from a command, through any server.

use std::io::Write;
use std::time::Duration;

use super::error::RolloutError;
use super::plan::{RegisteredWorkers, Rollout, RolloutPlan, RolloutState};
use super::sequencing::{self, OperatorRequest};
use super::view::RolloutView;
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
    let (view, id) = (view(connection).await?, env.entropy.next_u64());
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

/// Excludes a worker from all rollouts. A worker that is running and knows the token registers
/// again automatically.
pub async fn forget(connection: &ClientTarget, name: &str) -> Result<(), RolloutError> {
    loop {
        let before = record::get_through::<RegisteredWorkers>(connection).await?;
        let mut workers = before.value.unwrap_or_default();
        if workers.keys.remove(name).is_none() {
            let known = workers.keys.into_keys().reduce(|all, one| format!("{all}, {one}"));
            let known = known.unwrap_or_else(|| "(none)".to_owned());
            return Err(RolloutError::Unknown { kind: "worker", name: name.to_owned(), known });
        }
        if record::swap_through(connection, before.revision, Some(&workers)).await? {
            return Ok(());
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
            Ok((Some(mut rollout), view)) if rollout.id == id => {
                // This server may not have applied a resume yet, so confirm with a quorum read.
                if !rollout.is_active()
                    && let Ok(found) = record::get_through::<Rollout>(connection).await
                {
                    rollout = found.value.filter(|newer| newer.id == id).unwrap_or(rollout);
                }
                match &rollout.state {
                    RolloutState::Stopped(why) => return Err(RolloutError::Stopped(why.clone())),
                    RolloutState::Cancelled(why) => {
                        return Err(RolloutError::Cancelled(why.clone()));
                    }
                    RolloutState::Running | RolloutState::Paused | RolloutState::Done => {}
                }
                show(0, Some(rollout.summary()))?;
                show(1, sequencing::describe_activity(&rollout, &view))?;
                if rollout.has_ended() {
                    return Ok(());
                }
            }
            // The server's local state may lag behind its own write, or behind the cluster after a
            // restart.
            Ok(_) => {
                if let Ok(found) = record::get_through::<Rollout>(connection).await
                    && found.value.is_none_or(|rollout| rollout.id != id)
                {
                    return Err(RolloutError::Replaced);
                }
            }
            Err(_) => {
                show(1, Some("this server does not report the progress; retrying".to_owned()))?
            }
        }
        env.clock.sleep(INTERVAL).await;
    }
}
