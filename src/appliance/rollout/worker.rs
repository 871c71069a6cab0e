//! A worker's part in rollouts: it reports to a server every few seconds, and passes the job in the
//! answer to root.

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
use super::worker_endpoint::{Answer, Question};
use crate::boards::K3sState;
use crate::boards::K3sWatch;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::join::worker_session::{VisitError, WorkerSession};
use k3s_server_cluster::peers::names;
use k3s_server_cluster::token::Token;
use k3s_server_k3s::own_address;
use k3s_server_settings::config::needs_scope;
use k3s_server_settings::config::{Config, ServerUrl, TokenSource};

/// In the data directory.
const FILE: &str = "worker.json";

/// Between two reports, and the same during a rollout.
const INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_secs(2);

/// For a server that is off. The next one must be reached before the last report is too old.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const VISIT_TIMEOUT: Duration = Duration::from_secs(20);

/// So long a board that shuts down tries to say so.
const FAREWELL_MAX: Duration = Duration::from_secs(5);

/// kube-proxy may give a board the address of every Service.
const ADDRESSES_MAX: usize = 32;

/// Between two proofs of the token. Each costs the server a write, or a warning in its journal.
const PROOF_PAUSE_FIRST: Duration = Duration::from_secs(2);
const PROOF_PAUSE_LAST: Duration = Duration::from_secs(600);

/// What a worker keeps of its cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Membership {
    /// The hash of the CA.
    authority: String,
    key: String,
    /// Peer URLs, for when the configured server is off.
    servers: Vec<String>,
    /// `server` as it was then. Another one may be of another cluster.
    configured: String,
}

struct Worker<'a> {
    config: &'a Config,
    env: &'a Env,
    known: Membership,
    /// The server that has answered last.
    last: Option<SocketAddr>,
    proof_after: Instant,
    proof_pause: Duration,
}

/// Takes part until it is dropped.
pub async fn run(config: &Config, env: &Env) {
    let mut local = BoardAgent::of_host(env, config);
    let mut worker = Worker::new(config, env);
    let (mut k3s, mut complaint) = (K3sWatch::new(config), None);
    loop {
        let state = local.state(k3s.look(env.clock.now()).await.state);
        let answer = worker.report(&state).await;
        let why_not = answer.as_ref().err().cloned();
        if complaint.replace(why_not.is_some()) != Some(why_not.is_some()) {
            match why_not {
                Some(why) => tracing::info!("this worker takes no part in rollouts for now: {why}"),
                None => tracing::info!("this worker takes part in rollouts"),
            }
        }
        let answer = answer.unwrap_or_default();
        match &answer.order {
            Some(order) => local.order(order),
            None => local.renew_if_urgent(&config.node_name, &state),
        }
        let pause = if answer.is_busy { BUSY_INTERVAL } else { INTERVAL };
        env.clock.sleep(Timings::of_process().pause(pause)).await;
    }
}

/// Tells a server that this board shuts down, if it does.
pub async fn farewell(config: &Config, env: &Env) {
    let state = BoardAgent::of_host(env, config).state(K3sState::Down);
    let told = async { Worker::new(config, env).report(&state).await };
    if state.goes_down && !tokio::time::timeout(FAREWELL_MAX, told).await.is_ok_and(|it| it.is_ok())
    {
        tracing::info!("the cluster was not told that this board shuts down");
    }
}

/// Without those that each pod's interface brings.
fn addresses() -> Vec<IpAddr> {
    let all = own_address::addresses().unwrap_or_default();
    let all: Vec<_> = all.into_iter().filter(|address| !needs_scope(address)).collect();
    if all.len() <= ADDRESSES_MAX { all } else { Vec::new() }
}

