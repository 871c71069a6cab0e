//! Words the alternatives of a restore as commands that work as they are printed.

use super::command::RestoreCommand;
use crate::model::failure::{SECOND_TARGET_STEPS, VolumeFailure, VolumeFailureKind};
use crate::model::records::{BackupTarget, HoldScope, VolumeDirectory};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::apps;
use crate::rules::choice::{self, Candidate, Choice, Source};
use k3s_server_base::fix_steps::{self, quoted};

/// The number of alternatives in one fix. `volume list CLAIM` shows all data.
const OFFERS_MAX: usize = 10;

/// Returns the command that moves all apps off a node.
pub fn move_command(node: &str) -> String {
    format!("k3s-server volume restore --from-node {}", quoted(node))
}

/// Returns the failure for a volume whose board does not run.
pub fn unreachable(node: &str) -> VolumeFailure {
    VolumeFailure::other(format!("its node {node} is unreachable")).with_fix(fix_steps::numbered([
        format!("start {node}, and repeat the command"),
        format!("or move its apps with their last copies: `{}`", move_command(node)),
    ]))
}

/// Returns the failure of a backup on a worker that runs pods, but is not registered.
pub fn unregistered_worker(volume: &Volume) -> VolumeFailure {
    let node = &volume.node;
    let exclude = volume.exclusion_command();
    let fix = fix_steps::numbered([
        format!("run k3s-server on {node} with the servers' token instead of an agent token"),
        format!("or do without backups of this volume: `{exclude}`"),
    ]);
    VolumeFailure::other(format!("the worker {node} is not registered with the servers"))
        .with_fix(fix)
}

/// Returns the fix for pods that a restore of several apps has left held. `first` is the fix for
/// the app that has failed.
pub fn after_kept_hold(first: Option<&str>, scope: HoldScope, namespace: &str) -> String {
    let option = match scope {
        HoldScope::Namespace => format!(" --namespace {namespace}"),
        HoldScope::Missing => String::new(),
    };
    let finish = format!(
        "restore the rest, and start all pods: `k3s-server volume restore{option} --restart`"
    );
    let release = format!(
        "or start them with the data that they have now: `k3s-server volume release --namespace {namespace}`"
    );
    fix_steps::numbered(first.into_iter().flat_map(fix_steps::steps).chain([&*finish, &release]))
}

/// Returns the reachable data of a volume's claim that is of the same instant as `chosen`.
pub fn partner(
    state: &VolumeClusterState,
    volume: &Volume,
    chosen: &Candidate,
) -> Option<Candidate> {
    let names = [&*volume.name].into_iter().chain(state.other_volumes(volume));
    let all = names.flat_map(|name| choice::everything(state, name));
    let same =
        all.filter(|it| it.obstacle.is_none() && choice::are_of_one_instant(state, it, chosen));
    same.min_by_key(|it| it.time.abs_diff(chosen.time))
}

/// One volume, and the command that is about it.
#[derive(Clone, Copy)]
pub struct VolumeRestore<'a> {
    pub state: &'a VolumeClusterState,
    pub volume: &'a Volume,
    pub command: &'a RestoreCommand,
}

