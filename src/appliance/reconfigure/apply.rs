//! Reads the cluster's settings through the local server, and starts the rollout that changes them.

use super::encryption_state::EncryptionState;
use super::plans::encrypts;
use super::preview::ClusterSettings;
use super::secrets::RemainingSecrets;
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::rollout::leader::rules::{barring, missed_settings};
use crate::rollout::leader::sequencing;
use crate::rollout::record::settings::{ChangeVersion, SealedChange, SettingsChange};
use crate::rollout::record::settled::Subject;
use crate::rollout::{
    JobOutcome, Rollout, RolloutAction, RolloutError, RolloutPlan, RolloutState, RolloutView,
    command,
};
use k3s_server_base::env::Env;
use k3s_server_base::proto::node::FlagsRequest;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::datastore_error::DatastoreError;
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
    next_version: ChangeVersion,
}

async fn fetch_record(connection: &ClientTarget) -> Result<ClusterFlags, RecordError> {
    let reply =
        AdminClient::new(connection.open().await?).flags(FlagsRequest { local: false }).await?;
    Ok(ClusterFlags::decode(&reply.get_ref().record)
        .map_err(|it| tonic::Status::internal(it.to_string()))?)
}

/// Returns the rollout `id` if the record still has it, and it has not succeeded.
fn unfinished_apply(record: &Rollout, id: u64) -> Option<&Rollout> {
    let earlier = record.backlog.deferred.iter().chain(record.backlog.previous.as_deref());
    earlier.chain([record]).find(|it| it.id == id && it.state != RolloutState::Done)
}

/// Returns whether a board has the rollout's change. A job continues after a cancellation.
fn has_reached_a_board(rollout: &Rollout, view: &RolloutView) -> bool {
    let mut jobs = view.boards.iter().filter_map(|board| board.state.as_ref()?.job.as_ref());
    rollout.done > 0
        || jobs.any(|job| {
            rollout.has_issued(job.id) && !matches!(job.outcome, Some(JobOutcome::Failed(_)))
        })
}

async fn is_encryption_unfinished(
    connection: &ClientTarget,
    flags: &ClusterFlags,
    view: &RolloutView,
) -> Result<bool, RecordError> {
    if !encrypts(flags) {
        return Ok(false);
    }
    if EncryptionState::of(view).is_unfinished() {
        return Ok(true);
    }

    match RemainingSecrets::of(connection, flags).await {
        Ok(left) => Ok(left.plain > 0),
        Err(DatastoreError::Connection(error)) => Err(error.into()),
        Err(DatastoreError::Refused(status)) => Err(status.into()),
    }
}

impl<'a> ApplySession<'a> {
    /// Reads the state. `key` is the contents of `ca.key`.
    pub async fn open(connection: &'a ClientTarget, key: &'a [u8]) -> Result<Self, RolloutError> {
        // This record is read first, so that any later change of the others fails `begin`.
        let rollout = record::get_through::<Rollout>(connection).await?;
        let sealed = record::get_through::<SealedChange>(connection).await?;
        let flags = fetch_record(connection).await?;
        let sealed_rollout = sealed.value.as_ref().map_or(0, |change| change.rollout);
        let number = sealed.value.as_ref().map_or(0, |change| change.version.number);
        let last = sealed.value.and_then(|it| it.open(key)).unwrap_or_default();
        let view = command::view(connection).await?;
        let next_version =
            ChangeVersion { number: number.saturating_add(1), history: view.history };

        let unfinished = rollout.value.as_ref().and_then(|it| unfinished_apply(it, sealed_rollout));
        let has_reached_a_board = unfinished.is_some_and(|it| has_reached_a_board(it, &view));
        let cluster = ClusterSettings {
            is_encryption_unfinished: is_encryption_unfinished(connection, &flags, &view).await?,
            address: record::get_through(connection).await?.value.unwrap_or_default(),
            is_last_reverted: unfinished.is_some() && !has_reached_a_board,
            is_last_partial: has_reached_a_board || (unfinished.is_some() && last.follows_partial),
            last,
            view,
            flags,
        };
        Ok(Self {
            cluster,
            connection,
            key,
            rollout,
            sealed_revision: sealed.revision,
            sealed_rollout,
            next_version,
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
        let sealed = SealedChange::new(
            &*env.entropy,
            self.key,
            self.sealed_rollout,
            self.next_version,
            &in_force,
        );

        if record::swap_through(self.connection, self.sealed_revision, Some(&sealed)).await? {
            Ok(())
        } else {
            Err(RolloutError::Busy("it has just started".to_owned()))
        }
    }

    /// Reads the rollout record again, in which the leader also keeps notes. Fails if a rollout, or
    /// the job of a cancelled one, has changed the cluster while the operator read the summary.
    async fn confirm_state(&self) -> Result<RevisedRecord<Rollout>, RolloutError> {
        let current = record::get_through::<Rollout>(self.connection).await?;
        let progress = |rollout: &Rollout| (rollout.id, rollout.last_job);
        if current.value.as_ref().map(progress) != self.rollout.value.as_ref().map(progress) {
            return Err(RolloutError::Busy("it has just started".to_owned()));
        }

        if fetch_record(self.connection).await? != self.cluster.flags {
            let why = "it has just changed a critical flag, so run this command again";
            return Err(RolloutError::Busy(why.to_owned()));
        }
        Ok(current)
    }

    /// Stores the change and its rollout in one transaction.
    pub async fn begin(
        &self,
        env: &Env,
        plan: &RolloutPlan,
        change: &SettingsChange,
    ) -> Result<Rollout, RolloutError> {
        let before = self.confirm_state().await?;
        let id = env.entropy.next_u64();
        let mut rollout = sequencing::begin(before.value.as_ref(), &self.cluster.view, plan, id)?;

        // A change that merges no file does not make up for a cancelled one that did.
        if change.edits.is_none() && !rollout.subjects().contains(&Subject::Encryption) {
            rollout.limit_to(Subject::Flags, before.value.as_ref());
        }

        if change.edits.is_some() {
            missed_settings::overrule_edits(&mut rollout, &self.cluster.view);
        }
        if let (Some(file), Some(last_file)) = (&change.file, &self.cluster.last.file)
            && change.edits.is_some()
            && file.values == last_file.values
        {
            barring::keep_for_same_settings(&mut rollout, &self.cluster.view);
        }

        let sealed = SealedChange::new(&*env.entropy, self.key, id, self.next_version, change);
        let both = record::swap_both_through(
            self.connection,
            (self.sealed_revision, &sealed),
            (before.revision, &rollout),
        );
        both.await?
            .then_some(rollout)
            .ok_or_else(|| RolloutError::Busy("it has just started".to_owned()))
    }
}
