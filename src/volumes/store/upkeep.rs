//! Keeps the records true to this store's repositories, deletes those that `retention` allows, and
//! watches the space that the copies take.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;

use super::service::{StoreService, blocking};
use super::space_jobs;
use super::storage::{RepositoryFileKind, RepositoryStorage, TargetStorage};
use crate::model::failure::Result;
use crate::model::records::{BackupTarget, Repository};
use crate::model::state::{self, VolumeClusterState};
use crate::rules::retention::{self, DeletableRepository};
use crate::rules::{new_volumes, old_copies, schedule};
use k3s_server_appliance::boards::record::swapping;
use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::timings::Timings;

const INTERVAL: Duration = Duration::from_mins(1);

/// Runs for as long as the store does.
pub(super) async fn run(service: Arc<StoreService>) {
    let mut last_failure = None;
    loop {
        let failure = round(&service).await.err();
        if let Some(failure) = &failure
            && Some(failure) != last_failure.as_ref()
        {
            tracing::info!("the upkeep of the repositories is postponed: {failure}");
        }
        last_failure = failure;
        let pause = Timings::of_process().pause(INTERVAL);
        tokio::time::timeout(pause, service.upkeep.notified()).await.unwrap_or_default();
    }
}

async fn round(service: &StoreService) -> Result<()> {
    let state = service.client.state().await?;
    service.end_sessions_of_former_boards(&state);
    state.policy()?;

    // The card comes first, because the second target may hang.
    let planned = space_jobs::update(service, &state).await.map(drop);
    planned.and(update_records(service, &state).await)
}

async fn update_records(service: &StoreService, state: &VolumeClusterState) -> Result<()> {
    let round = Round { service, state, card: OnceCell::new(), second_target: OnceCell::new() };
    let being_read = retention::being_read(state);
    let mut result = Ok(());
    for name in state.records.keys().filter(|name| !being_read.contains(name)) {
        result = result.and(round.update(name).await);
    }
    result.and(round.watch_space().await)
}

/// One pass over the records. It opens a target only if that is needed, because a disk may sleep.
struct Round<'a> {
    service: &'a StoreService,
    state: &'a VolumeClusterState,
    card: OnceCell<Result<TargetStorage>>,
    second_target: OnceCell<Result<TargetStorage>>,
}

impl Round<'_> {
    fn serves(&self, target: &BackupTarget) -> bool {
        self.state.has_target(target) && self.state.is_served_by(target, &self.service.name)
    }

    async fn open(&self, target: &BackupTarget) -> Result<TargetStorage> {
        let opened = if target.is_card() { &self.card } else { &self.second_target };
        opened.get_or_init(|| self.service.open(self.state, target)).await.clone()
    }

    async fn repository(&self, target: &BackupTarget, name: &str) -> Result<RepositoryStorage> {
        let opened = self.open(target).await?;
        let name = name.to_owned();
        blocking(move || opened.repository(&name)).await
    }

    /// Maintains this store's repositories of one volume, and writes the record if it changed.
    async fn update(&self, name: &str) -> Result<()> {
        let Self { service, state, .. } = self;
        let mut record = state.record(name).clone();
        let mut result = Ok(());
        for mut repository in std::mem::take(&mut record.repositories) {
            let exists = self.maintain(name, &mut repository).await;
            if exists != Ok(false) {
                record.repositories.push(repository);
            }
            result = result.and(exists.map(drop));
        }

        new_volumes::note_deletion(state, name, &mut record);
        let record = old_copies::tidied(state, name, &record);
        if record.as_ref() != Some(state.record(name))
            && !state::commit(&service.datastore, state.replacing(name, record.as_ref())).await?
        {
            // Another store has changed the record, so the next round decides again.
            service.upkeep.notify_one();
        }
        result
    }

    /// Deletes or measures a repository if that is due, and returns whether it still exists.
    async fn maintain(&self, name: &str, repository: &mut Repository) -> Result<bool> {
        let Self { service, state, .. } = self;
        let target = &repository.target.clone();
        if !self.serves(target) {
            return Ok(true);
        }
        let receiver = state.volumes.get(name).and_then(|it| schedule::receiver(state, it));
        if let Some(decision) = DeletableRepository::of(state, name, repository, receiver.as_ref())
        {
            let storage = self.repository(target, name).await?;
            let _writing = service.queue(&storage).writing.lock().await;
            // A backup that still runs must fail, because its base is about to be deleted.
            service.end_session(name, target);
            let destroyed = blocking(move || storage.destroy(&decision)).await;
            if let Err(failure) = &destroyed
                && target.is_card()
                && new_volumes::was_deleted_on_first_day(state, name)
            {
                service.pruning_notes.lock().await.fail_deletion(name, state.now, &failure.message);
            }
            destroyed?;
            announce!(
                EventId::VolumeCopiesDeleted,
                "{}: deleted the copies of {name} on {target}",
                state.record(name).claim
            );
            // The next round shows the free space, and may find that a refused backup fits now.
            service.upkeep.notify_one();
            return Ok(false);
        }

        let is_old =
            !state.gets_new_copies(name) || retention::is_abandoned(state, name, repository);
        if is_old && repository.stored_bytes().is_none() {
            let storage = self.repository(target, name).await?;
            repository.measured =
                Some((repository.listing.clone(), blocking(move || storage.bytes()).await?));
        } else if state.gets_new_copies(name)
            && target.is_card()
            && !repository.generations.is_empty()
        {
            // This server may have a new card, and then the record promises copies that are lost.
            let storage = self.repository(target, name).await?;
            return Ok(!blocking(move || storage.list(RepositoryFileKind::Snapshots))
                .await?
                .is_empty());
        }
        Ok(state.gets_new_copies(name)
            || repository.stored_bytes() != Some(0)
            || !repository.generations.is_empty())
    }

    /// Records which of this store's targets are about to be filled by old copies.
    async fn watch_space(&self) -> Result<()> {
        let Self { service, state, .. } = self;
        let old = old_copies::freeable(state);
        let mut crowded = state.crowded.clone();

        let disk = state.second_target().filter(|it| *it != BackupTarget::S3 && self.serves(it));
        for target in disk.into_iter().chain([service.own_card()]) {
            let on_target = old.iter().filter(|copy| copy.is_on(state, &target));
            let old_bytes: u64 = on_target.map(|copy| copy.bytes).sum();

            let mut is_crowded = false;
            if old_bytes > 0 {
                // The backups report a target that fails.
                let Ok(storage) = self.open(&target).await else { continue };
                if let Some(space) = blocking(move || storage.space()).await? {
                    is_crowded = old_copies::is_crowded(state, &target, old_bytes, space);
                }
            }

            if !is_crowded {
                crowded.targets.retain(|(known, _)| *known != target);
            } else if crowded.targets.iter().all(|(known, _)| *known != target) {
                crowded.targets.push((target, state.now));
            }
        }

        if crowded != state.crowded {
            state::commit(&service.datastore, swapping(state.crowded_revision, Some(&crowded)))
                .await?;
        }
        Ok(())
    }
}
