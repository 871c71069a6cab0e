//! Implements the operator's commands on the password of the repositories.
//!
//! A change is one write to the datastore, which keeps the previous passwords. The stores then
//! convert their repositories (`store::passwords`), so an interrupted command loses nothing.

use std::path::Path;
use std::time::Duration;

use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::password_files;
use crate::model::records::{BackupPolicy, BackupTarget};
use crate::model::secrets::{self, ClusterKey, Keyring, PendingChange, STORE_DIRECTORY};
use crate::model::state::{self, VolumeClusterState};
use crate::rules::activity::RunningJob;
use k3s_server_base::env::host;
use k3s_server_cluster::client::ClientTarget;

const POLL: Duration = Duration::from_millis(500);

/// The number of polls for which a change waits for the stores.
const CHANGE_POLLS: u32 = 1_200;

/// Returns the current password.
pub fn current(state: &VolumeClusterState, datastore: &ClientTarget) -> Result<String> {
    Ok(state.keyring(&ClusterKey::beside(datastore)?)?.current)
}

/// Makes sure that the cluster has a password before backups are turned on. A new one is only ever
/// stored encrypted.
pub async fn establish(datastore: &ClientTarget) -> Result<()> {
    loop {
        let state = VolumeClusterState::read(datastore).await?;
        if state.sealed.is_some()
            || state.policy.as_ref().is_some_and(BackupPolicy::has_plain_secrets)
        {
            return Ok(());
        }

        // Repositories may exist from before the datastore was restored to an earlier state.
        // If this user cannot read the files, the store adds their passwords later.
        let password = match password_files::read(&host::env(), Path::new(STORE_DIRECTORY)) {
            Ok(earlier) if !earlier.current.is_empty() => earlier.current,
            Ok(_) | Err(_) => secrets::random(),
        };
        let record = ClusterKey::beside(datastore)?.seal(&Keyring::new(password), Vec::new());
        state::commit(datastore, state.replacing_secrets(&record, None)).await?;
    }
}

/// Adds the password of repositories that were made elsewhere. They are not changed.
pub async fn adopt(datastore: &ClientTarget, password: &str) -> Result<()> {
    let key = ClusterKey::beside(datastore)?;
    loop {
        let state = VolumeClusterState::read(datastore).await?;
        state.policy()?;
        let mut keyring = state.keyring(&key).unwrap_or_else(|_| Keyring::new(password.to_owned()));
        keyring.adopt(password);
        let record = key.seal(&keyring, state.pending_password_changes());
        if state::commit(datastore, state.replacing_secrets(&record, None)).await? {
            return Ok(());
        }
    }
}

/// Replaces the password by a random one, and returns that.
pub async fn change(datastore: &ClientTarget) -> Result<String> {
    let key = ClusterKey::beside(datastore)?;
    loop {
        let state = VolumeClusterState::read(datastore).await?;
        // A store would give the new password to a key that follows from an old backup.
        if state.policy()?.has_plain_secrets() {
            return Err(VolumeFailure::other(
                "the present password is still stored unencrypted; repeat the command when no \
                 volume is being copied or restored",
            ));
        }
        let keyring = state.keyring(&key).unwrap_or_default().changed(secrets::random());
        let record = key.seal(&keyring, state.change_on_all_targets());
        if state::commit(datastore, state.replacing_secrets(&record, None)).await? {
            return Ok(keyring.current);
        }
    }
}

/// Waits until the stores have converted their repositories, and prints the progress. Fails with
/// the targets that still need the previous password.
pub async fn follow_change(datastore: &ClientTarget, print: &mut dyn FnMut(&str)) -> Result<()> {
    let mut printed = Vec::<BackupTarget>::new();
    let mut polls = 0;
    let mut has_named_job = false;
    loop {
        let state = VolumeClusterState::read(datastore).await;
        let state = state.cannot("follow the change, which the servers continue")?;
        let pending = state.pending_password_changes();
        for PendingChange { target, .. } in state.change_on_all_targets() {
            if pending.iter().all(|it| it.target != target) && !printed.contains(&target) {
                print(&format!("the copies on {target} have the new password"));
                printed.push(target);
            }
        }

        if pending.is_empty() {
            let keyring = state.keyring(&ClusterKey::beside(datastore)?);
            if keyring.is_ok_and(|keyring| !keyring.adopted.is_empty()) {
                print(
                    "copies on a disk or in a bucket that another cluster has made keep their password",
                );
            }
            return Ok(());
        }

        let are_all_blocked = pending.iter().all(|change| obstacle(&state, change).is_some());
        if are_all_blocked || polls == CHANGE_POLLS {
            let lines: Vec<_> = pending.iter().map(|it| describe_pending(&state, it)).collect();
            return Err(VolumeFailure::other(lines.join("\n")));
        }

        if state.has_running_job() && !has_named_job {
            print(&format!("waiting, because {}", job_with_previous_password(&state)));
            print(
                "the change cannot go first, but the servers finish it even if you end this command",
            );
            has_named_job = true;
        }
        polls += 1;
        tokio::time::sleep(POLL).await;
    }
}

fn job_with_previous_password(state: &VolumeClusterState) -> String {
    for board in &state.boards {
        if let Some(job) = RunningJob::on(state, &board.node) {
            return format!("{} {job}, and may use the previous password", board.node);
        }
    }
    "an interrupted backup or restore has not been repeated yet".to_owned()
}

/// Returns the reason why a target cannot get the new password now.
fn obstacle(state: &VolumeClusterState, change: &PendingChange) -> Option<String> {
    match state.store_of(&change.target) {
        Ok(_) => change.failure.clone(),
        Err(failure) => Some(failure.message),
    }
}

fn describe_pending(state: &VolumeClusterState, change: &PendingChange) -> String {
    let cause = obstacle(state, change).unwrap_or_else(|| "its server has not finished".into());
    format!("the copies on {} still need the previous password: {cause}", change.target)
}
