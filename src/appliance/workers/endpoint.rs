//! The endpoint at which workers contact a server. A worker that proves the token receives a key,
//! and a worker that reports with its key receives its job.

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::names::{
    BOOT_TIME, HOLDER_IS_SERVER, HolderActivity, NameClaim, NameDecision, RefusedWorker,
    RefusedWorkers, WorkerNames,
};
use super::trust::{AgentToken, TokenEvidence};
use crate::boards::K3sState;
use crate::boards::config_report::{Refusal, RefusedServers};
use crate::boards::faults::{ClockDifference, ClockReading};
use crate::boards::joins::JoinedBoard;
use crate::boards::poweroff_files;
use crate::boards::poweroff_request::{BoardList, PoweroffRequest};
use crate::boards::probe::{FileQuery, VolumeDirectories};
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::boards::volume_jobs::VolumeJobs;
use crate::k3s_version;
use crate::rollout::board::leftovers;
use crate::rollout::coordinator::RolloutCoordinator;
use crate::rollout::leader::sequencing;
use crate::rollout::record::action::NodeName;
use crate::rollout::record::job::{BoardState, JobOrder, JobTask};
use crate::rollout::record::node_names;
use crate::rollout::record::plan::RegisteredWorkers;
use crate::rollout::record::view::RolloutReport;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::unix_seconds;
use k3s_server_cluster::access::{Request, Requester};
use k3s_server_cluster::join::worker_session::WorkerHandler;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_cluster::token::{self, Password, Token};
use k3s_server_k3s::node_sync::address;
use k3s_server_k3s::node_sync::decoded::DecodedObjects;
use k3s_server_k3s::node_sync::password;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::{KubernetesLease, NodeObject};
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::service::registries::RegistriesFile;
use k3s_server_k3s::shared_settings::shared_values::{Leftovers, SettingDigests};
use k3s_server_k3s::worker::agent_password;
use k3s_server_settings::config::Config;

/// The maximum number of workers. Every server's report lists all of them.
const WORKERS_MAX: usize = 64;

/// The maximum number of refused servers in a report.
const REFUSALS_MAX: usize = 4;

/// A worker's request. When it registers with the token, it has no key and no state.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WorkerRequest {
    pub(super) name: String,
    pub(super) key: String,
    pub(super) state: BoardState,
    /// All IP addresses of the worker, or none if they are unknown.
    pub(super) addresses: Vec<IpAddr>,
    /// The worker's time. It is not in `state`, whose changes are passed on to all servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) clock: Option<ClockReading>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) poweroff: Option<PoweroffRequest>,
    pub(super) claim: NameClaim,
    /// See [`password::replacement_id`].
    pub(super) password_id: Option<u64>,
    /// Whether the response should list the worker's volumes.
    pub(super) wants_volumes: bool,
    /// The only content of a request from a server that cannot join or start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) refusal: Option<Refusal>,
    /// See [`TokenEvidence::proof`]. It is empty if the worker's token is not valid for a server.
    pub(super) token_proof: Option<String>,
    /// See [`TokenEvidence::was_confirmed`].
    pub(super) was_token_confirmed: bool,
    /// The key of a worker that now has an agent token, and asks to be unregistered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) returned_key: Option<String>,
    /// See [`poweroff_files::boards_checksum`].
    pub(super) boards_checksum: Option<u32>,
}

impl WorkerRequest {
    fn token_evidence(&self) -> TokenEvidence<'_> {
        TokenEvidence {
            key: &self.key,
            proof: self.token_proof.as_deref(),
            was_confirmed: self.was_token_confirmed,
        }
    }
}

/// A server's response to a worker.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WorkerResponse {
    /// The worker's new key, if it has just registered with the token.
    pub(super) key: String,
    /// The request's `token_proof`, if it shows the current token.
    pub(super) confirmed_proof: Option<String>,
    /// The peer URLs of all servers.
    pub(super) servers: Vec<String>,
    /// Whether a rollout is in progress, in which case the worker should report more often.
    pub(super) is_busy: bool,
    pub(super) order: Option<JobOrder>,
    /// Whether the worker has a volume to back up or to restore.
    pub(super) has_volume_jobs: bool,
    pub(super) volumes: Option<Vec<VolumeDirectories>>,
    /// The boards of the cluster, for a `poweroff` that is run on the worker. The list is empty if
    /// the worker has it already.
    pub(super) boards: BoardList,
    pub(super) poweroff: Option<PoweroffRequest>,
    /// The critical flags that a worker's K3s fetches, if all servers have the same.
    pub(super) k3s_flags: Option<SettingDigests>,
    /// The release of K3s that the servers run.
    pub(super) k3s_version: Option<K3sVersion>,
    /// The hash with which a token pins the CA of this server's K3s.
    pub(super) k3s_authority: Option<String>,
    pub(super) file_query: Option<FileQuery>,
    /// See [`leftovers::for_workers`].
    pub(super) leftovers: Leftovers,
    /// See [`agent_password::published`].
    pub(super) k3s_agent_password: Option<String>,
    /// Whether any board has settings in its `registries.yaml`.
    pub(super) uses_registries: bool,
}

