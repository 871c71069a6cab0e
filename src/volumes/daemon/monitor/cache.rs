//! Keeps the state and its report, and computes them again only when their input has changed.

use std::task::Poll;
use std::time::Duration;

use super::reading::BoundedState;
use crate::model::failure::Result;
use crate::model::routine_writes::{self, WriteEffect};
use crate::model::state::{PREFIXES, VolumeHost};
use crate::rules::report;
use k3s_server_appliance::boards::ReportedBoard;
use k3s_server_appliance::conditions::{VolumeReport, limit_per_kind};
use k3s_server_appliance::feature_client::{FeatureClient, KeyWatch};
use k3s_server_base::proto::etcdserverpb::WatchResponse;
use k3s_server_base::proto::mvccpb::event::EventType;

/// The seconds after which a report is computed again although only the time has changed.
const REPORT_AGE_MAX: u64 = 30;

#[derive(Default)]
pub(super) struct StateCache {
    pub(super) read: BoundedState,
    pub(super) report: VolumeReport,
    /// The watch of the state's keys. Without it, the state counts as outdated.
    changes: Option<KeyWatch>,
    reported_at: i64,
}

impl StateCache {
    /// Updates the state, and returns whether the report had to be computed again.
    pub(super) async fn refresh(
        &mut self,
        client: &FeatureClient,
        reports: &[ReportedBoard],
        now: i64,
    ) -> Result<bool> {
        // An error leaves no watch, so the next call reads everything.
        let mut changes = self.changes.take();
        let effect = self.apply_changes(&mut changes)?;
        if changes.is_none() {
            changes = KeyWatch::of_prefixes(client.target(), &PREFIXES).await.ok();
        }
        if effect == WriteEffect::NeedsRebuild {
            // The previous state is dropped first, so that only one is in memory.
            self.read = BoundedState::default();
            self.read = BoundedState::read(&client.view(), reports, now)?;
        }
        self.changes = changes;

        let boards_before = self.comparable_boards();
        self.read.state.refresh(reports, now);
        let is_recent = now.abs_diff(self.reported_at) < REPORT_AGE_MAX;
        if effect == WriteEffect::None && is_recent && self.comparable_boards() == boards_before {
            return Ok(false);
        }

        self.report = report::summary(&self.read.state);
        self.report.conditions = limit_per_kind(std::mem::take(&mut self.report.conditions));
        self.reported_at = now;
        Ok(true)
    }

    /// Applies the changes that have arrived, and drops a watch that has ended.
    fn apply_changes(&mut self, changes: &mut Option<KeyWatch>) -> Result<WriteEffect> {
        let Some(watch) = changes else { return Ok(WriteEffect::NeedsRebuild) };
        let mut effect = WriteEffect::None;

        while let Poll::Ready(response) = watch.poll() {
            let Some(response) = response.filter(|response| !response.canceled) else {
                *changes = None;
                return Ok(WriteEffect::NeedsRebuild);
            };
            if effect != WriteEffect::NeedsRebuild {
                effect = effect.max(self.apply_response(response)?);
            }
        }
        Ok(effect)
    }

    fn apply_response(&mut self, response: WatchResponse) -> Result<WriteEffect> {
        // The state may have been read before the watch began.
        if response.created {
            return Ok(WriteEffect::NeedsRebuild);
        }

        let mut writes = Vec::new();
        for event in response.events {
            let is_deletion = event.r#type() == EventType::Delete;
            let Some(written) = event.kv.filter(|it| it.mod_revision > self.read.revision) else {
                continue;
            };
            if is_deletion {
                return Ok(WriteEffect::NeedsRebuild);
            }
            writes.push(written);
        }
        routine_writes::apply(&mut self.read.state, &writes)
    }

    /// Returns the boards without the time since their last report, which changes constantly.
    fn comparable_boards(&self) -> Vec<VolumeHost> {
        let boards = self.read.state.boards.iter();
        boards.map(|board| VolumeHost { silent_for: Duration::ZERO, ..board.clone() }).collect()
    }
}
