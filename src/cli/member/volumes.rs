//! The steps of `member remove` that keep the data of the member's volumes, if volume backups were
//! ever turned on.

use std::io::{self, Write};

use crate::cli::admin::AdminError;
use k3s_server_base::formatting::one_line;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_volumes::model::failure::VolumeFailure;
use k3s_server_volumes::model::state::{Volume, VolumeClusterState};
use k3s_server_volumes::operator::{Operator, ServerAccess};
use k3s_server_volumes::rules::restore::advice;
use k3s_server_volumes::rules::{apps, schedule};

/// The volumes that are backed up from a member's board.
#[derive(Default)]
pub(super) struct VolumesOfMember {
    server: String,
    volumes: Vec<Volume>,
    /// The names of its volumes that await the last copy after the deletion of their claims.
    deleted: Vec<String>,
}

fn refused(failure: VolumeFailure) -> AdminError {
    AdminError::Refused(one_line(&format!(
        "nothing was removed, because a last backup failed (use --without-last-copy to remove the \
         member anyway): {failure}"
    )))
}

impl VolumesOfMember {
    /// Finds the volumes, and prints those of other boards whose only copy is on this member.
    pub(super) async fn find(
        connection: &ClientTarget,
        member: NodeId,
        out: &mut dyn Write,
    ) -> io::Result<Self> {
        let mut state = match VolumeClusterState::read_local(connection).await {
            Ok(state) => state,
            Err(failure) => {
                writeln!(out, "cannot make a last backup of the member's volumes: {failure}")?;
                return Ok(Self::default());
            }
        };
        if state.policy().is_err() {
            return Ok(Self::default());
        }
        let Some(index) = state.boards.iter().position(|board| board.member == member.get()) else {
            return Ok(Self::default());
        };

        // From here on, the state describes the cluster after the removal.
        let board = state.boards.remove(index);

        let mut volumes = Vec::new();
        for volume in state.volumes.values().filter(|it| schedule::is_scheduled(&state, it)) {
            if volume.node == board.node {
                volumes.push(volume.clone());
                print_excluded_paths(volume, out)?;
            } else {
                print_lost_copy(&state, volume, &board.name, out)?;
            }
        }

        let mut deleted = Vec::new();
        for volume in state.volumes.values().filter(|it| board.is_up && it.node == board.node) {
            deleted.extend(volume.awaits_last_copy().then(|| volume.name.clone()));
        }
        Ok(Self { server: board.name, volumes, deleted })
    }

    /// Waits until the board has ended its present job, so that no drained app waits for that.
    pub(super) async fn wait_for_board(
        &self,
        datastore: &ClientTarget,
        out: &mut dyn Write,
    ) -> Result<(), AdminError> {
        let mut operator = Operator::new(ServerAccess { datastore, out });
        operator.wait_for_deleted_claims(&self.deleted).await.map_err(refused)?;
        if self.volumes.is_empty() {
            return Ok(());
        }
        operator.prepare_last_copy(&self.names()).await.map_err(refused)
    }

    /// Lets the board make its backups again, after a drain has failed.
    pub(super) async fn release_board(&self, datastore: &ClientTarget, out: &mut dyn Write) {
        if self.volumes.is_empty() {
            return;
        }
        let mut operator = Operator::new(ServerAccess { datastore, out });
        // If this fails, the reservation lapses by itself.
        drop(operator.cancel_last_copy(&self.names()).await);
    }

    fn names(&self) -> Vec<String> {
        self.volumes.iter().map(|volume| volume.name.clone()).collect()
    }

    /// Backs up each volume, after the drain has stopped its app.
    pub(super) async fn make_last_copies(
        &self,
        datastore: &ClientTarget,
        out: &mut dyn Write,
    ) -> Result<(), AdminError> {
        if self.volumes.is_empty() {
            return Ok(());
        }
        let state = Operator::new(ServerAccess { datastore, out }).read().await.map_err(refused)?;
        for volume in &self.volumes {
            let mut line = format!("{}: making a last backup on {}", volume.label(), volume.node);
            let pods = apps::names(&apps::pods_on(&state, volume, &volume.node));
            if !pods.is_empty() {
                line += &format!("; {pods} has not stopped, so its later writes get no copy");
            }
            drop(writeln!(out, "{}", one_line(&line)));
        }
        let mut operator = Operator::new(ServerAccess { datastore, out });
        operator.last_copy(&self.names(), &self.server).await.map_err(refused)
    }

    /// Prints the command that brings the volumes to the remaining boards.
    pub(super) fn print_moves(&self, out: &mut dyn Write) -> io::Result<()> {
        let Some(volume) = self.volumes.first() else { return Ok(()) };
        writeln!(out, "to move its apps, run `{}`", one_line(&advice::move_command(&volume.node)))
    }
}

/// Prints the paths of a volume that no backup contains, if there are any.
fn print_excluded_paths(volume: &Volume, out: &mut dyn Write) -> io::Result<()> {
    if volume.options.excludes.is_empty() {
        return Ok(());
    }

    let line = format!(
        "no copy of {} has {}; these paths stay in {}",
        volume.label(),
        volume.options.excludes.join(", "),
        volume.path.display()
    );
    writeln!(out, "{}", one_line(&line))
}

/// Prints a warning if the server that leaves holds a copy of another board's volume.
fn print_lost_copy(
    remaining: &VolumeClusterState,
    volume: &Volume,
    server: &str,
    out: &mut dyn Write,
) -> io::Result<()> {
    let record = remaining.record(&volume.name);
    let copies: Vec<_> = record.repositories.iter().filter(|it| it.newest().is_some()).collect();
    if !copies.iter().any(|copy| copy.target.server() == Some(server)) {
        return Ok(());
    }

    let has_another = copies.iter().any(|copy| remaining.has_target(&copy.target));
    let which = if has_another { "a copy" } else { "the only copy" };
    let name = volume.label();
    let line = format!("that board holds {which} of {name}; its older generations leave with it");
    writeln!(out, "{}", one_line(&line))
}