/// The handler of workers' registrations and reports.
pub struct WorkerEndpoint {
    server: RolloutCoordinator,
    decoded: DecodedObjects,
    /// The password of the cluster's token.
    password: Current,
    config: Config,
    names: Mutex<WorkerNames>,
}

fn digest(key: &str) -> String {
    hex::encode(Sha256::digest(key))
}

fn unavailable(error: RecordError) -> Status {
    Status::unavailable(error.to_string())
}

/// Returns the name of a worker's Node, to which `with-node-id` appends eight hexadecimal digits.
/// Any other reported name is ignored, so that a worker cannot act for another Node.
fn node_of(WorkerRequest { name, state, .. }: &WorkerRequest) -> &str {
    let reported = state.facts.node.as_ref().map(NodeName::as_str);
    reported.filter(|node| node_names::is_name_with_id(node, name)).unwrap_or(name)
}

/// Returns the error after which a worker tries to register with its token.
fn not_registered() -> Status {
    Status::unauthenticated("no worker is registered with this name and key")
}

fn authorize(request: Request, requester: Requester) -> Result<(), Status> {
    if request.is_allowed_for(requester) { Ok(()) } else { Err(not_registered()) }
}

/// Returns the agent token of the running K3s, or else the configured one. It reads nothing from
/// the card, because every report needs it.
fn read_agent_token(config: &Config) -> AgentToken {
    let of_k3s = agent_password::published().unwrap_or_default();
    let text = if of_k3s.is_empty() { config.text("agent-token") } else { &of_k3s };

    match Token::parse(text) {
        Ok(token) => AgentToken::Known(token.password),
        Err(_) if text.is_empty() && config.text("agent-token-file").is_empty() => {
            AgentToken::Unset
        }
        Err(_) => AgentToken::Unusable,
    }
}

impl WorkerEndpoint {
    /// Returns the hash of K3s' CA, preferably that of this server. A K3s that is not ready may
    /// have missed a renewal or a restore, and its hash would make workers refuse the others.
    fn k3s_authority(&self) -> Option<String> {
        let boards = &self.server.boards;
        let own = boards.own_shared::<RolloutReport>();
        if let Some(own) = &own
            && own.board.k3s == K3sState::Ready
        {
            return own.board.facts.authority_hash.clone();
        }

        let all = boards.all();
        let reports = all.iter().filter_map(|server| server.section::<RolloutReport>());
        let mut ready = reports.filter(|report| report.board.k3s == K3sState::Ready);
        let of_ready = ready.find_map(|report| report.board.facts.authority_hash);
        of_ready.or_else(|| own?.board.facts.authority_hash.clone())
    }

    pub fn new(
        server: RolloutCoordinator,
        decoded: DecodedObjects,
        password: Current,
        config: &Config,
    ) -> Self {
        let grants_from = server.node.env().clock.now() + Timings::of_process().pause(BOOT_TIME);
        Self {
            server,
            decoded,
            password,
            config: config.clone(),
            names: Mutex::new(WorkerNames::new(grants_from)),
        }
    }

    fn names(&self) -> MutexGuard<'_, WorkerNames> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports a board that has the name of another one, and returns the error for that board.
    fn refuse(
        &self,
        WorkerRequest { name, addresses, .. }: &WorkerRequest,
        holder: &str,
    ) -> Status {
        let RolloutCoordinator { node, boards, .. } = &self.server;
        let at = jiff::Timestamp::try_from(node.env().clock.wall()).unwrap_or_default().as_second();
        let RefusedWorkers(mut refused) = boards.own().unwrap_or_default();
        refused.retain(|_, worker| worker.is_current(at));
        let address = addresses.iter().copied().find(|address| !address.is_loopback());
        let board = RefusedWorker { address, at, is_name_of_server: holder == HOLDER_IS_SERVER };
        if refused.insert(name.clone(), board).is_none() {
            tracing::warn!("refused a second board with the name {name}");
        }
        boards.publish(&RefusedWorkers(refused));
        Status::already_exists(format!("the name {name} is already used by {holder}"))
    }

