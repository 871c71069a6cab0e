//! Implements this server's D-Bus properties and methods.
//!
//! The object exists for the whole life of the process. A server that waits hours for its peers can
//! therefore report that, and a node that restarts with a new id keeps its bus name.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use super::clock::ClockState;
use super::reload::{self, ReloadOutcome};
use crate::server::error::RunError;
use crate::server::names::names;
use k3s_server_appliance::conditions::{Condition, ConditionMonitor};
use k3s_server_base::announce;
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::events::{EventId, trouble};
use k3s_server_base::panics;
use k3s_server_base::systemd::{Phases, StartupPhase};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::pki::Names;
use k3s_server_cluster::status::{NodeStatus, WriteStatus, written_today};
use k3s_server_data::backup::BackupService;
use k3s_server_host::dbus::{ConditionRow, DbusBackend, MemberRow, PropertyValues};
use k3s_server_raft::{Member, Node, Role, Status};
use k3s_server_settings::config::{Config, ConfigSources, LoadedConfig};

/// The timeout for a leadership transfer.
const TRANSFER: Duration = Duration::from_secs(10);

/// The state behind this server's D-Bus object.
pub(crate) struct DbusState {
    env: Env,
    phases: Phases,
    monitor: ConditionMonitor,
    /// The state of the wall clock.
    pub(crate) clock: watch::Sender<ClockState>,
    /// The names for this server's certificates. A notification on this channel makes the
    /// certificates be checked again.
    pub(crate) names: watch::Sender<Names>,
    pub(crate) db_dir: PathBuf,
    request: ConfigSources,
    config: Mutex<Config>,
    /// The backup service of the running node, which also gives access to the node.
    service: Mutex<Option<BackupService>>,
}

impl DbusState {
    pub(crate) fn new(
        loaded: &LoadedConfig,
        env: &Env,
        phases: &Phases,
        monitor: &ConditionMonitor,
    ) -> Result<Self, RunError> {
        let config = loaded.config.clone();
        Ok(Self {
            env: env.clone(),
            phases: phases.clone(),
            monitor: monitor.clone(),
            clock: watch::Sender::new(ClockState::of(env.clock.wall())),
            names: watch::Sender::new(names(&config)?),
            db_dir: config.db_dir.clone(),
            request: loaded.request.clone(),
            config: Mutex::new(config),
            service: Mutex::default(),
        })
    }

    /// Sets or clears the running node.
    pub(crate) fn show(&self, service: Option<BackupService>) {
        *self.service.lock().unwrap_or_else(PoisonError::into_inner) = service;
    }

    fn service(&self) -> Option<BackupService> {
        self.service.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the running node, if there is one.
    pub(crate) fn node(&self) -> Option<Node> {
        self.service().map(|service| service.node().clone())
    }

    fn running_backup_service(&self) -> Result<BackupService, String> {
        self.service().ok_or_else(|| "this server has not finished starting".to_owned())
    }

    fn config(&self) -> MutexGuard<'_, Config> {
        self.config.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the configuration and the certificate names after the host's address has changed.
    pub(crate) fn moved(&self, config: &Config) -> Result<(), RunError> {
        self.names.send_replace(names(config)?);
        *self.config() = config.clone();
        Ok(())
    }

    /// Resumes normal operation after a system shutdown was cancelled.
    pub(crate) fn shutdown_cancelled(&self) {
        if let Some(node) = self.node() {
            node.set_stopping(false);
        }
    }

    /// Prepares for a system shutdown by transferring leadership and writing a checkpoint.
    pub(crate) async fn prepare_for_shutdown(&self) {
        let Some(node) = self.node() else { return };
        node.set_stopping(true);
        let led = node.status().role == Role::Leader;
        node.leave_leadership().await;
        let status = node.status();
        let leads = status.leader_name().unwrap_or_else(|| "no server".to_owned());
        let flushed = node.checkpoint().await;
        let state = match &flushed {
            Ok(()) => "the state is on disk".to_owned(),
            Err(error) => format!("the state could not be written to disk: {error}"),
        };
        let lead = if led && status.role != Role::Leader {
            format!("leadership was transferred to {leads}")
        } else {
            format!("leader is {leads}")
        };
        announce!(EventId::ShutdownPrepared, "the system is shutting down: {lead}, {state}");
    }

    /// Reloads the configuration, and applies the settings that can change at run time. Returns one
    /// line for each changed key.
    pub(crate) fn reload_configuration(&self) -> Result<Vec<String>, String> {
        let ReloadOutcome { config, names, changes } =
            reload::reload(&self.request, &self.config())?;
        self.names.send_if_modified(|now| {
            let changed = *now != names;
            *now = names;
            changed
        });
        *self.config() = config;
        announce!(
            EventId::Reloaded,
            "the configuration was reloaded: {}",
            reload::sentence(&changes)
        );
        Ok(changes)
    }
}

fn row(member: &Member, leader: Option<NodeId>) -> MemberRow {
    let role = match (member.learner, Some(member.id) == leader) {
        (true, _) => "learner",
        (false, true) => "leader",
        (false, false) => "voter",
    };
    (
        member.id.to_string(),
        member.name.clone(),
        role.to_owned(),
        member.peer_urls.clone(),
        member.client_urls.clone(),
    )
}

fn condition_row(condition: &Condition) -> ConditionRow {
    let Condition { id, board, severity, since, sentence, remedy, .. } = condition.clone();
    (id, board.unwrap_or_default(), severity.word().to_owned(), since, sentence, remedy)
}

/// Finds a member by name or id.
fn find<'s>(status: &'s Status, wanted: &str) -> Option<&'s Member> {
    let named = status.members.iter().find(|member| member.name == wanted);
    named.or_else(|| status.members.iter().find(|member| member.id.to_string() == wanted))
}