fn encode(question: &Question) -> Bytes {
    serde_json::to_vec(question).unwrap_or_default().into()
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

impl<'a> Worker<'a> {
    fn new(config: &'a Config, env: &'a Env) -> Self {
        let bytes = fs::read(config.db_dir.join(FILE)).unwrap_or_default();
        let mut known: Membership = serde_json::from_slice(&bytes).unwrap_or_default();
        if known.configured != config.text("server") {
            known.servers.clear();
        }
        let (proof_after, proof_pause) = (env.clock.now(), PROOF_PAUSE_FIRST);
        Self { config, env, known, last: None, proof_after, proof_pause }
    }

    /// To the server that has answered last, else to the configured one, else to any.
    async fn report(&mut self, state: &BoardState) -> Result<Answer, String> {
        if let Some(address) = self.last.take()
            && let Ok(answer) = self.visit(address, state).await
        {
            return Ok(answer);
        }
        let urls = [vec![self.config.text("server").to_owned()], self.known.servers.clone()];
        let mut failure = None;
        for url in urls.concat().iter().filter_map(|url| ServerUrl::parse(url).ok()) {
            let found = names::addresses(url.host(), url.join_port());
            let found = tokio::time::timeout(CONNECT_TIMEOUT, found).await;
            for address in found.into_iter().flatten().flatten() {
                match self.visit(address, state).await {
                    Ok(answer) => return Ok(answer),
                    Err(why) => drop(failure.get_or_insert(format!("{address}: {why}"))),
                }
            }
        }
        Err(failure.unwrap_or_else(|| "its server's name is not found".to_owned()))
    }

    async fn visit(&mut self, address: SocketAddr, state: &BoardState) -> Result<Answer, String> {
        let visit =
            tokio::time::timeout(CONNECT_TIMEOUT, WorkerSession::open(self.env, address)).await;
        let visit = visit.map_err(text)?.map_err(text)?;
        let answer = tokio::time::timeout(VISIT_TIMEOUT, self.ask(&visit, state)).await;
        let answer: Answer = serde_json::from_slice(&answer.map_err(text)??).map_err(text)?;
        let key = if answer.key.is_empty() { &self.known.key } else { &answer.key };
        let (authority, servers) = (visit.authority().to_string(), answer.servers.clone());
        let configured = self.config.text("server").to_owned();
        let known = Membership { authority, key: key.clone(), servers, configured };
        if known != self.known {
            self.known = known;
            if let Err(error) = self.keep().await {
                tracing::warn!(%error, "{} was not written", self.file().display());
            }
        }
        self.last = Some(address);
        Ok(answer)
    }

    /// With the key if this is its cluster and the key is still known; else with the token.
    async fn ask(&mut self, visit: &WorkerSession, state: &BoardState) -> Result<Vec<u8>, String> {
        let name = self.config.node_name.clone();
        // Another cluster gets no key, and shows by its refusal that it knows of workers.
        let is_known = self.known.authority == visit.authority().to_string();
        let own = || (self.known.key.clone(), state.clone(), addresses());
        let (key, state, addresses) = if is_known { own() } else { Default::default() };
        match visit.send(encode(&Question { name: name.clone(), key, state, addresses })).await {
            Ok(answer) if is_known => return Ok(answer.to_vec()),
            Ok(_) => return Err("it answers without asking for a proof".to_owned()),
            Err(VisitError::Refused(status)) if status.code() == Code::Unauthenticated => {}
            Err(VisitError::Refused(status)) if status.code() == Code::Unimplemented => {
                return Err("its release has no rollouts".to_owned());
            }
            Err(error) => return Err(text(error)),
        }
        let now = self.env.clock.now();
        if now < self.proof_after {
            return Err("it does not know this worker".to_owned());
        }
        self.proof_after = now + self.proof_pause;
        self.proof_pause = (self.proof_pause * 2).min(PROOF_PAUSE_LAST);
        let question = encode(&Question { name, ..Question::default() });
        visit.prove(self.env, &self.token()?.password, question).await.map_err(text)
    }

    fn token(&self) -> Result<Token, String> {
        let line = match &self.config.token {
            Some(TokenSource::Inline(secret)) => secret.expose().to_owned(),
            Some(TokenSource::File(path) | TokenSource::Credential(path)) => {
                fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?
            }
            None => String::new(),
        };
        Token::parse(line.trim()).map_err(text)
    }

    fn file(&self) -> PathBuf {
        self.config.db_dir.join(FILE)
    }

    async fn keep(&self) -> std::io::Result<()> {
        self.env.disk.create_dir_all(&self.config.db_dir)?;
        small_file::replace(self.env, &self.file(), &serde_json::to_vec(&self.known)?).await
    }
}