    fn record_refusal(&self, refusal: Refusal) {
        let RolloutCoordinator { node, boards, .. } = &self.server;
        let RefusedServers(mut refused) = boards.own().unwrap_or_default();
        if REFUSALS_MAX <= refused.len() {
            refused.pop_first();
        }
        let at = unix_seconds(node.env().clock.wall()).cast_signed();
        refused.insert(refusal.name.clone(), Refusal { at, ..refusal });
        boards.publish(&RefusedServers(refused));
    }

    fn holder_activity(
        &self,
        WorkerRequest { name, addresses, .. }: &WorkerRequest,
    ) -> Result<HolderActivity, RecordError> {
        let view = self.server.node.store().read()?;
        let address = NodeObject::get(&view, name)?.and_then(|node| node.address());
        let is_elsewhere =
            !addresses.is_empty() && address.is_some_and(|address| !addresses.contains(&address));
        let lease = view.get(&KubernetesLease::key(&format!("kube-node-lease/{name}")), None)?;
        Ok(HolderActivity {
            is_reporting: self.server.view().state(name).is_some(),
            lease_revision: lease.filter(|_| is_elsewhere).map(|lease| lease.mod_revision),
        })
    }

    /// Fails unless the registered worker with the requested name is off.
    fn check_claim(&self, request: &WorkerRequest, claim: NameClaim) -> Result<(), Status> {
        let holder = blocking(|| self.holder_activity(request)).map_err(unavailable)?;
        let now = self.server.node.env().clock.now();
        let decision = self.names().decide(&request.name, claim, holder, now);
        match decision {
            NameDecision::Grant => Ok(()),
            NameDecision::Refuse => Err(self.refuse(request, "another worker")),
            NameDecision::Wait => Err(Status::aborted(format!(
                "the servers are checking that the previous worker with the name {} is off",
                request.name
            ))),
        }
    }

