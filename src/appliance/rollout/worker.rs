//! A worker's part in rollouts. The worker reports to a server every few seconds, and passes the
//! job in the response to root's unit.

use std::fs;
use std::net::IpAddr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::board_agent::BoardAgent;
use super::job::BoardState;
use super::worker_endpoint::{WorkerRequest, WorkerResponse};
use super::worker_names::{HOLDER_IS_SERVER, NameClaim, name_taken_fix};
use crate::boards::K3sState;
use crate::boards::K3sWatch;
use crate::boards::poweroff_files;
use crate::boards::probe;
use crate::boards::volume_jobs::AgentRequest;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::join::worker_session::{WorkerRequestError, WorkerSession};
use k3s_server_cluster::peers::names;
use k3s_server_cluster::token::Token;
use k3s_server_k3s::network::own_address;
use k3s_server_k3s::node_sync::password;
use k3s_server_k3s::worker::MEMBERSHIP_FILE;
use k3s_server_k3s::worker::link::{self, LinkProblem};
use k3s_server_k3s::worker::reported::ReportedK3s;
use k3s_server_settings::config::needs_scope;
use k3s_server_settings::config::{Config, ServerUrl, TokenSource};

/// The interval between two reports, normally and during a rollout.
const INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between two reports while the cluster powers off.
const POWEROFF_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for a server that is off. The worker must reach the next server before its last
/// report is too old.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

/// The time for which a board that shuts down tries to report its shutdown.
const SHUTDOWN_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of failed addresses that an error lists: enough for both ports of `server`.
const FAILURES_SHOWN: usize = 2;

/// The limit for reported addresses. kube-proxy may assign the address of every Service to a board.
const ADDRESSES_MAX: usize = 32;

/// The backoff between two proofs of the token. Each proof costs the server a write, or a warning
/// in its journal.
const PROOF_BACKOFF_MIN: Duration = Duration::from_secs(2);
const PROOF_BACKOFF_MAX: Duration = Duration::from_secs(600);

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
    proof_after: Instant,
    proof_backoff: Duration,
    claim: NameClaim,
    /// The reason why the cluster does not give this worker its name.
    name_problem: Option<LinkProblem>,
    volumes_after: Instant,
}

