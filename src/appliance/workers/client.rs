//! A worker's part in rollouts. The worker reports to a server every few seconds, and passes the
//! job in the response to root's unit.

use std::net::IpAddr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::endpoint::{WorkerRequest, WorkerResponse};
use super::names::{HOLDER_IS_SERVER, NameClaim, name_taken_fix};
use super::sensors::WorkerSensors;
use super::trust;
use crate::boards::K3sState;
use crate::boards::K3sWatch;
use crate::boards::faults::ClockReading;
use crate::boards::poweroff_files;
use crate::boards::probe;
use crate::boards::volume_jobs::AgentRequest;
use crate::rollout::board::agent::BoardAgent;
use crate::rollout::board::leftovers;
use crate::rollout::record::fetched_flags;
use crate::rollout::record::job::BoardState;
use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_base::limits::{HOST_TIMEOUT, ROUND_TRIP_MAX};
use k3s_server_base::timings::Timings;
use k3s_server_base::versions::INCOMPATIBLE_FIX;
use k3s_server_cluster::join::worker_session::{WorkerRequestError, WorkerSession};
use k3s_server_cluster::peers::names;
use k3s_server_cluster::token::Token;
use k3s_server_k3s::network::own_address;
use k3s_server_k3s::node_sync::password;
use k3s_server_k3s::worker::MEMBERSHIP_FILE;
use k3s_server_k3s::worker::agent_password::AgentPassword;
use k3s_server_k3s::worker::link::{self, LinkProblem};
use k3s_server_k3s::worker::reported::ReportedK3s;
use k3s_server_k3s::worker::token_kind;
use k3s_server_settings::config::needs_scope;
use k3s_server_settings::config::{Config, ServerUrl};

/// The interval between two reports, normally and during a rollout.
const INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between two reports while the cluster powers off.
const POWEROFF_INTERVAL: Duration = Duration::from_millis(500);

const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

/// The time for a lookup while the worker knows no server's address. The C library waits 5 s for
/// each name server that is down.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for which a board that shuts down tries to report its shutdown.
const SHUTDOWN_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of failed addresses that an error lists: enough for both ports of `server`.
const FAILURES_SHOWN: usize = 2;

/// The limit for reported addresses. kube-proxy may assign the address of every Service to a board.
const ADDRESSES_MAX: usize = 32;

/// The backoff between two proofs of the token. Each proof costs the server a write, or a warning
/// in its journal.
const PROOF_BACKOFF_MIN: Duration = Duration::from_secs(2);
const PROOF_BACKOFF_MAX: Duration = Duration::from_mins(10);

/// The interval between two claims to a name that another board has.
const CLAIM_INTERVAL: Duration = Duration::from_secs(8);

/// The file in `db-dir` with the name that the cluster has refused to this board.
const REFUSED_NAME_FILE: &str = "refused-name";

/// The interval at which the worker requests the list of its volumes.
const VOLUMES_INTERVAL: Duration = Duration::from_secs(15);

/// The state that a worker stores about its cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Membership {
    /// The hash of the cluster's CA.
    authority: String,
    key: String,
    /// The proof of the last token that a server has confirmed as the current one.
    confirmed_proof: Option<String>,
    /// The peer URLs of all servers, for use while the configured server is off.
    servers: Vec<String>,
    /// The value of `server` when this state was stored. Another value may belong to another
    /// cluster.
    configured: String,
    /// The facts about the cluster's K3s, which root's units read.
    k3s: ReportedK3s,
}

struct Worker<'a> {
    config: &'a Config,
    env: &'a Env,
    known: Membership,
    /// The server that responded last.
    last: Option<SocketAddr>,
    /// The open connection to that server. A TLS handshake costs it more than a report.
    session: Option<WorkerSession>,
    proof_after: Instant,
    proof_backoff: Duration,
    claim: NameClaim,
    /// The reason why the cluster does not give this worker its name.
    name_problem: Option<LinkProblem>,
    /// The reason why the last proof of the token has failed, if the token was at fault.
    token_problem: Option<LinkProblem>,
    /// Whether the last report has failed because no server's name could be resolved.
    is_unresolved: bool,
    /// Whether the last report has met a server whose release is incompatible with this one.
    is_incompatible: bool,
    has_agent_token: bool,
    volumes_after: Instant,
}

