//! Lets the spare board of a trial restore stand in for all boards of the real cluster, so that
//! `volume restore` brings every volume to it. The store only reads the disk or the bucket there.

use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{BackupPolicy, BackupTarget};
use crate::model::state::{self, Volume, VolumeClusterState};
use crate::rules::carry_over;
use k3s_server_appliance::boards::record::swapping;
use k3s_server_cluster::client::ClientTarget;

/// Returns the failure of an attempt to change the copies during a trial.
pub fn refusal() -> VolumeFailure {
    VolumeFailure::other("this cluster is a trial, which only reads the copies of the real one")
        .with_fix("run the command on a server of the real cluster")
}

/// Fails if the cluster is a trial.
pub fn refuse_changes(state: &VolumeClusterState) -> Result<()> {
    if state.trial_server().is_some() { Err(refusal()) } else { Ok(()) }
}

/// Returns the policy with the real cluster's disk on the spare board, unless it is there already.
fn with_local_disk(state: &VolumeClusterState, spare: &str) -> Option<BackupPolicy> {
    let policy = state.policy.as_ref()?;
    let Some(BackupTarget::Disk { server, path }) = &policy.second_target else { return None };
    if server == spare {
        return None;
    }
    let disk = BackupTarget::Disk { server: spare.to_owned(), path: path.clone() };
    Some(BackupPolicy { second_target: Some(disk), ..policy.clone() })
}

/// In a trial, gives the spare board the disk and the volumes of the other boards.
pub async fn take_over(datastore: &ClientTarget, state: &VolumeClusterState) -> Result<()> {
    let Some(spare) = state.trial_server() else { return Ok(()) };
    if let Some(policy) = with_local_disk(state, &spare.name) {
        state::commit(datastore, swapping(state.policy_revision, Some(&policy))).await?;
    }

    // A volume whose affinity needs a label of the real board stays where it is.
    let is_movable = |volume: &&Volume| matches!(state.moved(volume, &spare.node), Ok(Some(_)));
    let movable: Vec<_> = state.volumes.values().filter(is_movable).collect();
    if movable.is_empty() {
        return Ok(());
    }

    let mut with_pods = state.clone();
    with_pods.read_pods(datastore).await?;
    for volume in movable {
        // After a conflict, the next iteration tries again.
        state::commit(datastore, carry_over::repeated_move(&with_pods, volume, &spare.node)?)
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::secrets::SealedKeyring;
    use k3s_server_appliance::boards::record::key;
    use k3s_server_data::restore::trial::KEPT_RECORDS;

    #[test]
    fn trial_keeps_the_policy_and_the_passwords() {
        assert_eq!([key::<BackupPolicy>(), key::<SealedKeyring>()], KEPT_RECORDS);
    }
}
