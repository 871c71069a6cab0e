//! Keeps the records true to this store's repositories, and deletes copies that have expired.
//!
//! A repository without a record is never deleted, and the record that a survey makes for it never
//! expires: the datastore may have been restored to an earlier state, or be that of a new cluster.

use std::sync::Arc;
use std::time::Duration;

use super::service::{StoreService, blocking};
use super::storage::RepositoryFileKind;
use crate::failure::Result;
use crate::records::{BackupTarget, Repository, VolumeRecord};
use crate::schedule;
use crate::state::{self, VolumeClusterState};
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
        let is_expired = schedule::update_retention(&state, name, &mut updated, is_clock_right);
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
    let is_obsolete = |repository: &Repository| {
        let volume = state.volumes.get(name);
        // A repository that no password of this cluster has opened may belong to another one.
        let is_ours = repository.unreadable.is_none() || !repository.generations.is_empty();
        (is_expired && is_ours)
            || volume.is_some_and(|it| schedule::is_superseded(state, it, repository))
    };
    for repository in record.repositories.clone() {
        let target = &repository.target;
        let is_gone = match service.storage(state, target, name) {
            Ok(storage) if is_obsolete(&repository) => {
                let _writing = service.writing.lock().await;
                // A backup that still runs must fail, because its base is about to be deleted.
                service.end_session(name, target);
                blocking(move || storage.destroy()).await?;
                let claim = &record.claim;
                announce!(EventId::VolumeCopiesDeleted, "{claim}: deleted the copies on {target}");
                true
            }
            // This server may have a new card, and then the record promises copies that are lost.
            Ok(storage) if matches!(target, BackupTarget::Server(_)) => {
                !repository.generations.is_empty()
                    && blocking(move || storage.list(RepositoryFileKind::Snapshots))
                        .await?
                        .is_empty()
            }
            Ok(_) | Err(_) => is_expired && !state.has_target(target),
        };
        record.repositories.retain(|known| !is_gone || known.target != *target);
    }
    let record = Some(record).filter(|record| !is_expired || !record.repositories.is_empty());
    if record != Some(state.record(name)) {
        // After a conflict the next round decides again.
        state::commit(&service.datastore, state.replacing(name, record.as_ref())).await?;
    }
    Ok(())
}
