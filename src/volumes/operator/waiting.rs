//! Waits until the boards that a command needs are free, before any app is stopped.

use super::requests::{ClusterAccess, Operator, SURVEY_TIMEOUT, WaitNotices, unresponsive};
use super::reservation::{NeededBoards, ReservedFor};
use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{START_TIMEOUT, SurveyRequest};
use crate::model::state::VolumeClusterState;
use crate::rules::activity::{BusyBoard, RunningJob};
use crate::rules::survey;

/// The end of a wait.
#[derive(PartialEq, Eq)]
pub(super) enum BoardsFree {
    AtOnce,
    /// The boards have made new surveys, so a plan from before the wait is outdated.
    AfterWaiting,
}

impl<A: ClusterAccess> Operator<A> {
    /// Waits until the boards of these volumes are free, and keeps them free for
    /// [`Self::last_copy`] after a drain.
    pub async fn prepare_last_copy(&mut self, names: &[String]) -> Result<()> {
        let needed = NeededBoards::of(&self.read().await?, names);
        self.reserve(&needed, ReservedFor::StoppedApps).await?;
        if let Err(failure) = self.wait_for_boards(&needed, &[]).await {
            self.end_reservation().await;
            return Err(failure);
        }
        self.reserve(&needed, ReservedFor::Drain).await
    }

    /// Waits while any of these volumes awaits the last copy after the deletion of its claim.
    pub async fn wait_for_deleted_claims(&mut self, names: &[String]) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }

        let mut state = self.read().await?;
        let volumes = names.iter().filter_map(|name| state.volumes.get(name));
        for volume in volumes.filter(|volume| volume.awaits_last_copy()) {
            self.access.print(&format!(
                "Waiting for the last copy of {}; to do without it, run `{}`",
                volume.claim,
                volume.exclusion_command()
            ));
        }
        while names.iter().any(|name| state.awaits_last_copy(name)) {
            state = self.poll().await?;
        }
        Ok(())
    }

    /// Frees the boards that [`Self::prepare_last_copy`] has reserved, after a drain has failed.
    pub async fn cancel_last_copy(&mut self, names: &[String]) -> Result<()> {
        // A new reservation of the same volumes replaces the earlier one.
        let needed = NeededBoards::of(&self.read().await?, names);
        self.reserve(&needed, ReservedFor::StoppedApps).await?;
        self.end_reservation().await;
        Ok(())
    }

    /// Waits until these reserved boards have ended their jobs. A survey that this takes examines
    /// the files of the volumes `examined`.
    pub(super) async fn wait_for_boards(
        &mut self,
        needed: &NeededBoards,
        examined: &[String],
    ) -> Result<BoardsFree> {
        let mut state = self.read().await?;
        if needed.nodes.iter().all(|node| self.is_free(&state, node)) {
            return Ok(BoardsFree::AtOnce);
        }

        let began = state.now;
        let mut notices = WaitNotices::since(began);
        let mut request = self.request_surveys(examined).await?;
        loop {
            state = self.poll().await?;
            let awaited: Vec<_> =
                needed.nodes.iter().filter(|node| !self.is_free(&state, node)).collect();
            let Some(first) = awaited.first() else { return Ok(BoardsFree::AfterWaiting) };
            if state.now.abs_diff(began) >= START_TIMEOUT {
                return Err(self.wait_failure(&state, first));
            }

            for node in &awaited {
                let busy = self.busy_board(&state, node);
                if let Some(text) = notices.due(&state, node, busy.as_ref()) {
                    self.print_lines(&text);
                }
            }
            if awaited.iter().any(|node| needs_another_survey(&state, node, &request)) {
                request = self.request_surveys(examined).await?;
            }
        }
    }

    /// Returns whether a board would begin the command's next request at once. One that is off is
    /// not waited for here.
    fn is_free(&self, state: &VolumeClusterState, node: &str) -> bool {
        let is_confirmed =
            self.reservation.as_ref().is_none_or(|it| it.is_confirmed_by(state, node));
        !state.is_up(node) || (is_confirmed && self.busy_board(state, node).is_none())
    }

    fn wait_failure(&self, state: &VolumeClusterState, node: &str) -> VolumeFailure {
        let busy = self.busy_board(state, node);
        busy.as_ref()
            .map_or_else(|| VolumeFailure::other(unresponsive(state, node)), BusyBoard::failure)
    }
}

/// Returns whether a backup seems to run although its board has responded to the last request. It
/// may have been interrupted within the second of that survey, which only a later one shows.
fn needs_another_survey(state: &VolumeClusterState, node: &str, last: &SurveyRequest) -> bool {
    let has_responded =
        state.board_of(node).is_some_and(|board| !survey::is_awaited(state, board, last.serial));
    has_responded
        && matches!(RunningJob::on(state, node), Some(RunningJob::Backup { .. }))
        && state.now.abs_diff(last.time) > SURVEY_TIMEOUT / 3
}