/// Reports to the servers until the future is dropped.
pub async fn run(config: &Config, env: &Env) {
    let mut local = BoardAgent::of_host(env, config);
    let mut worker = Worker::new(config, env);
    let (mut k3s, mut last_error) = (K3sWatch::new(config), None::<Option<LinkProblem>>);
    probe::request(config, Vec::new());
    loop {
        let state = local.state(k3s.probe_health(env.clock.now()).await.state);
        let before = worker.known.k3s.clone();
        let had_key = !worker.known.key.is_empty();
        let response = worker.report(&state).await;
        // The cluster has lost this worker's key in a restore, and with it the Node or K3s' CA.
        let is_registered_again = had_key && response.as_ref().is_ok_and(|it| !it.key.is_empty());
        // K3s' agent reads its token once, and retries forever if the hash in it is outdated.
        if is_registered_again || (state.k3s != K3sState::Ready && worker.has_new_token(&before)) {
            local.restart_k3s();
        }
        let problem = |why: &String| {
            worker.name_problem.clone().unwrap_or_else(|| LinkProblem::unreachable(why))
        };
        let error = response.as_ref().err().map(problem);
        if last_error.as_ref() != Some(&error) {
            link::publish(error.as_ref());
        }
        // The text of a network error varies, so only another kind of problem is logged.
        let fix = |problem: Option<LinkProblem>| problem.map(|it| it.fix);
        if last_error.replace(error.clone()).map(fix) != Some(fix(error.clone())) {
            match error {
                Some(LinkProblem { why, .. }) => {
                    tracing::info!("this worker takes no part in rollouts for now: {why}")
                }
                None => tracing::info!("this worker takes part in rollouts"),
            }
        }
        let response = response.unwrap_or_default();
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
        let bytes = fs::read(config.db_dir.join(MEMBERSHIP_FILE)).unwrap_or_default();
        let mut known: Membership = serde_json::from_slice(&bytes).unwrap_or_default();
        if known.configured != config.named_servers_text() {
            known.servers.clear();
        }
        let (proof_after, proof_backoff) = (env.clock.now(), PROOF_BACKOFF_MIN);
        let refused = fs::read_to_string(config.db_dir.join(REFUSED_NAME_FILE));
        let was_refused = refused.is_ok_and(|name| name == config.node_name);
        let claim = NameClaim { id: env.entropy.next_u64(), was_refused };
        Self {
            config,
            env,
            known,
            last: None,
            proof_after,
            proof_backoff,
            claim,
            name_problem: None,
            volumes_after: proof_after,
        }
    }

    /// Sends a report to the server that responded last, else to the configured one, else to any
    /// other.
    async fn report(&mut self, state: &BoardState) -> Result<WorkerResponse, String> {
        if let Some(address) = self.last.take()
            && let Ok(response) = self.visit(address, state).await
        {
            return Ok(response);
        }
        let mut urls = self.config.named_servers();
        urls.extend(self.known.servers.iter().filter_map(|url| ServerUrl::parse(url).ok()));
        let ports = |url: &ServerUrl| [Some(url.join_port()), url.fallback_port()];
        let targets = urls
            .iter()
            .flat_map(|url| ports(url).into_iter().flatten().map(move |port| (url, port)));
        let mut failures = Vec::new();
        for (url, port) in targets.collect::<Vec<_>>() {
            let found = names::addresses(url.host(), port);
            let found = tokio::time::timeout(CONNECT_TIMEOUT, found).await;
            for address in found.into_iter().flatten().flatten() {
                match self.visit(address, state).await {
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
        Err(if failures.is_empty() {
            "the server's name cannot be resolved".to_owned()
        } else {
            failures.join("; ")
        })
    }

    async fn visit(
        &mut self,
        address: SocketAddr,
        state: &BoardState,
    ) -> Result<WorkerResponse, String> {
        let visit =
            tokio::time::timeout(CONNECT_TIMEOUT, WorkerSession::open(self.env, address)).await;
        let visit = visit.map_err(|_| "the connection timed out")?.map_err(text)?;
        let response = tokio::time::timeout(REPORT_TIMEOUT, self.send_report(&visit, state)).await;
        let response: WorkerResponse =
            serde_json::from_slice(&response.map_err(text)??).map_err(text)?;
        let key = if response.key.is_empty() { &self.known.key } else { &response.key };
        let (authority, servers) = (visit.authority().to_string(), response.servers.clone());
        let configured = self.config.named_servers_text();
        let mut k3s = self.known.k3s.clone();
        if authority != self.known.authority || k3s.authorities.is_empty() {
            k3s.authorities = vec![authority.clone()];
        }
        k3s.version = response.k3s_version;
        response.k3s_authority.iter().for_each(|hash| k3s.set_authority(hash));
        let known = Membership { authority, key: key.clone(), servers, configured, k3s };
        if known != self.known {
            self.known = known;
            if let Err(error) = self.keep().await {
                tracing::warn!(%error, "cannot write {}", self.file().display());
            }
        }
        self.last = Some(address);
        self.name_problem = None;
        self.set_refused(false).await;
        Ok(response)
    }

    /// Authenticates with the worker's key if the server belongs to the known cluster and still
    /// accepts the key, and otherwise with the token.
    async fn send_report(
        &mut self,
        visit: &WorkerSession,
        state: &BoardState,
    ) -> Result<Vec<u8>, String> {
        let name = self.config.node_name.clone();
        // A server of another cluster must not get the key. Its refusal shows that it supports
        // workers.
        let is_known = self.known.authority == visit.authority().to_string();
        let own = || (self.known.key.clone(), state.clone(), addresses());
        let (key, state, addresses): (_, BoardState, _) =
            if is_known { own() } else { Default::default() };
        let poweroff = poweroff_files::relay(state.facts.boot.as_deref(), None);
        let request = WorkerRequest {
            name: name.clone(),
            key,
            state,
            addresses,
            poweroff,
            claim: self.claim,
            password_id: password::replacement_id(),
            refusal: None,
            wants_volumes: self.volumes_after <= self.env.clock.now(),
        };
        match visit.send(encode(&request)).await {
            Ok(response) if is_known => return Ok(response.to_vec()),
            Ok(_) => return Err("the server responded without requiring authentication".to_owned()),
            Err(WorkerRequestError::Refused(status)) if status.code() == Code::Unauthenticated => {}
            Err(WorkerRequestError::Refused(status)) if status.code() == Code::Unimplemented => {
                return Err("the server's release does not support rollouts".to_owned());
            }
            Err(error) => return Err(self.note_failure(error).await),
        }
        let now = self.env.clock.now();
        if now < self.proof_after {
            return Err("the server has not accepted this worker's token".to_owned());
        }
        self.proof_after = now + self.proof_backoff;
        self.proof_backoff = (self.proof_backoff * 2).min(PROOF_BACKOFF_MAX);
        let request = WorkerRequest {
            name,
            addresses: self::addresses(),
            claim: self.claim,
            ..WorkerRequest::default()
        };
        match visit.prove(self.env, &self.token()?.password, encode(&request)).await {
            Ok(response) => Ok(response),
            Err(error) => Err(self.note_failure(error).await),
        }
    }

    /// Records whether a request has failed because of this worker's name. Returns the error's
    /// text.
    async fn note_failure(&mut self, error: WorkerRequestError) -> String {
        let why = error.to_string();
        let has_code =
            |code| matches!(&error, WorkerRequestError::Refused(it) if it.code() == code);
        let fix = if has_code(Code::AlreadyExists) {
            self.set_refused(true).await;
            name_taken_fix(&self.config.node_name, why.contains(&format!("by {HOLDER_IS_SERVER}")))
        } else if has_code(Code::Aborted) {
            "wait a minute; this board then takes over the name by itself".to_owned()
        } else {
            self.name_problem = None;
            return why;
        };
        self.name_problem = Some(LinkProblem { why: why.clone(), fix });
        self.proof_after = self.env.clock.now() + Timings::of_process().pause(CLAIM_INTERVAL);
        self.proof_backoff = PROOF_BACKOFF_MIN;
        why
    }

    /// Stores whether the name was refused. After a power cut, this board may start before the
    /// worker that has the name.
    async fn set_refused(&mut self, is_refused: bool) {
        if std::mem::replace(&mut self.claim.was_refused, is_refused) == is_refused {
            return;
        }
        let path = self.config.db_dir.join(REFUSED_NAME_FILE);
        let stored = match is_refused {
            true => small_file::replace(self.env, &path, self.config.node_name.as_bytes()).await,
            false => small_file::remove(&*self.env.disk, &path),
        };
        if let Err(error) = stored {
            tracing::warn!(%error, "cannot update {}", path.display());
        }
    }

    /// Returns whether the last report has changed the token that K3s gets.
    fn has_new_token(&self, before: &ReportedK3s) -> bool {
        let differs =
            |line: String| before.current_token(&line) != self.known.k3s.current_token(&line);
        *before != self.known.k3s && self.token_line().is_ok_and(|line| differs(line.trim().into()))
    }

    fn token(&self) -> Result<Token, String> {
        Token::parse(self.token_line()?.trim()).map_err(text)
    }

    fn token_line(&self) -> Result<String, String> {
        Ok(match &self.config.token {
            Some(TokenSource::Inline(secret)) => secret.expose().to_owned(),
            Some(TokenSource::File(path) | TokenSource::Credential(path)) => {
                fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?
            }
            None => String::new(),
        })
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
        small_file::replace(self.env, &self.file(), &serde_json::to_vec(&self.known)?).await
    }
}
