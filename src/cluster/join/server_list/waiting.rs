//! The state of a server that waits for the listed servers: its response to them, and its vote.
//!
//! The file `first-server` in the data directory has the vote. Its first line is the address and
//! port of the server that may bootstrap, and its second line is the list, separated by spaces. A
//! vote is valid only for that list.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use tonic::service::Routes;

use super::decision::{ListDecision, ServerState, Source, Wait, decide};
use super::survey::Survey;
use crate::join::enrol::Enrolled;
use crate::join::service::{JoinGrant, JoinService, JoinServiceState};
use crate::listen::{ListenerHandle, Listeners};
use crate::peers;
use crate::pki::{NO_CLUSTER, TemporaryAuthority};
use crate::start_check::discovery_request::PreviousMember;
use crate::token::rotation::Current;
use k3s_server_base::env::kept_file;
use k3s_server_base::env::{BoxFuture, Env, small_file};
use k3s_server_base::metrics::ConnectionMetrics;
use k3s_server_base::proto::node::{BootstrapObstacle, Credentials, WaitingServer};
use k3s_server_base::types::NodeId;
use k3s_server_settings::config::ServerUrl;

const VOTE_FILE: &str = "first-server";

/// The result of one survey.
pub enum SurveyResult {
    /// The server with this name has sent its cluster's credentials.
    Join(String, Box<Enrolled>),
    /// All listed servers have agreed that this one bootstraps the cluster.
    Bootstrap,
    /// The survey must be repeated.
    Wait(Wait),
}

/// The state that the join service shares with the surveys.
struct Shared {
    response: watch::Sender<WaitingServer>,
    /// A server that has looked for this one as a lost member. It need not be listed.
    previous_member: watch::Sender<Option<ServerUrl>>,
}

impl JoinGrant for Shared {
    fn credentials(&self) -> Result<Credentials, String> {
        Err("this server has no cluster yet".to_owned())
    }

    fn waiting(&self) -> Option<WaitingServer> {
        Some(self.response.borrow().clone())
    }

    fn record_discovery(&self, member: PreviousMember) {
        self.previous_member.send_replace(member.server());
    }
}

/// A server without data whose configuration has `cluster-servers`.
pub struct ListedServer<'a> {
    survey: Survey<'a>,
    vote_file: PathBuf,
    shared: Arc<Shared>,
}

impl<'a> ListedServer<'a> {
    /// Creates the state. `obstacle` is the reason why this board allows no new cluster.
    pub fn new(survey: Survey<'a>, dir: &Path, obstacle: Option<BootstrapObstacle>) -> Self {
        let response = watch::Sender::new(WaitingServer { obstacle, ..survey.initial_state() });
        let shared = Arc::new(Shared { response, previous_member: watch::Sender::new(None) });
        Self { survey, vote_file: dir.join(VOTE_FILE), shared }
    }

    /// Replaces the reason why this board allows no new cluster.
    pub fn set_obstacle(&self, obstacle: Option<BootstrapObstacle>) {
        self.shared.response.send_modify(|state| state.obstacle = obstacle);
    }

    /// Announces that this server has imported K3s' data, and so allows no other new cluster.
    pub fn announce_import(&self) {
        let why =
            "it has imported the data of K3s, and bootstraps the cluster with that".to_owned();
        let fix = "run `k3s-server status`, which shows what it waits for".to_owned();
        self.set_obstacle(Some(BootstrapObstacle { why, fix }));
        self.shared.response.send_modify(|state| state.has_import = true);
    }

    /// Returns a future that serves the join protocol on the peer port, and the handle that
    /// releases the port.
    pub fn serve(
        &self,
        port: &Listeners,
        metrics: ConnectionMetrics,
    ) -> io::Result<(BoxFuture<'static, Result<(), tonic::transport::Error>>, ListenerHandle)> {
        let env = self.survey.env;
        let node = NodeId::new(self.shared.response.borrow().process);
        let authority = TemporaryAuthority::generate(env, node).map_err(io::Error::other)?;
        let state = JoinServiceState {
            cluster: NO_CLUSTER,
            authority_pem: authority.pem.into(),
            password: Current::new(self.survey.token.password.clone()),
        };
        let service = Arc::new(JoinService::new(env, state, self.shared.clone()));
        let incoming = port.accept_joiners(authority.tls, metrics)?;
        let handle = incoming.handle();
        let forever = Box::pin(std::future::pending());
        Ok((peers::serve_join(Routes::new(service.service()), incoming, forever), handle))
    }

    /// Queries the other servers once, and updates this server's vote.
    pub async fn survey(&self) -> io::Result<SurveyResult> {
        let local = self.shared.response.borrow().clone();
        let list = local.servers.join(" ");
        let voted = self.stored_vote(&list)?;
        let previous_member = self.shared.previous_member.borrow().clone();
        let more = [
            previous_member.clone().map(|url| (url, Source::Unlisted)),
            voted.map(|address| (address.into(), Source::Vote(self.vote_file.clone()))),
        ];
        let seen = self.survey.run(&local, more.into_iter().flatten().collect()).await;
        if *self.shared.previous_member.borrow() != previous_member && previous_member.is_none() {
            return Box::pin(self.survey()).await;
        }
        let mut vote = None;
        let result = match decide(&local, &seen) {
            ListDecision::Join(server, enrolled) => {
                SurveyResult::Join(server.to_owned(), Box::new(enrolled.clone()))
            }
            ListDecision::Bootstrap => SurveyResult::Bootstrap,
            ListDecision::Wait(wait) => SurveyResult::Wait(wait),
            ListDecision::Vote(address, first) => {
                if voted != Some(address) {
                    let text = format!("{address}\n{list}\n");
                    small_file::replace(self.survey.env, &self.vote_file, text.as_bytes()).await?;
                }
                vote = Some(first.process);
                SurveyResult::Wait(Wait {
                    why: format!(
                        "no listed server has data, so {} bootstraps the cluster",
                        first.name
                    ),
                    fix: "if this lasts, `k3s-server status` on that board shows the cause".into(),
                })
            }
        };
        self.shared.response.send_modify(|state| {
            state.is_first = seen.first().is_some_and(|it| matches!(it.state, ServerState::Local));
            state.vote = vote;
        });
        Ok(result)
    }

    fn stored_vote(&self, list: &str) -> io::Result<Option<SocketAddr>> {
        let stored = kept_file::read(&*self.survey.env.disk, &self.vote_file, kept_file::text);
        let text = match stored.into_result() {
            Ok(text) => text.unwrap_or_default(),
            Err(unusable) if unusable.is_damage() => return Ok(None),
            Err(unusable) => return Err(unusable.into()),
        };
        let vote = text.trim_end().split_once('\n').filter(|(_, stored)| *stored == list);
        Ok(vote.and_then(|(address, _)| address.parse().ok()))
    }
}

/// Deletes the vote of a server that has a cluster by now.
pub fn remove_vote(env: &Env, dir: &Path) -> io::Result<()> {
    let path = dir.join(VOTE_FILE);
    small_file::remove_unfinished(&*env.disk, &path)?;
    if env.disk.exists(&path)? { small_file::remove(&*env.disk, &path) } else { Ok(()) }
}