/// The publisher of the reports' results, for `status` and the journal.
struct LinkPublisher {
    has_agent_token: bool,
    has_published: bool,
    problem: Option<LinkProblem>,
}

impl LinkPublisher {
    fn new(has_agent_token: bool) -> Self {
        link::publish_token_kind(has_agent_token);
        Self { has_agent_token, has_published: false, problem: None }
    }

    fn publish(&mut self, problem: Option<LinkProblem>) {
        if self.has_published && self.problem == problem {
            return;
        }
        link::publish(problem.as_ref());

        // The text of a network error varies, so only another kind of problem is logged.
        let previous_fix = self.problem.as_ref().map(|it| &it.fix);
        if !self.has_published || previous_fix != problem.as_ref().map(|it| &it.fix) {
            match &problem {
                Some(LinkProblem { why, .. }) => {
                    tracing::info!("this worker takes no part in rollouts for now: {why}");
                }
                None if self.has_agent_token => {
                    tracing::info!("this worker {}", token_kind::WITH_AGENT_TOKEN);
                }
                None => tracing::info!("this worker takes part in rollouts"),
            }
        }

        self.has_published = true;
        self.problem = problem;
    }
}

/// Reports to the servers until the future is dropped.
pub async fn run(config: &Config, env: &Env) {
    let mut local = BoardAgent::of_host(env, config);
    let mut worker = Worker::new(config, env);
    let mut k3s = K3sWatch::new(config);
    let mut sensors = WorkerSensors::new(config);
    let mut link = LinkPublisher::new(worker.has_agent_token);
    let mut has_outdated_token = false;
    let mut lacks_hash = false;
    probe::request(config, Vec::new());

    loop {
        let health = k3s.probe_health(env.clock.now()).await;
        let faults = sensors.faults(&*env.clock, health.restarts);
        let state = BoardState { faults, ..local.state(health.state) };

        let before = worker.known.k3s.clone();
        let had_key = !worker.known.key.is_empty();
        let response = worker.report(&state).await;

        // The cluster has lost this worker's key in a restore, and with it the Node or K3s' CA.
        let is_registered_again = had_key && response.as_ref().is_ok_and(|it| !it.key.is_empty());
        // K3s' agent reads its token once, and retries forever if that token is outdated. The
        // handover may have written it for a K3s that does not run yet.
        has_outdated_token =
            state.k3s != K3sState::Ready && (has_outdated_token || worker.has_new_token(&before));
        // A K3s that has started without the CA's hash would offer the password to any host.
        let has_first_hash =
            before.pinned_authority().is_none() && worker.known.k3s.pinned_authority().is_some();
        lacks_hash = state.k3s != K3sState::Ready && (lacks_hash || has_first_hash);
        let needs_new_token = has_outdated_token || lacks_hash;
        if is_registered_again || (needs_new_token && state.working().is_none()) {
            let is_ordered = local.restart_k3s();
            has_outdated_token &= !is_ordered;
            // A K3s that does not run yet compares its inputs before it starts.
            lacks_hash = false;
        }
        link.publish(response.as_ref().err().map(|why| worker.problem(why)));

        if let Ok(response) = &response {
            sensors.note_volume_jobs(response.has_volume_jobs);
        }

        let response = response.unwrap_or_default();
        probe::FileQuery::publish(response.file_query.as_ref());
        leftovers::receive_from_server(&response.leftovers);
        if let Some(flags) = &response.k3s_flags {
            fetched_flags::note(flags);
        }
        if let Some(volumes) = response.volumes {
            worker.volumes_after = env.clock.now() + Timings::of_process().pause(VOLUMES_INTERVAL);
            probe::request(config, volumes);
        }
        if !response.boards.is_empty() {
            poweroff_files::publish_boards(response.boards);
        }
        if poweroff_files::relay(state.facts.boot.as_deref(), response.poweroff).is_some() {
            env.clock.sleep(POWEROFF_INTERVAL).await;
            continue;
        }

        match &response.order {
            Some(order) => local.order(order),
            None => local.renew_if_urgent(&config.node_name, &state),
        }
        if response.has_volume_jobs {
            worker.start_volume_agent();
        }

        let pause = if response.is_busy { BUSY_INTERVAL } else { INTERVAL };
        env.clock.sleep(Timings::of_process().pause(pause)).await;
    }
}

