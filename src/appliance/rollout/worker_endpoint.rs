//! The endpoint at which workers contact a server. A worker that proves the token receives a key,
//! and a worker that reports with its key receives its job.

use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::action::NodeName;
use super::coordinator::RolloutCoordinator;
use super::job::{BoardState, JobOrder, JobTask};
use super::plan::RegisteredWorkers;
use super::sequencing;
use super::view::RolloutReport;
use crate::boards::poweroff_files;
use crate::boards::poweroff_request::{BoardList, PoweroffRequest};
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::boards::volume_jobs::VolumeJobs;
use crate::k3s_version;
use k3s_server_base::env::BoxFuture;
use k3s_server_cluster::join::worker_session::WorkerHandler;
use k3s_server_cluster::token::Password;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_k3s::install::release::K3sVersion;
use k3s_server_k3s::node_sync::address;
use k3s_server_k3s::node_sync::password;

/// The maximum number of workers. Every server's report lists all of them, every second.
const WORKERS_MAX: usize = 64;

/// A worker's request. When it registers with the token, only the name is set.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WorkerRequest {
    pub(super) name: String,
    pub(super) key: String,
    pub(super) state: BoardState,
    /// All IP addresses of the worker, or none if they are unknown.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) poweroff: Option<PoweroffRequest>,
}

/// A server's response to a worker.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WorkerResponse {
    /// The worker's new key, if it has just registered with the token.
    pub(super) key: String,
    /// The peer URLs of all servers.
    pub(super) servers: Vec<String>,
    /// Whether a rollout is in progress, in which case the worker should report more often.
    pub(super) is_busy: bool,
    pub(super) order: Option<JobOrder>,
    /// Whether the worker has a volume to back up or to restore.
    pub(super) has_volume_jobs: bool,
    /// The boards of the cluster, for a `poweroff` that is run on the worker.
    pub(super) boards: BoardList,
    pub(super) poweroff: Option<PoweroffRequest>,
    /// The release of K3s that the servers run.
    pub(super) k3s_version: Option<K3sVersion>,
    /// The hash with which a token pins the CA of this server's K3s.
    pub(super) k3s_authority: Option<String>,
}

/// The handler of workers' registrations and reports.
pub struct WorkerEndpoint {
    pub server: RolloutCoordinator,
    /// The password of the cluster's token.
    pub password: Current,
}

fn digest(key: &str) -> String {
    hex::encode(Sha256::digest(key))
}

fn unavailable(error: RecordError) -> Status {
    Status::unavailable(error.to_string())
}

impl WorkerEndpoint {
    /// Registers a worker and returns its new key. A reinstalled worker replaces the previous one
    /// of the same name.
    async fn enrol(&self, name: &str) -> Result<WorkerResponse, Status> {
        name.parse::<NodeName>().map_err(Status::invalid_argument)?;
        let node = &self.server.node;
        if node.status().members.iter().any(|member| member.name == name) {
            return Err(Status::already_exists(format!(
                "the name {name} is already used by a server"
            )));
        }
        let RevisedRecord { value, revision } =
            record::get::<RegisteredWorkers>(node).map_err(unavailable)?;
        let (mut workers, key) = (value.unwrap_or_default(), Password::random(node.env()).text());
        // A known worker that lost its key was reinstalled, and K3s would reject its new node
        // password.
        if workers.keys.insert(name.to_owned(), digest(&key)).is_some() {
            password::forget_of_worker(node, name).await.map_err(|it| unavailable(it.into()))?;
        }
        if WORKERS_MAX < workers.keys.len() {
            return Err(Status::out_of_range(format!(
                "rollouts support at most {WORKERS_MAX} workers"
            )));
        }
        if !record::swap(node, revision, Some(&workers)).await.map_err(unavailable)? {
            return Err(Status::unavailable("another worker registered at the same time"));
        }
        tracing::info!(
            "the worker {name} has authenticated with the token and now takes part in rollouts"
        );
        Ok(WorkerResponse { key, ..WorkerResponse::default() })
    }

    async fn handle_report(
        &self,
        WorkerRequest { name, key, state, addresses, poweroff }: WorkerRequest,
    ) -> Result<WorkerResponse, Status> {
        let workers = record::get::<RegisteredWorkers>(&self.server.node).map_err(unavailable)?;
        if workers.value.unwrap_or_default().keys.get(&name) != Some(&digest(&key)) {
            return Err(Status::unauthenticated("no worker is registered with this name and key"));
        }
        let own = self.server.boards.own::<RolloutReport>().unwrap_or_default().board;
        if let Some(poweroff) = poweroff_files::relay(own.facts.boot.as_deref(), poweroff) {
            // The rest may wait for a quorum, and no job is to start now.
            self.server.visited(&name, state);
            return Ok(WorkerResponse { poweroff: Some(poweroff), ..WorkerResponse::default() });
        }
        if let Some(node) = state.facts.node.as_ref().filter(|_| !addresses.is_empty()) {
            address::forget_of_worker(&self.server.node, node.as_str(), &addresses).await;
        }
        let view = self.server.view();
        let is_due =
            view.rollout.as_ref().and_then(|one| sequencing::due(one, &view, &name)).is_some();
        // Check the job against this report too, because the view may not include it yet.
        let job = if is_due { self.server.due_now(&name).await } else { None };
        let job = job.filter(|job| state.busy_reason().is_none() && !state.has_begun(job.id));
        self.server.visited(&name, state);
        let order = job.map(|job| {
            let needs_token = matches!(&job.task, JobTask::Act(action) if action.needs_token());
            let token = needs_token.then(|| self.password.password().text());
            JobOrder { token, ..job }
        });
        let volume_jobs = self.server.boards.own::<VolumeJobs>().unwrap_or_default();
        let has_volume_jobs = volume_jobs.boards.contains(&name);
        Ok(WorkerResponse {
            order,
            has_volume_jobs,
            boards: poweroff_files::published_boards(),
            is_busy: view.rollout.is_some(),
            ..WorkerResponse::default()
        })
    }
}

impl WorkerHandler for WorkerEndpoint {
    fn handle_message(
        &self,
        knows_token: bool,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            let request: WorkerRequest = serde_json::from_slice(&message).map_err(|_| {
                Status::invalid_argument("the request is not a valid worker report")
            })?;
            let mut response = match knows_token {
                true => self.enrol(&request.name).await?,
                false => self.handle_report(request).await?,
            };
            let members = self.server.node.status().members;
            response.servers = members.iter().flat_map(|one| one.peer_urls.clone()).collect();
            let boards = &self.server.boards;
            response.k3s_version = k3s_version::of_servers(&boards.all());
            let own = boards.own::<RolloutReport>();
            response.k3s_authority = own.and_then(|report| report.board.facts.authority_hash);
            Ok(serde_json::to_vec(&response).unwrap_or_default().into())
        })
    }
}
