//! Tells from the records what a board's agent is doing, and how a command can go first. Every
//! function is pure.
//!
//! An agent does one job at a time, and a backup can take hours.

use std::fmt;

use crate::model::failure::VolumeFailure;
use crate::model::records::{BackupTarget, RestoreStage, VolumeRequest};
use crate::model::state::{Volume, VolumeClusterState};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::to_the_minute;

/// The command that interrupts a board's job. The new agent makes a due survey first, then takes
/// the requests, and starts no scheduled backup while the board is reserved.
pub const INTERRUPT: &str = "systemctl restart k3s-server-volume-agent";

/// The seconds by which a store's clock may be ahead. A later start is from a wrong clock.
const CLOCK_SKEW_MAX: i64 = 60;

/// A job that an agent has started and not ended.
#[derive(Clone, Copy)]
pub enum RunningJob<'a> {
    /// A scheduled or requested backup, with its start in seconds since 1970.
    Backup { volume: &'a Volume, target: &'a BackupTarget, since: i64 },
    /// A restore, with the id of its request.
    Restore { volume: &'a Volume, request: u64 },
}

impl<'a> RunningJob<'a> {
    /// Returns the job of a node, if its board is reachable.
    pub fn on(state: &'a VolumeClusterState, node: &str) -> Option<Self> {
        if !state.is_up(node) {
            return None;
        }
        Self::restore_on(state, node).or_else(|| Self::backup_on(state, node))
    }

    fn restore_on(state: &'a VolumeClusterState, node: &str) -> Option<Self> {
        state.volumes.values().find_map(|volume| {
            let record = state.record(&volume.name);
            let request = record.pending(state.now)?;
            let is_running = record.pending_restore(state.now)?.node == node
                && request.starts > 0
                && request.stage == RestoreStage::Ordered;
            if is_running { Some(Self::Restore { volume, request: request.id }) } else { None }
        })
    }

    /// Returns the backup that a node has started last, unless that has ended. The record of an
    /// interrupted backup stays as it is, but a later survey shows that the agent has gone on.
    fn backup_on(state: &'a VolumeClusterState, node: &str) -> Option<Self> {
        let mut attempts = Vec::new();
        for volume in state.volumes.values().filter(|volume| volume.node == node) {
            for repository in &state.record(&volume.name).repositories {
                if repository.attempted_at <= state.now + CLOCK_SKEW_MAX {
                    attempts.push((volume, repository));
                }
            }
        }

        let (volume, last) =
            attempts.into_iter().max_by_key(|(_, it)| (it.attempted_at, it.is_running))?;
        let surveyed_at = state.surveys.get(node).map_or(0, |survey| survey.time);
        if !last.is_running || surveyed_at > last.attempted_at {
            return None;
        }
        Some(Self::Backup { volume, target: &last.target, since: last.attempted_at })
    }

    /// Returns whether the job carries out this request of the volume `name`.
    pub fn serves(&self, name: &str, request: &VolumeRequest) -> bool {
        match self {
            Self::Backup { volume, .. } => request.starts > 0 && volume.name == name,
            Self::Restore { request: id, .. } => *id == request.id,
        }
    }
}

/// The predicate of a sentence whose subject is the board.
impl fmt::Display for RunningJob<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backup { volume, target, since } => {
                let time = to_the_minute(*since);
                write!(f, "has been backing up {} to {target} since {time}", volume.label())
            }
            Self::Restore { volume, .. } => write!(f, "is restoring {}", volume.label()),
        }
    }
}

/// The reason why a board cannot serve a command now.
pub struct BusyBoard<'a> {
    node: &'a str,
    /// The job that it runs. Without one, it is only reserved.
    pub job: Option<RunningJob<'a>>,
    /// Whether another command has reserved it, and would get it after an interruption.
    is_reserved: bool,
}

impl<'a> BusyBoard<'a> {
    /// Returns the reason for a command that has the reservation with this id, or none.
    pub fn find(
        state: &'a VolumeClusterState,
        node: &'a str,
        reservation: Option<u64>,
    ) -> Option<Self> {
        let job = RunningJob::on(state, node);
        let is_reserved = state.survey_request.reservation_of(node, state.now).is_some_and(|it| {
            Some(it.id) != reservation && (it.has_priority || reservation.is_some())
        });
        if job.is_none() && !is_reserved {
            return None;
        }
        Some(Self { node, job, is_reserved })
    }

    /// Returns whether interrupting the job lets the command go first. An interrupted restore would
    /// only start again, and its app waits for it.
    pub const fn can_be_interrupted(&self) -> bool {
        !self.is_reserved && matches!(self.job, Some(RunningJob::Backup { .. }))
    }

    /// Returns the two lines of a command that is waiting: the cause, and the way to go first.
    pub fn explanation(&self) -> String {
        let advice = if self.can_be_interrupted() {
            format!(
                "to go first, run `{INTERRUPT}` on {}; that backup is repeated later",
                self.node
            )
        } else {
            "that is the work of another command, which goes first".to_owned()
        };
        format!("waiting, because {self}\n{advice}")
    }

    /// Returns the failure of a command that has stopped waiting.
    pub fn failure(&self) -> VolumeFailure {
        let mut steps = vec!["repeat the command when that has ended".to_owned()];
        if self.can_be_interrupted() {
            steps.push(format!(
                "or repeat it now, and while it waits, run `{INTERRUPT}` on {}",
                self.node
            ));
        }
        VolumeFailure::other(format!("stopped waiting, because {self}"))
            .with_fix(fix_steps::numbered(steps))
    }
}

impl fmt::Display for BusyBoard<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.job {
            Some(job) => write!(f, "{} {job}", self.node),
            None => write!(f, "{} is reserved for other volumes", self.node),
        }
    }
}