/// Reports to a server that this board is shutting down, if it is.
pub async fn report_shutdown(config: &Config, env: &Env) {
    let state = BoardAgent::of_host(env, config).state(K3sState::Down);
    let sent = async { Worker::new(config, env).report(&state).await };
    if state.is_shutting_down
        && !tokio::time::timeout(SHUTDOWN_REPORT_TIMEOUT, sent).await.is_ok_and(|it| it.is_ok())
    {
        tracing::info!("cannot report the shutdown of this board to the cluster");
    }
}

/// Returns the board's addresses, without the link-local ones of the pods' interfaces.
fn addresses() -> Vec<IpAddr> {
    let all = own_address::addresses().unwrap_or_default();
    let all: Vec<_> = all.into_iter().filter(|address| !needs_scope(address)).collect();
    if all.len() <= ADDRESSES_MAX { all } else { Vec::new() }
}

fn encode(request: &WorkerRequest) -> Bytes {
    serde_json::to_vec(request).unwrap_or_default().into()
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

impl<'a> Worker<'a> {
    fn new(config: &'a Config, env: &'a Env) -> Self {
        let stored =
            kept_file::read(&*env.disk, &config.db_dir.join(MEMBERSHIP_FILE), kept_file::json);
        let mut known: Membership = match stored.into_result() {
            Ok(known) => known.unwrap_or_default(),
            Err(unusable) => {
                tracing::warn!("{unusable}; this worker registers again with its token");
                Membership::default()
            }
        };
        if known.configured != config.named_servers_text() {
            known.servers.clear();
        }

        let refused =
            kept_file::read(&*env.disk, &config.db_dir.join(REFUSED_NAME_FILE), kept_file::text);
        let was_refused = refused.hint().is_some_and(|name| name == config.node_name);
        let claim = NameClaim { id: env.entropy.next_u64(), was_refused };
        Self {
            config,
            env,
            known,
            last: None,
            session: None,
            proof_after: env.clock.now(),
            proof_backoff: PROOF_BACKOFF_MIN,
            claim,
            name_problem: None,
            token_problem: None,
            is_unresolved: false,
            is_incompatible: false,
            has_agent_token: token_kind::has_agent_token(config),
            volumes_after: env.clock.now(),
        }
    }

    /// Returns the problem to show for a report that has failed.
    fn problem(&self, why: &str) -> LinkProblem {
        if self.is_incompatible {
            return LinkProblem {
                fix: INCOMPATIBLE_FIX.to_owned(),
                ..LinkProblem::unreachable(why)
            };
        }
        if self.is_unresolved
            && let Some(url) = self.config.named_servers().first()
        {
            let fix = format!(
                "check the name with `getent hosts {}`, or write the server's address in its place; \
                 a name that ends in .local needs that server to be on, and UDP port 5353 to be open",
                url.host()
            );
            return LinkProblem::new(why, &fix);
        }

        let refusal = self.name_problem.as_ref().or(self.token_problem.as_ref());
        refusal.cloned().unwrap_or_else(|| LinkProblem::unreachable(why))
    }

    /// Returns the hosts and ports of the configured servers, and then those of the known ones.
    fn server_endpoints(&self) -> Vec<(String, u16)> {
        let mut urls = self.config.named_servers();
        urls.extend(self.known.servers.iter().filter_map(|url| ServerUrl::parse(url).ok()));

        let mut endpoints = Vec::new();
        for url in urls {
            endpoints.push((url.host().to_owned(), url.join_port()));
            if let Some(port) = url.fallback_port() {
                endpoints.push((url.host().to_owned(), port));
            }
        }
        endpoints
    }

    /// Sends a report. A worker with an agent token only returns the key that it may still have.
    async fn report(&mut self, state: &BoardState) -> Result<WorkerResponse, String> {
        if !self.has_agent_token {
            return self.report_to_any(state).await;
        }

        if !self.known.key.is_empty() {
            self.report_to_any(state).await?;
        }
        Ok(WorkerResponse::default())
    }

    /// Makes the servers forget this worker, and deletes its key.
    async fn return_key(&mut self, session: &WorkerSession) -> Result<(), String> {
        if self.is_of_known_cluster(session) {
            let request = WorkerRequest {
                name: self.config.node_name.clone(),
                returned_key: Some(self.known.key.clone()),
                ..WorkerRequest::default()
            };
            let sent = tokio::time::timeout(REPORT_TIMEOUT, session.send(encode(&request)));
            match sent.await.map_err(text)? {
                Ok(_) => {}
                Err(WorkerRequestError::Refused(status))
                    if status.code() == Code::Unauthenticated => {}
                Err(error) => return Err(error.to_string()),
            }
        }

        // No report will keep the facts about K3s current. Only the hashes of its CAs stay valid.
        let authorities = std::mem::take(&mut self.known.k3s.authorities);
        self.known = Membership::default();
        self.known.k3s.authorities = authorities;
        self.keep().await.map_err(text)
    }

    /// Sends a report to the server that responded last, else to the configured one, else to any
    /// other.
    async fn report_to_any(&mut self, state: &BoardState) -> Result<WorkerResponse, String> {
        if let Some(address) = self.last.take()
            && let Ok(response) = self.report_to(address, state).await
        {
            return Ok(response);
        }

        // A worker that knows addresses must try them before its last report is too old.
        let lookup_timeout =
            if self.known.servers.is_empty() { FIRST_LOOKUP_TIMEOUT } else { HOST_TIMEOUT };

        self.is_unresolved = false;
        self.is_incompatible = false;
        let mut failures = Vec::new();
        for (host, port) in self.server_endpoints() {
            let found = names::addresses(&host, port);
            let found = tokio::time::timeout(lookup_timeout, found).await;
            for address in found.into_iter().flatten().flatten() {
                match self.report_to(address, state).await {
                    Ok(response) => return Ok(response),
                    // Another server has not seen both boards, and would accept a clone.
                    Err(why) if self.name_problem.as_ref().is_some_and(|it| it.why == why) => {
                        return Err(why);
                    }
                    Err(why) => failures.push(format!("{address}: {why}")),
                }
            }
        }

        failures.truncate(FAILURES_SHOWN);
        self.is_unresolved = failures.is_empty();
        Err(if self.is_unresolved {
            "the server's name cannot be resolved".to_owned()
        } else {
            failures.join("; ")
        })
    }

    async fn report_to(
        &mut self,
        address: SocketAddr,
        state: &BoardState,
    ) -> Result<WorkerResponse, String> {
        if let Some(session) = self.session.take() {
            // The worker must reach the next server before its last report is too old.
            let sent = session.send(encode(&self.request(&session, state)));
            let result = tokio::time::timeout(HOST_TIMEOUT, sent).await.map_err(text)?;
            // The server closes each connection after a minute. A refusal is repeated below.
            if let Ok(bytes) = result {
                return self.accept_response(address, session, &bytes).await;
            }
        }

        // A frozen server still accepts the connection, and TLS takes one or two round trips.
        let limit = HOST_TIMEOUT + 2 * ROUND_TRIP_MAX;
        let opened = tokio::time::timeout(limit, WorkerSession::open(self.env, address));
        let opened = opened.await.map_err(|_| "the connection timed out")?;
        self.is_incompatible |= opened.as_ref().is_err_and(WorkerRequestError::is_incompatible);
        let session = opened.map_err(text)?;
        if self.has_agent_token {
            self.return_key(&session).await?;
            return Ok(WorkerResponse::default());
        }

        let sent = tokio::time::timeout(REPORT_TIMEOUT, self.send_report(&session, state));
        let bytes = sent.await.map_err(text)??;
        self.accept_response(address, session, &bytes).await
    }

    /// Decodes a server's response, and prefers that server from now on.
    async fn accept_response(
        &mut self,
        address: SocketAddr,
        session: WorkerSession,
        bytes: &[u8],
    ) -> Result<WorkerResponse, String> {
        let response: WorkerResponse = serde_json::from_slice(bytes).map_err(text)?;

        self.update_membership(session.authority().to_string(), &response).await;
        self.last = Some(address);
        // The connection of a registration takes one of the few slots for joining servers.
        let is_registration = !response.key.is_empty();
        if !is_registration {
            self.session = Some(session);
        }
        self.name_problem = None;
        self.token_problem = None;
        self.set_refused(false).await;
        Ok(response)
    }

    /// Stores the facts about the cluster that a server with the CA `authority` has sent.
    async fn update_membership(&mut self, authority: String, response: &WorkerResponse) {
        let mut known = self.known.clone();
        if !response.key.is_empty() {
            known.key.clone_from(&response.key);
        }
        if response.confirmed_proof.is_some() {
            known.confirmed_proof.clone_from(&response.confirmed_proof);
        }
        known.servers.clone_from(&response.servers);
        known.configured = self.config.named_servers_text();

        if authority != known.authority || known.k3s.authorities.is_empty() {
            known.k3s.authorities = vec![authority.clone()];
        }
        known.authority = authority;
        known.k3s.version = response.k3s_version;
        known.k3s.uses_registries = response.uses_registries;
        if let Some(password) = &response.k3s_agent_password
            && let Ok(token) = self.token_line()
        {
            known.k3s.agent_password = AgentPassword::received(password, &token);
        }
        if let Some(hash) = &response.k3s_authority {
            known.k3s.set_authority(hash);
        }

        let has_changed = known != self.known;
        self.known = known;
        // Each report retries a failed write, so only the first failure is logged.
        if let Err(error) = self.keep().await
            && has_changed
        {
            tracing::warn!(%error, "cannot write {}", self.file().display());
        }
    }

    fn is_of_known_cluster(&self, session: &WorkerSession) -> bool {
        self.known.authority == session.authority().to_string()
    }

    /// Returns the report for the server of a session.
    fn request(&self, session: &WorkerSession, state: &BoardState) -> WorkerRequest {
        let mut request = WorkerRequest {
            name: self.config.node_name.clone(),
            claim: self.claim,
            password_id: password::replacement_id(),
            wants_volumes: self.env.clock.now() >= self.volumes_after,
            ..WorkerRequest::default()
        };

        // A server of another cluster must not get the key.
        if self.is_of_known_cluster(session) {
            request.key.clone_from(&self.known.key);
            request.state = state.clone();
            request.clock = Some(ClockReading::of(&*self.env.clock));
            request.addresses = addresses();
            request.boards_checksum = poweroff_files::boards_checksum();
            let proof = self.token().map(|token| trust::token_proof(&token.password, &request.key));
            request.token_proof = Some(proof.unwrap_or_default());
            request.was_token_confirmed = request.token_proof == self.known.confirmed_proof;
        }
        request.poweroff = poweroff_files::relay(request.state.facts.boot.as_deref(), None);
        request
    }

    /// Authenticates with the worker's key if the server belongs to the known cluster and still
    /// accepts the key, and otherwise with the token.
    async fn send_report(
        &mut self,
        session: &WorkerSession,
        state: &BoardState,
    ) -> Result<Vec<u8>, String> {
        let is_known = self.is_of_known_cluster(session);
        let request = self.request(session, state);

        match session.send(encode(&request)).await {
            Ok(response) if is_known => return Ok(response.to_vec()),
            Ok(_) => return Err("the server responded without requiring authentication".to_owned()),
            Err(WorkerRequestError::Refused(status)) if status.code() == Code::Unauthenticated => {}
            Err(error) => return Err(self.note_failure(error).await),
        }
        self.register(session).await
    }

    /// Proves the token, and returns the response with this worker's new key.
    async fn register(&mut self, session: &WorkerSession) -> Result<Vec<u8>, String> {
        let now = self.env.clock.now();
        if now < self.proof_after {
            return Err("the server has not accepted this worker's token".to_owned());
        }
        self.proof_after = now + self.proof_backoff;
        self.proof_backoff = (self.proof_backoff * 2).min(PROOF_BACKOFF_MAX);

        let request = WorkerRequest {
            name: self.config.node_name.clone(),
            addresses: addresses(),
            claim: self.claim,
            ..WorkerRequest::default()
        };
        let token = self.token().map_err(|why| self.note_token_problem(why))?;
        match session.prove(self.env, &token.password, encode(&request)).await {
            Ok(response) => Ok(response),
            Err(WorkerRequestError::Refused(status)) if status.code() == Code::PermissionDenied => {
                // The text of a host that has not proved the token is not shown as this program's.
                Err(self.note_token_problem("the servers refuse this worker's token".to_owned()))
            }
            Err(error) => Err(self.note_failure(error).await),
        }
    }

    fn note_token_problem(&mut self, why: String) -> String {
        self.name_problem = None;
        self.token_problem = Some(LinkProblem::token_refused(&why));
        why
    }

    /// Records whether a request has failed because of this worker's name. Returns the error's
    /// text.
    async fn note_failure(&mut self, error: WorkerRequestError) -> String {
        let why = error.to_string();
        let has_code =
            |code| matches!(&error, WorkerRequestError::Refused(it) if it.code() == code);
        let problem = if has_code(Code::AlreadyExists) {
            self.set_refused(true).await;
            let is_held_by_server = why.contains(&format!("by {HOLDER_IS_SERVER}"));
            LinkProblem::new(&why, &name_taken_fix(&self.config.node_name, is_held_by_server))
        } else if has_code(Code::Aborted) {
            LinkProblem::name_pending(&why)
        } else {
            self.name_problem = None;
            return why;
        };
        self.name_problem = Some(problem);
        self.proof_after = self.env.clock.now() + Timings::of_process().pause(CLAIM_INTERVAL);
        self.proof_backoff = PROOF_BACKOFF_MIN;
        why
    }

    /// Stores whether the name was refused. After a power cut, this board may start before the
    /// worker that has the name.
    async fn set_refused(&mut self, is_refused: bool) {
        let has_changed = self.claim.was_refused != is_refused;
        self.claim.was_refused = is_refused;

        let path = self.config.db_dir.join(REFUSED_NAME_FILE);
        let stored = if is_refused {
            kept_file::ensure(self.env, &path, self.config.node_name.as_bytes()).await
        } else {
            small_file::remove(&*self.env.disk, &path)
        };
        if let Err(error) = stored
            && has_changed
        {
            tracing::warn!(%error, "cannot update {}", path.display());
        }
    }

    /// Returns whether the last report has changed the token that K3s gets.
    fn has_new_token(&self, before: &ReportedK3s) -> bool {
        let differs = |line: String| self.known.k3s.invalidates(before, &line);
        *before != self.known.k3s && self.token_line().is_ok_and(|line| differs(line.trim().into()))
    }

    fn token(&self) -> Result<Token, String> {
        Token::parse(self.token_line()?.trim()).map_err(text)
    }

    fn token_line(&self) -> Result<String, String> {
        token_kind::configured_token(self.config).map_err(text)
    }

    fn start_volume_agent(&self) {
        let Membership { authority, key, servers, .. } = self.known.clone();
        let board = self.config.node_name.clone();
        if let Err(error) = (AgentRequest { board, key, authority, servers }).submit() {
            tracing::info!("cannot start the volume agent: {error}");
        }
    }

    fn file(&self) -> PathBuf {
        self.config.db_dir.join(MEMBERSHIP_FILE)
    }

    async fn keep(&self) -> std::io::Result<()> {
        self.env.disk.create_dir_all(&self.config.db_dir)?;
        kept_file::ensure_json(self.env, &self.file(), &self.known).await
    }
}
