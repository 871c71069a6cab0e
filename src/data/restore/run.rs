//! Runs the steps of a restore in order.

use std::fs;
use std::path::Path;

use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::layout::LOCK;
use k3s_server_base::proto::etcdserverpb::DeleteRangeRequest;
use k3s_server_base::proto::node::{Credentials, Reset};
use k3s_server_base::types::{ClusterId, unix_millis};
use k3s_server_cluster::identity::{self, Identity, MembershipPhase};
use k3s_server_cluster::join;
use k3s_server_cluster::token::{self, AuthorityHash, Password, rotation};
use k3s_server_k3s::service::program;
use k3s_server_raft::Member;
use k3s_server_settings::config::Config;
use k3s_server_store::command::Command;
use serde::{Deserialize, Serialize};

use super::backup::{self, LoadedBackup, RestoreRequest};
use super::board_objects::BoardObjects;
use super::error::RestoreError;
use super::local_data::LocalData;
use super::plan::{Restore, RestorePlan, RestoreScope, Step};
use super::progress::{ProgressReporter, RestoreProgress};
use super::{replace_files, report, trial};
use crate::conversion::ConversionError;
use crate::conversion::convert::{ConversionSummary, RestoreAdjustments, TargetNode};
use crate::conversion::stage::RestoredCredentials;
use crate::data_dir::{DataDirError, LockedDataDir};
use crate::recovery::leave_cluster::{self, ReplacementSource};
use crate::recovery::reset_flag;

/// Runs `cluster-reset-restore-path`. As in K3s, the other servers are left to the operator.
/// Returns the report.
pub async fn as_reset(config: &Config, env: &Env, named: &Path) -> Result<String, RestoreError> {
    let dir = &config.db_dir;
    reset_flag::check(env, dir)?;
    let request = RestoreRequest::open(config, env, named).await?;
    let restore = Restore { config, env, request: &request, scope: RestoreScope::Alone };
    let done = restore.run(&mut |progress| tracing::info!("{progress}")).await?;
    reset_flag::done(env, dir).await?;

    // The service's user cannot change the configuration.
    if let Some(path) = trial::dropin_in_force(config) {
        let path = path.display();
        tracing::warn!(
            "delete {path}, which turns off pods, notifications and backups for a trial"
        );
    }
    Ok(format!("{}. {}", done.restored, reset_flag::guidance(&done.left)))
}

/// The description of what a restore would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePreview {
    /// The warning that the operator must confirm.
    pub warning: String,
    /// The value for [`RestoreRequest::confirmed`].
    pub named_servers: Vec<u64>,
    /// The node ids for [`RestoreRequest::silent`].
    pub silent_servers: Vec<u64>,
}

/// A restore whose new state is complete, but not yet in place.
struct Prepared {
    plan: RestorePlan,
    summary: ConversionSummary,
    /// The cluster's password after the restore.
    password: Password,
    /// The id of the restore's record.
    id: u64,
}

/// The result of a restore.
struct Outcome {
    /// The sentence about the restored data.
    restored: String,
    /// The other servers of the replaced cluster.
    left: Vec<Member>,
    /// The lines about the servers in `left` that need the operator's attention.
    exceptions: String,
}

