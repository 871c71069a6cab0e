//! Implements `volume forget`. It stores exactly what is to be deleted, and the boards delete that,
//! also after a power cut or when they are switched on again.

use std::collections::BTreeSet;

use super::requests::{ClusterAccess, Operator, SURVEY_TIMEOUT};
use crate::model::failure::{Result, VolumeFailure};
use crate::model::state::VolumeClusterState;
use crate::rules::activity::BusyBoard;
use crate::rules::old_copies::{self, OldCopy, OldData};
use crate::rules::restore::command;
use crate::rules::{choice, survey, trial};
use k3s_server_base::formatting::size;

/// The arguments of `volume forget`.
#[derive(Clone, Debug, Default)]
pub struct ForgetCommand {
    /// A claim or a PersistentVolume; `None` for all.
    pub claim: Option<String>,
    /// The number of the only generation to delete.
    pub at: Option<u64>,
}

impl ForgetCommand {
    /// Returns whether the command names a copy beyond doubt. The name of a claim is not enough for
    /// an unknown volume, because the cluster that made the copy may still use such a claim.
    fn names_exactly(&self, state: &VolumeClusterState, copy: &OldCopy) -> bool {
        if self.at.is_some() {
            return true;
        }
        let Some(name) = &self.claim else { return false };
        *name == copy.volume || state.volumes.contains_key(&copy.volume)
    }

    /// Returns the volumes of which the command may delete all copies.
    fn whole_volumes(&self, state: &VolumeClusterState) -> Result<Vec<String>> {
        Ok(match (&self.claim, self.at) {
            (_, Some(_)) => Vec::new(),
            (Some(text), None) => {
                command::named(state, text)?.into_iter().map(String::from).collect()
            }
            (None, None) => state.volumes.keys().cloned().collect(),
        })
    }

    /// Returns the directories that the command keeps, because only they have some changes.
    fn left_behind(&self, state: &VolumeClusterState) -> Result<Vec<OldCopy>> {
        let volumes = self.whole_volumes(state)?;
        let mut all = old_copies::all(state).left_behind;
        all.retain(|copy| volumes.contains(&copy.volume));
        Ok(all)
    }

    fn select(&self, state: &VolumeClusterState) -> Result<Vec<OldCopy>> {
        let Some(text) = &self.claim else { return Ok(old_copies::freeable(state)) };
        if let Some(number) = self.at {
            return old_copies::generation(state, &command::resolve(state, text)?, number);
        }
        let names = command::named(state, text)?;
        if names == [text] && !state.gets_new_copies(text) {
            return Ok(old_copies::of_volume(state, text));
        }
        let mut all = old_copies::all(state).deletable;
        all.retain(|it| names.contains(&&*it.volume));
        if all.is_empty() && state.gets_new_copies(names[0]) && self.left_behind(state)?.is_empty()
        {
            let fix = format!(
                "to delete its present copies, first exclude the claim, or delete it and its PersistentVolume {}",
                names[0]
            );
            return Err(VolumeFailure::other("it is in use, and has no old copies")
                .with_fix(fix)
                .of(text));
        }
        Ok(all)
    }
}

