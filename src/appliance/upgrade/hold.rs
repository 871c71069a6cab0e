//! Pins the data format until an upgrade has succeeded, so that every server can be downgraded
//! until then. The leader enforces the record; see `versions::FORMAT_HOLD_KEY`.
//!
//! The hold is a separate record because it has to outlast a cancelled rollout.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_raft::{Node, Role};

use crate::boards::ReportChanges;
use crate::boards::record::{self, ClusterRecord, RecordError, RevisedRecord};
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::{Rollout, RolloutState};
use k3s_server_base::task_health;

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FormatHold {}

impl ClusterRecord for FormatHold {
    const NAME: &'static str = "format-hold";
}

/// Writes the hold record. An existing one is rewritten, so that only a rollout that finishes later
/// can release it.
pub(super) async fn hold_format(connection: &ClientTarget) -> Result<(), RecordError> {
    loop {
        let before = record::get_through::<FormatHold>(connection).await?;
        if record::swap_through(connection, before.revision, Some(&FormatHold {})).await? {
            return Ok(());
        }
    }
}

fn releases(rollout: &RevisedRecord<Rollout>, held_at: i64) -> bool {
    let Some(record) = &rollout.value else { return false };
    let uses_apt = |rollout: &Rollout| {
        rollout.steps.iter().filter_map(|step| step.action.upgrade()).any(Upgrade::uses_apt)
    };

    let has_succeeded = record.state == RolloutState::Done && uses_apt(record);
    let mut missed = record.backlog.missed.iter();
    let server_lags = missed.any(|it| it.upgrade.uses_apt() && record.servers.contains(&it.board));
    rollout.revision > held_at
        && has_succeeded
        && !server_lags
        && !record.unfinished().any(uses_apt)
}

/// Deletes the hold record once its upgrade has succeeded, whenever this server is the leader. Runs
/// for as long as the node runs.
pub async fn release_format(node: Node, mut changes: ReportChanges) {
    loop {
        // Wake on report changes, to see a finished rollout before the next one overwrites its
        // record.
        tokio::select! {
            biased;
            () = changes.changed() => {}
            () = task_health::rest(&*node.env().clock, Timings::of_process().pause(INTERVAL)) => {}
        }
        if node.status().role == Role::Leader
            && let Err(error) = release(&node).await
        {
            task_health::failed(error);
        }
    }
}

async fn release(node: &Node) -> Result<(), RecordError> {
    let hold = record::get::<FormatHold>(node)?;
    if hold.value.is_some() && releases(&record::get(node)?, hold.revision) {
        record::swap::<FormatHold>(node, hold.revision, None).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::leader::sequencing;
    use crate::rollout::record::upgrade::K3sSource;
    use crate::rollout::{PassScope, RolloutAction, RolloutBoard, RolloutPlan, RolloutView};
    use k3s_server_k3s::release::TESTED;

    #[test]
    fn record_key_matches_the_one_that_the_leader_checks() {
        let key = format!("/k3s-server/{}", FormatHold::NAME);
        assert_eq!(key, k3s_server_base::versions::FORMAT_HOLD_KEY);
    }

    #[test]
    fn only_a_later_successful_package_upgrade_releases_the_format() {
        let view = RolloutView {
            boards: vec![RolloutBoard::default()],
            history: Some(1),
            ..RolloutView::default()
        };
        let updates = || RolloutAction::Upgrade(Upgrade::Updates);
        for (action, state, revision, expected) in [
            (updates(), RolloutState::Done, 11, true),
            (updates(), RolloutState::Done, 9, false),
            (updates(), RolloutState::Running, 11, false),
            (updates(), RolloutState::Stopped(String::new()), 11, false),
            (updates(), RolloutState::Cancelled(String::new()), 11, false),
            (
                RolloutAction::Upgrade(Upgrade::K3s(TESTED, K3sSource::Release)),
                RolloutState::Done,
                11,
                false,
            ),
            (RolloutAction::Reboot, RolloutState::Done, 11, false),
        ] {
            let begun =
                sequencing::begin(None, &view, &RolloutPlan::one("", action, PassScope::All), 1)
                    .unwrap();
            let found = RevisedRecord { value: Some(Rollout { state, ..begun }), revision };
            assert_eq!(releases(&found, 10), expected, "{found:?}");
        }
    }
}
