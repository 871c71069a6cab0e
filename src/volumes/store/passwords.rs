//! Keeps this store's password files and repositories in step with the cluster's keyring.
//!
//! The files let restic read the repositories without a datastore. They also outlive a restore of
//! the datastore, whose keyring may be older than the repositories, or absent.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::keyring_backup::KeyringBackup;
use super::keys::KnownKeys;
use super::service::{StoreService, blocking};
use super::storage::RepositoryStorage;
use crate::failure::{Context as _, Result};
use crate::records::{BackupTarget, Repository};
use crate::secrets::{ClusterKey, Keyring, PASSWORD_FILE, SealedKeyring};
use crate::state::{self, VolumeClusterState};
use k3s_server_appliance::boards::record;
use k3s_server_appliance::conditions::formatting::one_line;
use k3s_server_base::env::{host, small_file};
use k3s_server_base::timings::Timings;

/// The time between two checks of the keyring's revision, and between attempts after a failure.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The file with the whole [`Keyring`] as JSON. No volume can have this name.
const KEYRING_FILE: &str = "KEYRING";

/// Runs for as long as the store does.
pub(super) async fn run(service: Arc<StoreService>) {
    let pause = |usual| Timings::of_process().pause(usual);
    let (mut seen, mut retry_at, mut last_failure) = (None, Some(Instant::now()), None);
    let mut backup = KeyringBackup::default();
    loop {
        let record = record::get_local_through::<SealedKeyring>(&service.datastore).await;
        let has_changed = record.is_ok_and(|it| seen.replace(it.revision) != Some(it.revision));
        let is_due = retry_at.map_or(!service.outdated().is_empty(), |at| at <= Instant::now());
        if has_changed || is_due {
            let result = round(&service, &mut backup).await;
            let failure = result.as_ref().err().cloned();
            if let Some(failure) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::info!("the update of the passwords is postponed: {failure}");
            }
            // The first round must not wait long for a quorum, because it writes the files.
            let has_files = service.directory.join(PASSWORD_FILE).exists();
            let delay = result.unwrap_or(Some(if has_files { RETRY_INTERVAL } else { INTERVAL }));
            (retry_at, last_failure) = (delay.map(|it| Instant::now() + pause(it)), failure);
        }
        tokio::time::sleep(pause(INTERVAL)).await;
    }
}

/// Does the next step. Returns the time until another is due even if the keyring is unchanged.
async fn round(service: &StoreService, backup: &mut KeyringBackup) -> Result<Option<Duration>> {
    let state = VolumeClusterState::read(&service.datastore, false).await?;
    let (key, local) = (ClusterKey::beside(&service.datastore)?, read_files(&service.directory));
    let is_encrypted = state.policy()?.password.is_empty();
    let stored = match state.keyring(&key) {
        Err(_) if state.sealed.is_none() && !local.current.is_empty() => Keyring::default(),
        stored => stored?,
    };
    let (keyring, mut pending) = (stored.merged(&local), state.pending_password_changes());
    write_files(&service.directory, &keyring).await?;
    if !is_encrypted {
        return Ok(Some(RETRY_INTERVAL));
    } else if keyring != stored {
        if keyring.current != stored.current && !keyring.retired.is_empty() {
            pending = state.change_on_all_targets();
        }
        let record = key.seal(&keyring, pending);
        state::commit(&service.datastore, state.replacing_secrets(&record, None)).await?;
        return Ok(Some(INTERVAL));
    }
    // A job that has started with the previous password runs restic several times.
    let is_idle = !state.has_running_job();
    // New cards can decrypt only the copy of the keyring that the leader adds for the token.
    let may_remove = is_idle && state.sealed.as_ref().is_some_and(|it| !it.for_token.is_empty());
    let before = pending.clone();
    for change in before.iter().filter(|it| state.is_served_by(&it.target, &service.name)) {
        let target = &change.target;
        let converted = async {
            if may_remove && !target.is_card() {
                convert_target(service, &state, target, &keyring, false).await?;
                backup.ensure(&service.datastore, &keyring).await?;
            }
            convert_target(service, &state, target, &keyring, may_remove).await
        };
        let converted = converted.await;
        pending.retain(|it| it != change || converted.is_err() || !may_remove);
        for it in pending.iter_mut().filter(|it| it.target == change.target) {
            it.failure = converted.as_ref().err().map(|failure| one_line(&failure.message));
        }
    }
    // Another server's target may become this one's, and a disk may be mounted again.
    let delay = (!pending.is_empty()).then_some(if may_remove { RETRY_INTERVAL } else { INTERVAL });
    if let Some(record) = state.sealed.clone().filter(|_| pending != before) {
        let record = SealedKeyring { pending, ..record };
        state::commit(&service.datastore, state.replacing_secrets(&record, None)).await?;
        return Ok(Some(INTERVAL));
    }
    let outdated = if may_remove { std::mem::take(&mut *service.outdated()) } else { Vec::new() };
    for storage in outdated {
        if !storage.is_on_card() {
            backup.ensure(&service.datastore, &keyring).await?;
        }
        convert(service, storage, &keyring, true, true).await?;
    }
    Ok(delay)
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
        let storage = opened.repository(&name)?;
        let is_own = target.is_card()
            || state.record(&name).repository(target).is_some_and(Repository::is_written);
        let converted = convert(service, storage, keyring, is_own, may_remove).await;
        result = result.and(converted.cannot(format!("change the password of {name}")));
    }
    result
}

async fn convert(
    service: &StoreService,
    storage: RepositoryStorage,
    keyring: &Keyring,
    is_own: bool,
    may_remove: bool,
) -> Result<()> {
    let (_writing, keyring) = (service.queue(&storage).writing.lock().await, keyring.clone());
    blocking(move || {
        if !storage.is_initialized()? {
            return Ok(());
        }
        let mut keys = KnownKeys::of(&storage, &keyring)?;
        // An adopted repository stays exactly as its cluster has left it.
        if !is_own && keys.retired().next().is_none() {
            return Ok(());
        }
        keys.add_current()?;
        if may_remove { keys.remove_retired() } else { Ok(()) }
    })
    .await
}

/// Returns the passwords in this store's files. Older releases wrote only [`PASSWORD_FILE`].
fn read_files(directory: &Path) -> Keyring {
    let json = fs::read(directory.join(KEYRING_FILE)).unwrap_or_default();
    let mut keyring: Keyring = serde_json::from_slice(&json).unwrap_or_default();
    let lines = fs::read_to_string(directory.join(PASSWORD_FILE)).unwrap_or_default();
    for password in lines.lines().filter(|line| !line.is_empty()) {
        keyring = keyring.merged(&Keyring::new(password.to_owned()));
    }
    keyring
}

/// Writes each file that differs. Earlier passwords stay, for repositories that still use them.
async fn write_files(directory: &Path, keyring: &Keyring) -> Result<()> {
    let lines: String = keyring.all().map(|password| format!("{password}\n")).collect();
    let json = serde_json::to_vec(keyring).unwrap_or_default();
    for (name, bytes) in [(KEYRING_FILE, json), (PASSWORD_FILE, lines.into_bytes())] {
        let path = directory.join(name);
        if fs::read(&path).ok().as_ref() != Some(&bytes) {
            let written = small_file::replace(&host::env(), &path, &bytes).await;
            written.cannot(format!("write {}", path.display()))?;
        }
    }
    Ok(())
}
