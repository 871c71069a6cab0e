//! Reads the cluster's settings through the local server, and starts the rollout that changes them.

use super::plans::encrypts;
use super::preview::{ClusterSettings, NAME};
use super::secrets::RemainingSecrets;
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::rollout::settings::{SealedChange, SettingsChange};
use crate::rollout::{
    Rollout, RolloutAction, RolloutError, RolloutPlan, RolloutState, command, sequencing,
};
use k3s_server_base::env::Env;
use k3s_server_base::proto::node::FlagsRequest;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_settings::critical_flags::ClusterFlags;

/// The state of the cluster at one moment, on which at most one rollout can be based.
pub struct ApplySession<'a> {
    pub cluster: ClusterSettings,
    connection: &'a ClientTarget,
    key: &'a [u8],
    rollout: RevisedRecord<Rollout>,
    sealed_revision: i64,
    /// The id of the rollout with which the last change was stored.
    sealed_rollout: u64,
}

async fn fetch_record(connection: &ClientTarget) -> Result<ClusterFlags, RecordError> {
    let reply =
        AdminClient::new(connection.open().await?).flags(FlagsRequest { local: false }).await?;
    Ok(ClusterFlags::decode(&reply.get_ref().record)
        .map_err(|it| tonic::Status::internal(it.to_string()))?)
}

impl<'a> ApplySession<'a> {
    /// Reads the state. `key` is the contents of `ca.key`.
    pub async fn open(connection: &'a ClientTarget, key: &'a [u8]) -> Result<Self, RolloutError> {
        // This record is read first, so that any later change of the others fails `begin`.
        let rollout = record::get_through::<Rollout>(connection).await?;
        let sealed = record::get_through::<SealedChange>(connection).await?;
        let flags = fetch_record(connection).await?;
        let sealed_rollout = sealed.value.as_ref().map_or(0, |change| change.rollout);
        let last = sealed.value.and_then(|it| it.open(key)).unwrap_or_default();
        let is_partial = |it: &Rollout| {
            it.name == NAME
                && (0 < it.done || last.follows_partial)
                && it.state != RolloutState::Done
        };
        let cluster = ClusterSettings {
            has_plain_secrets: encrypts(&flags)
                && RemainingSecrets::of(connection, &flags).await.is_ok_and(|left| 0 < left.plain),
            address: record::get_through(connection).await?.value.unwrap_or_default(),
            is_last_reverted: rollout.value.as_ref().is_some_and(|it| {
                it.name == NAME && it.done == 0 && it.state != RolloutState::Done
            }),
            is_last_partial: rollout.value.as_ref().is_some_and(is_partial),
            last,
            view: command::view(connection).await?,
            flags,
        };
        Ok(Self {
            cluster,
            connection,
            key,
            rollout,
            sealed_revision: sealed.revision,
            sealed_rollout,
        })
    }

    /// Returns the unfinished rollout of an earlier file, if `rollout cancel` would end it.
    pub fn superseded(&self) -> Option<&Rollout> {
        let rollout = sequencing::addressed_rollout(
            self.rollout.value.as_ref()?,
            sequencing::OperatorRequest::Cancel,
        )?;
        if rollout.step()?.action == RolloutAction::ApplySettings { Some(rollout) } else { None }
    }

    /// Fails if a rollout cannot start now.
    pub fn check_can_start(&self) -> Result<(), RolloutError> {
        sequencing::check_can_start(self.rollout.value.as_ref(), &self.cluster.view).map(drop)
    }

    /// Stores a file that changes no board, so that the next one is compared with it.
    pub async fn remember(&self, env: &Env, change: &SettingsChange) -> Result<(), RolloutError> {
        let in_force = SettingsChange { previous_file: change.file.clone(), ..change.clone() };
        let sealed = SealedChange::new(&*env.entropy, self.key, self.sealed_rollout, &in_force);

        if record::swap_through(self.connection, self.sealed_revision, Some(&sealed)).await? {
            Ok(())
        } else {
            Err(RolloutError::Busy("it has just started".to_owned()))
        }
    }

    /// Stores the change and its rollout in one transaction.
    pub async fn begin(
        &self,
        env: &Env,
        plan: &RolloutPlan,
        change: &SettingsChange,
    ) -> Result<Rollout, RolloutError> {
        let id = env.entropy.next_u64();
        let rollout = sequencing::begin(self.rollout.value.as_ref(), &self.cluster.view, plan, id)?;
        let sealed = SealedChange::new(&*env.entropy, self.key, id, change);
        let both = record::swap_both_through(
            self.connection,
            (self.sealed_revision, &sealed),
            (self.rollout.revision, &rollout),
        );
        both.await?
            .then_some(rollout)
            .ok_or_else(|| RolloutError::Busy("it has just started".to_owned()))
    }
}