impl<A: ClusterAccess> Operator<A> {
    /// Prints and returns what a command would delete.
    pub async fn plan_forget(&mut self, command: &ForgetCommand) -> Result<Vec<OldCopy>> {
        trial::refuse_changes(&self.read().await?)?;
        self.refresh(&[]).await?;
        // The copies of a claim that was deleted just before the command include its last one.
        let volumes = command.whole_volumes(&self.read().await?)?;
        self.wait_for_deleted_claims(&volumes).await?;
        let state = self.read().await?;
        let mut all = command.select(&state)?;

        for kept in all.extract_if(.., |it| it.is_adopted && !command.names_exactly(&state, it)) {
            self.access.print(&format!(
                "Keeping {kept}, which another cluster may have made; to delete it, run \
                 `k3s-server volume forget {}`",
                kept.volume
            ));
        }

        for kept in command.left_behind(&state)? {
            let claim = &state.record(&kept.volume).claim;
            self.access.print(&format!(
                "Keeping {kept}, which has changes that {claim} lacks; to give them up, first run \
                 `k3s-server volume backup {claim} --force`"
            ));
        }

        let offered = state.bound_volumes().flat_map(|it| choice::predecessors(&state, it));
        let offered = BTreeSet::from_iter(offered.map(|it| it.volume));
        for copy in &all {
            let remark = if copy.is_only_listed(&state) {
                "; this cluster cannot read it, so its files stay"
            } else if offered.contains(&copy.volume) {
                "; the claim was created again, and does NOT have this data"
            } else if copy.is_last_of_deleted_claim(&state) {
                "; the claim was deleted, and `undelete` NEEDS this to bring its data back"
            } else if matches!(&copy.data, OldData::Directory(it) if it.changes.is_some()) {
                "; it may have changes that NO copy has"
            } else {
                ""
            };
            let claim = Some(&state.record(&copy.volume).claim).filter(|it| !it.is_empty());
            self.access.print(&format!("{}: {copy}{remark}", claim.unwrap_or(&copy.volume)));
        }
        Ok(all)
    }

    /// Deletes old copies, and waits for those that are reachable.
    pub async fn forget(&mut self, copies: &[OldCopy]) -> Result<()> {
        let state = self.read().await?;
        let deletable: Vec<_> = copies.iter().filter(|it| !it.is_only_listed(&state)).collect();

        let names = Vec::from_iter(BTreeSet::from_iter(copies.iter().map(|it| it.volume.clone())));
        self.change_each(&names, &|_, changes, name| {
            for copy in copies.iter().filter(|copy| copy.volume == name) {
                copy.forget(changes.record(name));
            }
        })
        .await?;

        // The boards delete during a survey. That survey would also find a repository again whose
        // entry has just been dropped, because its files stay.
        if !deletable.is_empty() {
            self.refresh(&[]).await?;
        }
        let state = self.wait_for_deletion(deletable.clone()).await?;

        let (remaining, deleted): (Vec<&OldCopy>, Vec<_>) =
            deletable.into_iter().partition(|copy| copy.exists(&state));
        let freed = size(deleted.iter().map(|copy| copy.bytes).sum());
        self.access.print(&format!("Deleted about {freed}."));
        for cause in BTreeSet::from_iter(remaining.iter().filter_map(|it| it.obstacle(&state))) {
            self.access.print(&format!("More is deleted as soon as it is reachable: {cause}"));
        }
        Ok(())
    }

    /// Waits until each copy is deleted or unreachable, and returns the state at that time.
    async fn wait_for_deletion(&mut self, mut copies: Vec<&OldCopy>) -> Result<VolumeClusterState> {
        let mut state = self.read().await?;
        let mut progressed_at = state.now;

        while !copies.is_empty() {
            let count_before = copies.len();
            state = self.poll().await?;
            copies.retain(|copy| copy.exists(&state) && copy.obstacle(&state).is_none());

            if copies.len() < count_before {
                progressed_at = state.now;
            } else if state.now.abs_diff(progressed_at) > SURVEY_TIMEOUT {
                return Err(not_deleted(&state, copies[0]));
            }
        }
        Ok(state)
    }
}

/// Returns the failure for a copy that still exists. A busy board deletes it in its next survey.
fn not_deleted(state: &VolumeClusterState, copy: &OldCopy) -> VolumeFailure {
    let message = format!("the boards have not yet deleted {copy}");
    let serial = state.survey_request.serial;
    let awaited = state.boards.iter().filter(|board| survey::is_awaited(state, board, serial));
    let mut busy = awaited.filter_map(|board| BusyBoard::find(state, &board.node, None));

    if let Some(busy) = busy.find(|busy| busy.job.is_some()) {
        let failure = busy.failure();
        return VolumeFailure { message: format!("{message}\n{failure}"), ..failure };
    }
    let fix = "look for the cause in `journalctl -u 'k3s-server-volume-*'` on that board, and \
               repeat the command";
    VolumeFailure::other(message).with_fix(fix)
}
