//! Plans for this server's card, and records the decisions and what the copies take.

use std::sync::Arc;

use super::index_space;
use super::service::{StoreService, blocking};
use crate::model::card_space::CardSpace;
use crate::model::failure::Result;
use crate::model::protocol::VolumeJob;
use crate::model::records::{CARD_PREFIX, CardUsage};
use crate::model::state::{self, VolumeClusterState};
use crate::rules::card_limit::{self, CardPlan, MeasuredCard};
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::{self, ObjectChange};

/// Answers the requests for space on this server's card, and returns the next job that frees some.
pub(super) async fn update(
    service: &StoreService,
    state: &Arc<VolumeClusterState>,
) -> Result<Option<VolumeJob>> {
    let stored = state.cards.get(&service.name).copied().unwrap_or_default();
    let (plan, space) = match plan(service, state).await {
        Ok(planned) => planned,
        Err(failure) => {
            // The daemon would otherwise keep starting the agent.
            record_usage(service, CardUsage { has_job: false, ..stored }, stored).await?;
            return Err(failure);
        }
    };

    let usage =
        CardUsage { bytes: space.copies, limit: space.limit(), has_job: plan.job.is_some() };
    record_usage(service, usage, stored).await?;

    let decisions = plan.transaction(state, &service.own_card());
    if !decisions.success.is_empty() && !state::commit(&service.datastore, decisions).await? {
        // A record has changed since it was read, so the next round decides again.
        service.upkeep.notify_one();
        return Ok(plan.job);
    }

    for name in &plan.forgotten {
        tracing::info!(
            "{}: deleting the copies of {name}, because this card needs the space, and that claim \
             was deleted on its first day",
            state.record(name).claim
        );
        // The next round deletes the repository.
        service.upkeep.notify_one();
    }
    for (name, failure) in plan.refusals() {
        tracing::info!("{}: refused a backup, because {failure}", state.record(name).claim);
    }
    Ok(plan.job)
}

async fn plan(
    service: &StoreService,
    state: &Arc<VolumeClusterState>,
) -> Result<(CardPlan, CardSpace)> {
    let directory = service.card_directory().await?;
    let mut notes = Arc::clone(&service.pruning_notes).lock_owned().await;
    let state = Arc::clone(state);
    let target = service.own_card();

    blocking(move || {
        let (space, repositories) = directory.measure()?;
        if let Err(error) = index_space::reserve(&directory.path, space) {
            tracing::debug!("cannot reserve space for an index: {error}");
        }

        notes.retain(&repositories);
        let card = MeasuredCard { target, space, repositories };
        Ok((card_limit::plan(&state, &card, &notes), space))
    })
    .await
}

async fn record_usage(service: &StoreService, usage: CardUsage, stored: CardUsage) -> Result<()> {
    if !usage.differs_from(&stored) {
        return Ok(());
    }

    // Only this store writes the key.
    let key =
        KeyValue { key: format!("{CARD_PREFIX}{}", service.name).into(), ..KeyValue::default() };
    let change = ObjectChange::Write(serde_json::to_vec(&usage).unwrap_or_default());
    let write = TxnRequest { compare: Vec::new(), ..objects::unless_changed(&key, change) };
    state::commit(&service.datastore, write).await.map(drop)
}
