//! Keeps this store's password files and repositories in step with the cluster's keyring.
//!
//! The files let restic read the repositories without a datastore. They also outlive a restore of
//! the datastore, whose keyring may be older than the repositories, or absent.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::keyring_backup::KeyringBackup;
use super::keys::KnownKeys;
use super::service::{StoreService, blocking};
use super::storage::RepositoryStorage;
use crate::model::failure::{Context as _, Result, VolumeFailureKind};
use crate::model::password_files;
use crate::model::records::{BackupTarget, Repository};
use crate::model::secrets::{ClusterKey, Keyring, PASSWORD_FILE, SealedKeyring};
use crate::model::state::{self, VolumeClusterState};
use k3s_server_base::env::host;
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;

/// The time between two checks of the keyring's revision, and between attempts after a failure.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// Runs for as long as the store does.
pub(super) async fn run(service: Arc<StoreService>) {
    let timings = Timings::of_process();
    let mut seen_revision = None;
    let mut retry_at = Some(Instant::now());
    let mut last_failure = None;
    let mut backup = KeyringBackup::default();

    loop {
        let keyring = service.client.local_record::<SealedKeyring>().await;
        let revision = keyring.map(|record| record.revision).ok().or(seen_revision);
        let is_due = match retry_at {
            Some(time) => Instant::now() >= time,
            None => !service.outdated().is_empty(),
        };

        if revision != seen_revision || is_due {
            seen_revision = revision;
            let result = update_passwords(&service, &mut backup).await;
            if let Err(failure) = &result
                && Some(failure) != last_failure.as_ref()
            {
                tracing::info!("the update of the passwords is postponed: {failure}");
            }

            let delay = match &result {
                Ok(delay) => *delay,
                Err(_) if service.directories.default.join(PASSWORD_FILE).exists() => {
                    Some(RETRY_INTERVAL)
                }
                // The first update must not wait long for a quorum, because it writes the files.
                Err(_) => Some(INTERVAL),
            };
            retry_at = delay.map(|delay| Instant::now() + timings.pause(delay));
            last_failure = result.err();
        }

        tokio::time::sleep(timings.pause(INTERVAL)).await;
    }
}

/// Returns the directories with the files of the passwords: the default one, and that of the
/// repositories if they are on another disk, which may outlive the card.
async fn password_directories(service: &StoreService) -> Vec<PathBuf> {
    let default = service.directories.default.clone();
    match service.card_directory().await {
        Ok(card) if card.path != default => vec![default, card.path.clone()],
        Ok(_) | Err(_) => vec![default],
    }
}

/// Merges the keyrings of the files and the datastore, and then converts the repositories.
/// Returns the time until another is due even if the keyring is unchanged.
async fn update_passwords(
    service: &StoreService,
    backup: &mut KeyringBackup,
) -> Result<Option<Duration>> {
    let state = VolumeClusterState::read(&service.datastore).await?;
    let key = ClusterKey::beside(&service.datastore)?;
    let policy = state.policy()?;

    let env = host::env();
    let directories = password_directories(service).await;
    let mut in_files = Keyring::default();
    for directory in &directories {
        in_files = in_files.merged(&password_files::read(&env, directory)?);
    }
    let in_datastore = match state.keyring(&key) {
        Err(_) if state.sealed.is_none() && !in_files.current.is_empty() => Keyring::default(),
        stored => stored?,
    };
    let keyring = in_datastore.merged(&in_files);
    for directory in &directories {
        password_files::write(&env, directory, &keyring).await?;
    }

    // The files' passwords must not be served to agents whose keys follow from an old backup.
    if policy.has_plain_secrets() {
        return Ok(Some(RETRY_INTERVAL));
    }
    if keyring == in_datastore {
        // A conversion would also write a backup of the datastore to the real cluster's target.
        if service.is_trial {
            return Ok(None);
        }
        return convert_repositories(service, &state, &keyring, backup).await;
    }

    // The files have passwords that the datastore lacks, as after a restore.
    let was_change_undone = keyring.current != in_datastore.current && !keyring.retired.is_empty();
    let pending = if was_change_undone {
        state.change_on_all_targets()
    } else {
        state.pending_password_changes()
    };
    let record = key.seal(&keyring, pending);
    state::commit(&service.datastore, state.replacing_secrets(&record, None)).await?;
    Ok(Some(INTERVAL))
}