impl Restore<'_> {
    /// Describes what [`Restore::replace`] would do. It changes no data, and works while the server
    /// runs.
    pub async fn preview(
        &self,
        progress: &mut ProgressReporter<'_>,
    ) -> Result<RestorePreview, RestoreError> {
        backup::with_scratch_dir(self.env, async |scratch| {
            let here = LocalData::from_small_files(self.env, &self.config.db_dir)?;
            let plan = self.plan(Step::Preview, &here, scratch, progress).await?;
            let named_servers = plan.recipients.iter().map(|(_, one)| one.incarnation).collect();
            let silent_servers = plan.silent.iter().map(|node| node.get()).collect();
            let here = LocalData { objects: BoardObjects::of_server(self.config).await, ..here };
            let installed_k3s = blocking(program::version).and_then(|it| it.parse().ok());
            let warning = report::warning(&plan, &here, self.scope, installed_k3s);
            Ok(RestorePreview { warning, named_servers, silent_servers })
        })
        .await
    }

    /// Replaces this server's data and sends the orders. Returns the report.
    pub async fn replace(
        &self,
        progress: &mut ProgressReporter<'_>,
    ) -> Result<String, RestoreError> {
        let done = self.run(progress).await?;
        Ok(done.restored + &done.exceptions)
    }

    async fn run(&self, progress: &mut ProgressReporter<'_>) -> Result<Outcome, RestoreError> {
        let env = self.env;
        let dir = &self.config.db_dir;
        let dir_existed = dir.exists();
        let dir_was_empty = env.disk.list(dir).unwrap_or_default().is_empty();

        let locked = LockedDataDir::take(env, dir)?;
        finish_interrupted(env, dir).await?;
        if matches!(locked.identity(env), Err(DataDirError::Orphan { .. })) {
            // Only data with an identity file is quarantined. An empty one counts as damaged.
            let path = dir.join(identity::FILE);
            small_file::replace(env, &path, b"").await.map_err(RestoreError::io(&path))?;
        }
        let here = LocalData::read(self.config, env, locked).await?;

        // Reading the data has released the lock.
        let _locked = LockedDataDir::take(env, dir)?;
        let prepared = self.prepare(&here, progress).await;
        if prepared.is_err() {
            // Cleanup errors are ignored, so that the original error is reported.
            drop(replace_files::remove_scratch(dir));
            if dir_was_empty {
                drop(env.disk.remove(&dir.join(LOCK)));
            }
            if !dir_existed {
                drop(fs::remove_dir(dir));
            }
        }
        let Prepared { plan, summary, password, id } = prepared?;

        let RestoreRequest { tokens, token_in_file, .. } = self.request;
        for password in here.password.iter().chain(&tokens.given).chain(token_in_file) {
            // The configuration or a later backup may still use this token.
            token::remember(env, dir, password).await.map_err(RestoreError::io(dir))?;
        }
        let quarantine_dir = replace_files::replace(env, dir).await?;

        if self.scope == RestoreScope::Alone {
            // A restore with K3s' flags has no prompt.
            for line in report::flags_warning(&plan.backup).lines() {
                tracing::warn!("{line}");
            }
        }

        // Last, so that a restore which fails or is interrupted leaves no order behind.
        let sources = std::slice::from_ref(&plan.server);
        let failed = plan.others.order(&plan.recipients, id, sources, &plan.credentials).await;

        Ok(Outcome {
            restored: report::restored(&plan.backup, &summary, quarantine_dir.as_deref())
                + report::token_note(&here, &plan.backup, &password)
                + &report::authority_note(&plan),
            left: plan.history.left(&plan.server),
            exceptions: report::exceptions(&plan) + &report::failed_orders(&failed),
        })
    }

    /// Runs all steps that may be refused or fail without changing the data.
    async fn prepare(
        &self,
        here: &LocalData,
        progress: &mut ProgressReporter<'_>,
    ) -> Result<Prepared, RestoreError> {
        let env = self.env;
        let dir = &self.config.db_dir;
        let scratch = replace_files::scratch(env, dir)?;
        let mut plan = self.plan(Step::Replace, here, &scratch, progress).await?;

        let known_password = plan.backup.password().or(here.password.as_ref()).or(self
            .request
            .tokens
            .given
            .as_ref());
        let password = known_password.cloned().unwrap_or_else(|| Password::random(env));
        let record = restore_record(env, &plan.authority, &password);
        let id = record.id;
        let adjustments = self.adjustments(&plan, here, record);

        let identity = Identity {
            cluster: ClusterId::new(plan.authority.cluster),
            node: plan.server.id,
            epoch: 0,
            phase: MembershipPhase::Bootstrapping,
        };
        let node = TargetNode { identity, name: &plan.server.name, succession: Some(&adjustments) };
        let credentials = RestoredCredentials::new(&plan.authority, &password);
        let LoadedBackup { path, database, .. } = &mut plan.backup;
        let progress = &mut |step| progress(RestoreProgress::Converting(step));
        let summary =
            replace_files::prepare(env, dir, path, database, &node, credentials, progress).await?;

        Ok(Prepared { plan, summary, password, id })
    }

    /// Returns the changes that the restore makes on top of the backup's keys.
    fn adjustments(
        &self,
        plan: &RestorePlan,
        here: &LocalData,
        record: Reset,
    ) -> RestoreAdjustments {
        let mut adjustments = plan.history.succession(&plan.server, record);
        let commands = &mut adjustments.left;

        if let Some(flags) = plan.backup.restored_flags() {
            commands.push(join::flags::record_command(&flags));
        }
        // This precedes the deletions of a trial, which would otherwise get these records back.
        commands.extend(plan.backup.volume_requests.end_all());
        if matches!(self.scope, RestoreScope::Trial { .. }) {
            commands.extend(delete_shared_records());
        }
        // On a new card, the handover deletes that card's previous password.
        if here.identity.is_some() {
            commands.extend(plan.backup.objects.delete_outdated_passwords(&here.objects));
        }

        let origin = plan.backup.database.origin();
        if origin.is_some_and(|origin| origin.cluster.get() != plan.authority.cluster) {
            adjustments.erasures.extend(delete_encrypted_tokens());
        }

        adjustments
    }
}

/// Returns the record of a restore that happens now. It has a random id, and carries `password`,
/// encrypted with the CA's key.
fn restore_record(env: &Env, authority: &Credentials, password: &Password) -> Reset {
    let hash = AuthorityHash::of(&authority.authority_pem);
    let token = rotation::seal(&*env.entropy, &authority.authority_key_pem, hash, password);

    Reset {
        id: env.entropy.next_u64(),
        restored: true,
        at_millis: unix_millis(env.clock.wall()),
        token: token.into(),
        ..Reset::default()
    }
}

/// Returns the commands that delete the shared records of the backup's cluster, such as its
/// address, except for [`trial::KEPT_RECORDS`].
fn delete_shared_records() -> Vec<Command> {
    let after_kept = trial::KEPT_RECORDS.map(|key| format!("{key}\0"));
    let starts = ["/k3s-server/".to_owned()].into_iter().chain(after_kept);
    let ends = trial::KEPT_RECORDS.into_iter().chain(["/k3s-server0"]);

    let ranges = starts.zip(ends).map(|(start, end)| DeleteRangeRequest {
        key: start.into(),
        range_end: end.into(),
        prev_kv: false,
    });
    ranges.map(Command::DeleteRange).collect()
}

/// Returns the commands that delete the token as another cluster's CA has encrypted it. The
/// restored cluster cannot read that record. A card of the other cluster could read it in every
/// later backup, and decrypt the new CA with it.
fn delete_encrypted_tokens() -> [Command; 2] {
    [rotation::KEY, rotation::NEXT].map(|key| {
        Command::DeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() })
    })
}

/// Finishes any operation that a power cut has interrupted, as a start would.
async fn finish_interrupted(env: &Env, dir: &Path) -> Result<(), ConversionError> {
    replace_files::finish(env, dir).await?;
    join::undo_unfinished(env, dir).await?;
    if leave_cluster::has_begun(env, dir)? {
        leave_cluster::leave(env, dir, ReplacementSource::Backup).await?;
    }
    Ok(())
}
