//! Keeps the records true to this store's repositories, and deletes copies that have expired.
//!
//! A repository without a record is never deleted, and the record that a survey makes for it never
//! expires: the datastore may have been restored to an earlier state, or be that of a new cluster.

use std::sync::Arc;
use std::time::Duration;

use super::service::{StoreService, blocking};
use super::storage::RepositoryFileKind;
use crate::failure::Result;
use crate::records::{DirectoryState, Repository, VolumeRecord};
use crate::state::{self, VolumeClusterState};
use crate::{retention, schedule};
use k3s_server_base::announce;
use k3s_server_base::env::host;
use k3s_server_base::events::EventId;
use k3s_server_base::timings::Timings;

const INTERVAL: Duration = Duration::from_secs(60);

/// Runs for as long as the store does.
pub(super) async fn run(service: Arc<StoreService>) {
    let mut last_failure = None;
    loop {
        let failure = round(&service).await.err();
        if let Some(failure) = failure.as_ref().filter(|_| failure != last_failure) {
            tracing::info!("the upkeep of the repositories is postponed: {failure}");
        }
        last_failure = failure;
        tokio::time::sleep(Timings::of_process().pause(INTERVAL)).await;
    }
}

async fn round(service: &StoreService) -> Result<()> {
    let state = VolumeClusterState::read(&service.datastore, false).await?;
    state.policy()?;
    let is_clock_right = host::env().clock.is_synchronized() == Some(true);
    let mut result = Ok(());
    for (name, (record, _)) in &state.records {
        let mut updated = record.clone();
        let is_expired = retention::update_expiry(&state, name, &mut updated, is_clock_right);
        result = result.and(update(service, &state, name, updated, is_expired).await);
    }
    result
}

/// Deletes this store's obsolete repositories of one volume, and writes the record if it changed.
async fn update(
    service: &StoreService,
    state: &VolumeClusterState,
    name: &str,
    mut record: VolumeRecord,
    is_expired: bool,
) -> Result<()> {
    let mut orders = state.records.values().filter_map(|(it, _)| it.pending_restore(state.now));
    if orders.any(|order| order.source == name) {
        return Ok(());
    }
    for repository in record.repositories.clone() {
        let is_gone = match state.is_served_by(&repository.target, &service.name)
            && state.has_target(&repository.target)
        {
            true => clear(service, state, name, &repository, is_expired).await,
            false => Ok(is_expired && !state.has_target(&repository.target)),
        };
        // A second target that fails is tried again in the next round, and its backups report it.
        let is_gone = if repository.target.is_card() { is_gone? } else { is_gone.unwrap_or(false) };
        record.repositories.retain(|known| !is_gone || known.target != repository.target);
    }
    // A directory stays listed until the operator deletes it.
    let has_files = record
        .directories
        .iter()
        .any(|it| it.state == DirectoryState::Present && state.board_of(&it.node).is_some());
    let is_needed = if state.volumes.contains_key(name) { !is_expired } else { has_files };
    let record = Some(&record).filter(|record| is_needed || !record.repositories.is_empty());
    if record != Some(state.record(name)) {
        // After a conflict the next round decides again.
        state::commit(&service.datastore, state.replacing(name, record)).await?;
    }
    Ok(())
}

/// Deletes a repository of this store if it is obsolete, and returns whether it is gone. It does
/// not wake the second target otherwise.
async fn clear(
    service: &StoreService,
    state: &VolumeClusterState,
    name: &str,
    repository: &Repository,
    is_expired: bool,
) -> Result<bool> {
    let Repository { target, generations, listing, unreadable, .. } = repository;
    if !is_expired && !target.is_card() {
        return Ok(false);
    }
    let storage = service.open(state, target).await?.repository(name)?;
    let listed = storage.clone();
    let is_empty = blocking(move || listed.list(RepositoryFileKind::Snapshots)).await?.is_empty();
    // Snapshots that no password of this cluster has opened may belong to another one.
    let is_ours =
        is_empty || !generations.is_empty() || (!listing.is_empty() && unreadable.is_none());
    let is_superseded = state.volumes.get(name).is_some_and(|volume| {
        schedule::receiver(state, volume)
            .is_some_and(|it| retention::is_superseded(state, volume, repository, &it))
    });
    if !is_ours || !(is_expired || is_superseded) {
        // This server may have a new card, and then the record promises copies that are lost.
        return Ok(is_expired || (is_empty && !generations.is_empty()));
    }
    let _writing = service.queue(&storage).writing.lock().await;
    // A backup that still runs must fail, because its base is about to be deleted.
    service.end_session(name, target);
    blocking(move || storage.destroy()).await?;
    announce!(
        EventId::VolumeCopiesDeleted,
        "{}: deleted the copies on {target}",
        state.record(name).claim
    );
    Ok(true)
}