/// Gives this store's repositories the current password, and removes the retired ones once that is
/// safe. Returns the time until the next attempt, if one is needed.
async fn convert_repositories(
    service: &StoreService,
    state: &VolumeClusterState,
    keyring: &Keyring,
    backup: &mut KeyringBackup,
) -> Result<Option<Duration>> {
    // A job that has started with the previous password runs restic several times.
    let is_idle = !state.has_running_job();
    // New cards can decrypt only the copy of the keyring that the leader adds for the token.
    let may_remove = is_idle && state.sealed.as_ref().is_some_and(|it| !it.for_token.is_empty());

    let mut pending = Vec::new();
    for mut change in state.pending_password_changes() {
        let target = &change.target;
        if state.is_served_by(target, &service.name) {
            match change_password(service, state, target, keyring, backup, may_remove).await {
                Ok(()) if may_remove => continue,
                Ok(()) => change.failure = None,
                Err(failure) => change.failure = Some(one_line(&failure.message)),
            }
        }
        pending.push(change);
    }

    if pending != state.pending_password_changes()
        && let Some(record) = state.sealed.clone()
    {
        let record = SealedKeyring { pending, ..record };
        state::commit(&service.datastore, state.replacing_secrets(&record, None)).await?;
        return Ok(Some(INTERVAL));
    }

    if may_remove {
        let outdated = std::mem::take(&mut *service.outdated());
        for storage in outdated {
            if !storage.is_on_card() {
                backup.ensure(&service.datastore, keyring).await?;
            }
            convert(service, storage, keyring, true, true).await?;
        }
    }

    if pending.is_empty() {
        return Ok(None);
    }
    // Another server's target may become this one's, and a disk may be mounted again.
    Ok(Some(if may_remove { RETRY_INTERVAL } else { INTERVAL }))
}

/// Changes the password on one target. A disk or a bucket outlives the cards, so it keeps the
/// retired passwords until a backup of the datastore has the new one.
async fn change_password(
    service: &StoreService,
    state: &VolumeClusterState,
    target: &BackupTarget,
    keyring: &Keyring,
    backup: &mut KeyringBackup,
    may_remove: bool,
) -> Result<()> {
    if may_remove && !target.is_card() {
        convert_target(service, state, target, keyring, false).await?;
        backup.ensure(&service.datastore, keyring).await?;
    }
    convert_target(service, state, target, keyring, may_remove).await
}

/// Converts every repository on a target, also those of deleted volumes. One that fails does not
/// keep the others from being converted.
async fn convert_target(
    service: &StoreService,
    state: &VolumeClusterState,
    target: &BackupTarget,
    keyring: &Keyring,
    may_remove: bool,
) -> Result<()> {
    let opened = service.open(state, target).await?;
    let listed = opened.clone();
    let mut result = Ok(());
    for name in blocking(move || listed.listings()).await?.into_keys() {
        let searched = opened.clone();
        let wanted = name.clone();
        let storage = blocking(move || searched.repository(&wanted)).await?;
        let is_own = target.is_card()
            || state.record(&name).repository(target).is_some_and(Repository::is_written);
        let converted = convert(service, storage, keyring, is_own, may_remove).await;
        result = result.and(converted.cannot(format!("change the password of {name}")));
    }
    result
}

/// Returns the keys of a repository, or `None` if there is no repository.
fn known_keys<'a>(
    storage: &'a RepositoryStorage,
    keyring: &'a Keyring,
) -> Result<Option<KnownKeys<'a>>> {
    if !storage.check_exists()? {
        return Ok(None);
    }
    KnownKeys::of(storage, keyring).map(Some)
}

async fn convert(
    service: &StoreService,
    storage: RepositoryStorage,
    keyring: &Keyring,
    is_own: bool,
    may_remove: bool,
) -> Result<()> {
    let _writing = service.queue(&storage).writing.lock().await;
    let keyring = keyring.clone();
    blocking(move || {
        let mut keys = match known_keys(&storage, &keyring) {
            Ok(Some(keys)) => keys,
            Ok(None) => return Ok(()),
            // No password opens such a repository, and it must not hold up the others for ever.
            Err(failure) if failure.kind == VolumeFailureKind::Damaged => return Ok(()),
            Err(failure) => return Err(failure),
        };
        // An adopted repository stays exactly as its cluster has left it.
        if !is_own && keys.retired().next().is_none() {
            return Ok(());
        }
        keys.add_current()?;
        if may_remove { keys.remove_retired() } else { Ok(()) }
    })
    .await
}