impl VolumeRestore<'_> {
    /// Returns the command with these options for the data. It keeps the destination.
    pub fn command_with(&self, options: &str) -> String {
        let Self { state, volume, command } = self;
        let is_up = state.is_up(&volume.node);
        let place = match &command.to {
            Some(node) => format!(" --to {}", quoted(node)),
            None if !is_up || command.moves(volume) => {
                format!(" --from-node {}", quoted(&volume.node))
            }
            None => String::new(),
        };
        format!("k3s-server volume restore {} {options}{place} --restart", volume.label())
    }

    /// Returns whether all other claims of the volume's app have data of this instant.
    pub fn has_partners(&self, chosen: &Candidate) -> bool {
        let others = apps::restored_together(self.state, self.volume);
        others.iter().skip(1).all(|other| partner(self.state, other, chosen).is_some())
    }

    /// Returns the command with which the operator chooses this data.
    pub fn command_for(&self, chosen: &Candidate) -> String {
        let mut options = match &chosen.source {
            Source::Directory(_) if chosen.is_live_directory_of(self.volume) => {
                return format!("k3s-server volume backup {} --force", self.volume.label());
            }
            Source::Directory(VolumeDirectory { node, path, .. }) => {
                format!("--use {}", quoted(&format!("{node}:{}", path.display())))
            }
            Source::Generation { generation, .. } => {
                // Without --from, a number may also mean a generation of an earlier volume.
                let mut names = if chosen.volume == self.volume.name {
                    self.state.other_volumes(self.volume)
                } else {
                    Vec::new()
                };
                names.push(&chosen.volume);
                let mut known = names.iter().flat_map(|it| self.state.record(it).generations());
                if known.any(|it| it.number == generation.number && it.id != generation.id) {
                    format!("--at id:{}", generation.id)
                } else {
                    format!("--at {}", generation.number)
                }
            }
        };
        if chosen.generation().is_some() && chosen.volume != self.volume.name {
            options += &format!(" --from {}", chosen.volume);
        }
        if self.command.is_alone || !self.has_partners(chosen) {
            options += " --alone";
        }
        self.command_with(&options)
    }

    /// Describes some data, with the name of its volume if that is another one.
    pub fn describe(&self, data: &Candidate) -> String {
        if data.volume == self.volume.name {
            data.to_string()
        } else {
            format!("{data} of the volume {}", data.volume)
        }
    }

    /// Returns a failure whose fix is `first`, or the choice of one of the reachable candidates.
    pub fn offer(
        &self,
        message: String,
        first: Option<String>,
        among: &[Candidate],
    ) -> VolumeFailure {
        let step = |it: &Candidate| {
            let verb = if it.is_live_directory_of(self.volume) { "keep" } else { "use" };
            format!("{verb} {}: `{}`", self.describe(it), self.command_for(it))
        };
        let reachable = among.iter().filter(|it| it.obstacle.is_none());
        let mut steps: Vec<_> =
            first.into_iter().chain(reachable.take(OFFERS_MAX).map(step)).collect();
        steps.iter_mut().skip(1).for_each(|step| step.insert_str(0, "or "));
        VolumeFailureKind::Diverged.because(message).with_fix(fix_steps::numbered(steps))
    }

    /// Returns the failure for a choice that has no result.
    pub fn refusal(&self, choice: &Choice) -> VolumeFailure {
        if let Some(name) = self.state.reading_server().map(|board| &board.name) {
            let fix = format!(
                "wait until `k3s-server status` prints the next command; `journalctl -u \
                 k3s-server-volume-agent` on {name} shows any failure"
            );
            return VolumeFailure::other(format!("{name} is still reading the copies"))
                .with_fix(fix);
        }
        let Choice::Undecided { among, unknown } = choice else { return self.no_consistent_copy() };

        let repair = if let Some(blocked) = among.iter().find(|it| it.obstacle.is_some()) {
            match &blocked.source {
                Source::Generation { target, .. } => self.fix_for_target(target),
                Source::Directory(directory) => {
                    format!("bring back {} with its disks", directory.node)
                }
            }
        } else if let Some((target, _)) = unknown.first() {
            self.fix_for_target(target)
        } else {
            let message = "its data has diverged, so you have to choose; no directory is deleted";
            return self.offer(message.to_owned(), None, among);
        };

        let mut causes: Vec<_> =
            unknown.iter().map(|(target, cause)| format!("{target}: {cause}")).collect();
        for candidate in among {
            if let Some(obstacle) = &candidate.obstacle {
                causes.push(format!("{candidate}: {obstacle}"));
            }
        }

        let first = format!("{repair}, after which `k3s-server status` prints the next command");
        let message = format!("its newest data may be unreadable now:\n{}", causes.join("\n"));
        self.offer(message, Some(first), among)
    }

    /// Returns the failure for a volume without data to choose. It offers an unverified generation.
    fn no_consistent_copy(&self) -> VolumeFailure {
        let unverified = choice::everything(self.state, &self.volume.name)
            .into_iter()
            .filter(|it| it.obstacle.is_none() && it.is_unverified());
        match unverified.max_by_key(|it| it.time) {
            Some(newest) => self.offer("it has no consistent copy".to_owned(), None, &[newest]),
            None => VolumeFailure::other("it has no copy"),
        }
    }

    fn fix_for_target(&self, target: &BackupTarget) -> String {
        let option = match target {
            BackupTarget::Server(server) => return format!("bring back the server {server}"),
            _ if self.state.has_target(target) => return format!("make {target} readable again"),
            BackupTarget::Disk { .. } => format!("--disk {}", quoted(&target.to_string())),
            BackupTarget::S3 => "--s3".to_owned(),
        };
        format!("run `k3s-server volume enable {option}`")
    }
}

/// Returns the reason why a volume on an encrypted device has no target, as a clause that can
/// follow "because".
pub fn kept_off_cards(volume: &Volume) -> VolumeFailure {
    let [to_disk, to_bucket] = SECOND_TARGET_STEPS;
    let message =
        "it is on an encrypted device, and a card would hold its copy beside the password";
    VolumeFailureKind::Encrypted.because(message).with_fix(fix_steps::numbered([
        &format!("allow that with `{}`", volume.plain_cards_command()),
        &format!("or {to_disk}"),
        to_bucket,
        &format!("or do without a copy of it: `{}`", volume.exclusion_command()),
    ]))
}
