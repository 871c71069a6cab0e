//! The steps of `member remove` that keep the data of the member's volumes, if volume backups were
//! ever turned on.

use std::io::{self, Write};

use crate::cli::admin::AdminError;
use k3s_server_appliance::conditions::formatting::one_line;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_volumes::operator::VolumeCommand;
use k3s_server_volumes::records::BackupTarget;
use k3s_server_volumes::restore_plan::ClaimUsage;
use k3s_server_volumes::state::{Volume, VolumeClusterState};
use k3s_server_volumes::{choice, schedule};

/// The volumes that are backed up from a member's board.
#[derive(Default)]
pub(super) struct VolumesOfMember {
    server: String,
    volumes: Vec<Volume>,
    /// The commands that move them.
    moves: Vec<String>,
}

impl VolumesOfMember {
    /// Finds the volumes, and prints those of other boards whose only copy is on this member.
    pub(super) async fn find(
        connection: &ClientTarget,
        member: NodeId,
        out: &mut dyn Write,
    ) -> io::Result<Self> {
        let mut state = match VolumeClusterState::read(connection, true).await {
            Ok(state) => state,
            Err(failure) => {
                writeln!(out, "cannot make a last backup of the member's volumes: {failure}")?;
                return Ok(Self::default());
            }
        };
        let index = state.boards.iter().position(|board| board.member == member.get());
        let Some(index) = index.filter(|_| state.policy.is_some()) else {
            return Ok(Self::default());
        };
        let board = state.boards.remove(index);
        let is_there = |target: &BackupTarget| match target {
            BackupTarget::Server(server) | BackupTarget::Disk { server, .. } => {
                *server == board.name
            }
            BackupTarget::S3 => false,
        };
        let mut found = Self { server: board.name.clone(), ..Self::default() };
        for volume in state.volumes.values().filter(|it| schedule::is_scheduled(&state, it)) {
            let (record, name) = (state.record(&volume.name), choice::name_of(volume));
            let copies = || record.repositories.iter().filter(|it| it.newest().is_some());
            if volume.node == board.node {
                found.volumes.push(volume.clone());
                let node = choice::destination(&state, volume);
                found.moves.extend(
                    node.map(|node| format!("k3s-server volume restore {name} --to {node}")),
                );
            } else if copies().any(|it| is_there(&it.target)) {
                let has_another = copies().any(|it| state.has_target(&it.target));
                let which = if has_another { "a copy" } else { "the only copy" };
                let line = format!(
                    "that board holds {which} of {name}; its older generations leave with it"
                );
                writeln!(out, "{}", one_line(&line))?;
            }
        }
        Ok(found)
    }

    /// Backs up each volume, after the drain has stopped its app.
    pub(super) async fn make_last_copies(
        &self,
        datastore: &ClientTarget,
        out: &mut dyn Write,
    ) -> Result<(), AdminError> {
        for volume in &self.volumes {
            let claim = choice::name_of(volume);
            let print =
                &mut |line: &str| drop(writeln!(out, "{}", one_line(&format!("{claim}: {line}"))));
            let copied = async {
                let pods = ClaimUsage::read(datastore, volume).await?.pods_on(&volume.node);
                if !pods.is_empty() {
                    print(&format!(
                        "{} has not stopped, so its later writes get no copy",
                        pods.join(", ")
                    ));
                }
                let mut command = VolumeCommand { datastore, name: &volume.name, print };
                command.last_copy(Some(&self.server)).await
            };
            if let Err(failure) = copied.await {
                return Err(AdminError::Refused(one_line(&format!(
                    "nothing was removed, because the last backup of {claim} failed (use \
                     --without-last-copy to remove the member anyway): {failure}"
                ))));
            }
        }
        Ok(())
    }

    /// Prints the commands that bring the volumes to the remaining boards.
    pub(super) fn print_moves(&self, out: &mut dyn Write) -> io::Result<()> {
        self.moves
            .iter()
            .try_for_each(|it| writeln!(out, "to move a volume, run `{}`", one_line(it)))
    }
}