/// Runs a method of a feature, whose panic must fail only the call.
fn contained<'a, T>(
    method: impl Future<Output = Result<T, String>> + Send + 'a,
) -> BoxFuture<'a, Result<T, String>> {
    Box::pin(async { panics::contain(method).await.ok_or(panics::DESCRIPTION)? })
}

impl DbusState {
    /// Returns the current values of all properties. Those of the node are empty while it starts.
    fn properties(&self) -> PropertyValues {
        let report = self.phases.watch().borrow().clone();
        let mut reading = PropertyValues {
            state: report.phase.word().to_owned(),
            state_detail: report.detail,
            node_name: self.config().node_name.clone(),
            clock: self.clock.borrow().word().to_owned(),
            last_error: trouble::last().map(|trouble| trouble.text).unwrap_or_default(),
            written_today: written_today(self.env.clock.wall()).bytes,
            ..PropertyValues::default()
        };

        if let Some(overview) = self.monitor.overview() {
            reading.headline = overview.headline();
            reading.boards_may_fail = overview.tolerated_failures.try_into().unwrap_or(u32::MAX);
            overview.shared.holder().unwrap_or_default().clone_into(&mut reading.address_holder);
            reading.rollout = overview.shared.rollout_summary().unwrap_or_default();
            reading.conditions = overview.conditions.iter().map(condition_row).collect();
        }

        let Some(node) = self.node() else { return reading };
        let (node_status, stored) = NodeStatus::with_store(&node);
        if report.phase == StartupPhase::Ready && node_status.writes() == WriteStatus::Wait {
            "no-leader".clone_into(&mut reading.state);
            if let Some(outage) = &node_status.outage {
                reading.state_detail = outage.sentence(&*self.env.clock);
            }
        }

        let status = &node_status.status;
        status.role.word().clone_into(&mut reading.role);
        reading.node_id = status.node.to_string();
        reading.cluster_id = status.cluster.to_string();
        reading.leader_id = status.leader.map(|id| id.to_string()).unwrap_or_default();
        reading.leader_name = status.leader_name().unwrap_or_default();

        reading.term = status.term.get();
        reading.committed_index = status.committed.get();
        reading.applied_index = status.applied.get();
        reading.revision = stored.map_or(0, |stored| stored.revision.get());
        reading.members = status.members.iter().map(|member| row(member, status.leader)).collect();

        reading.barrier_p50 = node_status.barrier_seconds(0.5);
        reading.barrier_p99 = node_status.barrier_seconds(0.99);
        reading.last_backup =
            node_status.backups.newest.map(|newest| newest.name).unwrap_or_default();
        reading.backup_trouble = node_status.backups.trouble.unwrap_or_default();
        reading
    }
}

impl DbusBackend for DbusState {
    fn reading(&self) -> PropertyValues {
        panics::catch(AssertUnwindSafe(|| self.properties())).unwrap_or_default()
    }

    fn transfer_leadership<'a>(&'a self, to: &'a str) -> BoxFuture<'a, Result<String, String>> {
        Box::pin(async move {
            let node = self.running_backup_service()?.node().clone();
            let status = node.status();
            if to.is_empty() {
                if status.role != Role::Leader {
                    let leads = status.leader_name().unwrap_or_else(|| "no server".to_owned());
                    return Err(format!("this server is not the leader; {leads} is"));
                }
                node.leave_leadership().await;
                let now = node.status();
                return match now.leader_name() {
                    Some(leader) if now.role != Role::Leader => Ok(leader),
                    _ => Err("no other voter can take over leadership now".to_owned()),
                };
            }
            let member =
                find(&status, to).ok_or_else(|| format!("no member has the name or id {to:?}"))?;
            let deadline = self.env.clock.now() + TRANSFER;
            let done = node.transfer_leader(member.id, deadline).await;
            done.map(|()| member.name.clone()).map_err(|error| error.to_string())
        })
    }

    fn checkpoint(&self) -> BoxFuture<'_, Result<u64, String>> {
        Box::pin(async {
            let node = self.running_backup_service()?.node().clone();
            node.checkpoint().await.map_err(|error| error.to_string())?;
            Ok(node.stats().checkpoint_index.get())
        })
    }

    fn backup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<String, String>> {
        contained(async move {
            let path = self.running_backup_service()?.save_as(name).await?;
            Ok(path.display().to_string())
        })
    }

    fn reload(&self) -> BoxFuture<'_, Result<Vec<String>, String>> {
        contained(async { self.reload_configuration() })
    }
}