    /// Registers a worker and returns its new key. A reinstalled worker replaces the previous one
    /// of the same name.
    async fn enrol(&self, request: &WorkerRequest) -> Result<WorkerResponse, Status> {
        // The caller has just proved this token, which a rotation may replace at any moment.
        let proved = self.password.password();
        let name = &*request.name;
        name.parse::<NodeName>().map_err(Status::invalid_argument)?;
        let node = &self.server.node;
        if node.status().members.iter().any(|member| member.name == name) {
            return Err(self.refuse(request, HOLDER_IS_SERVER));
        }

        let RevisedRecord { value, revision } =
            record::get::<RegisteredWorkers>(node).map_err(unavailable)?;
        let mut workers = value.unwrap_or_default();
        if workers.is_excluded(name, &proved) {
            return Err(Status::permission_denied(
                "`token rotate --without` has left this worker out",
            ));
        }
        workers.excluded.remove(name);

        let key = Password::random(node.env()).text();
        let was_registered = workers.keys.insert(name.to_owned(), digest(&key)).is_some();
        // After `rollout forget`, the previous worker may still be running.
        if was_registered || request.claim.was_refused {
            // A refused board stays refused until `rollout forget` has freed the name.
            let was_refused = was_registered && request.claim.was_refused;
            self.check_claim(request, NameClaim { was_refused, ..request.claim })?;
            // K3s would reject the node password of the new card.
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
        let joined = JoinedBoard { name: name.to_owned(), is_worker: true, previous_id: None };
        joined.record(node).await;
        Ok(WorkerResponse { key, ..WorkerResponse::default() })
    }

    /// Deletes the Secret of a node password that the worker has replaced, once for each password.
    async fn forget_lost_password(
        &self,
        request: &WorkerRequest,
        id: u64,
    ) -> Result<(), RecordError> {
        let node = &self.server.node;
        let RevisedRecord { value, revision } = record::get::<RegisteredWorkers>(node)?;
        let mut workers = value.unwrap_or_default();
        if workers.password_ids.insert(request.name.clone(), id) != Some(id) {
            workers.password_ids.retain(|name, _| workers.keys.contains_key(name));
            password::forget_of_worker(node, node_of(request)).await?;
            record::swap(node, revision, Some(&workers)).await?;
        }
        Ok(())
    }

    fn identify(&self, knows_token: bool, request: &WorkerRequest) -> Result<Requester, Status> {
        if knows_token {
            return Ok(Requester::TokenHolder);
        }

        let workers = record::get::<RegisteredWorkers>(&self.server.node).map_err(unavailable)?;
        let key = request.returned_key.as_ref().unwrap_or(&request.key);
        let is_registered =
            workers.value.unwrap_or_default().keys.get(&request.name) == Some(&digest(key));
        Ok(if is_registered { Requester::Worker } else { Requester::Anonymous })
    }

    /// Deletes the key of a worker that has changed to an agent token.
    async fn unregister(&self, name: &str) -> Result<(), Status> {
        let node = &self.server.node;
        let RevisedRecord { value, revision } =
            record::get::<RegisteredWorkers>(node).map_err(unavailable)?;
        let mut workers = value.unwrap_or_default();
        workers.keys.remove(name);

        if !record::swap(node, revision, Some(&workers)).await.map_err(unavailable)? {
            return Err(Status::unavailable("another worker registered at the same time"));
        }
        tracing::info!("the worker {name} has an agent token, and takes no part in rollouts");
        Ok(())
    }

    /// Returns the Node that a worker may speak for. A Node with an unrelated name may belong to a
    /// host without k3s-server, so a worker cannot change to one while its recorded Node exists.
    fn trusted_node(&self, worker: &str, reported: &str) -> Result<String, RecordError> {
        if node_names::is_node_of_another_board(reported, worker, &self.server.view()) {
            return Ok(worker.to_owned());
        }
        if reported == worker || node_names::is_name_with_id(reported, worker) {
            return Ok(reported.to_owned());
        }

        let node = &self.server.node;
        let mut workers = record::get::<RegisteredWorkers>(node)?.value.unwrap_or_default();
        let Some(recorded) = workers.nodes.remove(worker) else { return Ok(reported.to_owned()) };

        let key = NodeObject::key(&recorded.name);
        let exists = blocking(|| node.store().read()?.get(&key, None))?.is_some();
        Ok(if exists { recorded.name } else { reported.to_owned() })
    }

    /// Handles the request of a worker that has authenticated with its key.
    async fn handle_worker(&self, mut request: WorkerRequest) -> Result<WorkerResponse, Status> {
        if request.returned_key.is_some() {
            self.unregister(&request.name).await?;
            return Ok(WorkerResponse::default());
        }
        if request
            .token_evidence()
            .shows_agent_token(&self.password.password(), &read_agent_token(&self.config))
        {
            self.unregister(&request.name).await?;
            return Err(not_registered());
        }

        // Drains, taints and the access to volumes all follow the reported Node.
        if let Some(reported) = request.state.facts.node.take() {
            let node = self.trusted_node(&request.name, reported.as_str()).map_err(unavailable)?;
            request.state.facts.node = node.parse().ok();
        }

        request.state.faults.clock_difference = self.compare_clocks(&request);

        let mut response = self.handle_report(&request).await?;
        let evidence = request.token_evidence();
        response.order =
            response.order.map(|order| self.with_token(order, &request.name, evidence));
        if evidence.shows(&self.password.password()) {
            response.confirmed_proof = request.token_proof;
        }
        Ok(response)
    }

    /// Returns how the clock of a worker disagrees with this server's, if it does.
    fn compare_clocks(&self, request: &WorkerRequest) -> Option<ClockDifference> {
        let of_worker = request.clock?;
        let of_server = ClockReading::of(&*self.server.node.env().clock);

        let view = self.server.view();
        let previous = view.state(&request.name);
        let has_differed = previous.is_some_and(|state| state.faults.clock_difference.is_some());
        if !of_worker.differs_from(of_server, has_differed) {
            return None;
        }

        Some(ClockDifference {
            server: self.config.node_name.clone(),
            is_server_synchronized: of_server.is_synchronized,
            is_worker_synchronized: of_worker.is_synchronized,
        })
    }

    /// Handles the parts of a report that do not concern jobs.
    async fn handle_report(&self, request: &WorkerRequest) -> Result<WorkerResponse, Status> {
        let WorkerRequest { name, state, .. } = request;
        let node = &self.server.node;

        // Until root has published its facts, the boot and the name of the Node are unknown.
        if let Some(boot) = &state.facts.boot {
            if self.names().is_clone(name, boot, self.server.view().state(name).is_some()) {
                return Err(self.refuse(request, "a worker with a clone of this SD card"));
            }
            // A `poweroff` must not wait for a quorum. The next report repeats the id.
            if let Some(id) = request.password_id
                && node.status().leader.is_some()
                && let Err(error) = self.forget_lost_password(request, id).await
            {
                tracing::info!("cannot delete the previous node password of {name} yet: {error}");
            }
        }

        let own_node = state.facts.node.as_ref().map_or(&**name, NodeName::as_str);
        let volumes = if request.wants_volumes { self.volumes_of(own_node) } else { None };
        Ok(WorkerResponse { volumes, ..self.assign_jobs(request).await })
    }

    /// Returns the directories of a Node's volumes, or `None` if the store cannot be read.
    fn volumes_of(&self, node: &str) -> Option<Vec<VolumeDirectories>> {
        let all = blocking(|| self.decoded.volumes(&self.server.node.store().read().ok()?).ok())?;
        Some(VolumeDirectories::of_node(&all, node))
    }

    /// Adds the cluster's token to a job that writes it into the worker's configuration.
    fn with_token(
        &self,
        mut order: JobOrder,
        worker: &str,
        evidence: TokenEvidence<'_>,
    ) -> JobOrder {
        if !matches!(&order.task, JobTask::Act(action) if action.needs_token()) {
            return order;
        }

        let current = self.password.password();
        let previous = blocking(|| token::former(self.server.node.env(), &self.config.db_dir));
        if evidence.allows_delivery(&current, &previous, &read_agent_token(&self.config)) {
            order.token = Some(current.text());
        } else {
            tracing::warn!("withheld the token from {worker}, which may have an agent token");
        }
        order
    }

    /// Records a worker's state, and returns what the worker has to do.
    async fn assign_jobs(&self, request: &WorkerRequest) -> WorkerResponse {
        let WorkerRequest { name, state, addresses, poweroff, .. } = request;
        let own = self.server.boards.own_shared::<RolloutReport>().unwrap_or_default();
        if let Some(poweroff) =
            poweroff_files::relay(own.board.facts.boot.as_deref(), poweroff.clone())
        {
            // The rest may wait for a quorum, and no job is to start now.
            self.server.visited(name, state.clone());
            return WorkerResponse { poweroff: Some(poweroff), ..WorkerResponse::default() };
        }

        // K3s writes its addresses only when it starts. A running K3s keeps them, because its board
        // may lack one only for a moment, as during a restart of Tailscale.
        if let Some(node) = &state.facts.node
            && state.k3s != K3sState::Ready
            && !addresses.is_empty()
        {
            address::forget_of_worker(&self.server.node, &self.decoded, node.as_str(), addresses)
                .await;
        }

        let view = self.server.view();
        let is_due =
            view.rollout.as_ref().and_then(|one| sequencing::due(one, &view, name)).is_some();
        // Check the job against this report too, because the view may not include it yet.
        let job = if is_due { self.server.due_now(name).await } else { None };
        let order = job.filter(|job| state.busy_reason().is_none() && !state.has_begun(job.id));
        self.server.visited(name, state.clone());

        let has_volume_jobs = VolumeJobs::is_due_on(&self.server.boards.all(), name);
        let has_boards = request.boards_checksum == poweroff_files::boards_checksum();
        WorkerResponse {
            order,
            has_volume_jobs,
            boards: if has_boards { BoardList::new() } else { poweroff_files::published_boards() },
            k3s_flags: view.flags_for_workers(),
            is_busy: view.rollout.is_some(),
            ..WorkerResponse::default()
        }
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
            let requester = self.identify(knows_token, &request)?;

            if let Some(refusal) = request.refusal.clone() {
                authorize(Request::RefusalReport, requester)?;
                self.record_refusal(refusal);
                return Ok(Bytes::new());
            }

            let mut response = if request.key.is_empty() && request.returned_key.is_none() {
                authorize(Request::WorkerRegistration, requester)?;
                self.enrol(&request).await?
            } else {
                authorize(Request::WorkerReport, requester)?;
                self.handle_worker(request).await?
            };

            let members = self.server.node.status().members;
            response.servers = members.iter().flat_map(|one| one.peer_urls.clone()).collect();
            let boards = &self.server.boards;
            response.file_query = FileQuery::published();
            response.leftovers = leftovers::for_workers();
            response.k3s_agent_password = agent_password::published();
            response.uses_registries = self
                .server
                .view()
                .boards
                .iter()
                .any(|it| it.has_registries(RegistriesFile::Configured));
            response.k3s_version = k3s_version::of_servers(&boards.all());
            response.k3s_authority = self.k3s_authority();
            Ok(serde_json::to_vec(&response).unwrap_or_default().into())
        })
    }
}
