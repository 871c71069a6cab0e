//! Queries all servers that a server without data must hear from, with the join protocol.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::join_all;

use super::decision::{Observation, ServerState, Source};
use crate::identity::random_node;
use crate::join::enrol::{Dial, Enrolment, JoinError, JoinResponse};
use crate::token::Token;
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::proto::node::WaitingServer;
use k3s_server_settings::config::{Config, HostFacts, ServerUrl};
use k3s_server_settings::critical_flags::CriticalFlags;

/// The parameters of the queries.
pub struct Survey<'a> {
    pub env: &'a Env,
    pub config: &'a Config,
    pub dial: Arc<dyn Dial>,
    pub token: Token,
}

impl Survey<'_> {
    /// Returns the state with which this server begins to wait.
    pub fn initial_state(&self) -> WaitingServer {
        let config = self.config;
        WaitingServer {
            name: config.node_name.clone(),
            process: random_node(self.env).get(),
            servers: config.cluster_servers.iter().map(ServerUrl::listed).collect(),
            flags: CriticalFlags::of(config).encode(&config.node_name).into(),
            // The safe assumption until the first survey has ended.
            is_first: true,
            vote: None,
            obstacle: None,
            has_import: false,
        }
    }

    /// Queries the listed servers, the one in `server`, and those in `more`, all at once.
    pub fn run<'a>(
        &'a self,
        local: &'a WaitingServer,
        more: Vec<(ServerUrl, Source)>,
    ) -> BoxFuture<'a, Vec<Observation>> {
        let listed = self.config.cluster_servers.iter().map(|url| (url.clone(), Source::Listed));
        let named = self.config.server().filter(|url| !local.servers.contains(&url.listed()));
        let all = listed.chain(named.map(|url| (url, Source::Unlisted))).chain(more);
        let observe = move |(url, source): (ServerUrl, Source)| async move {
            Observation { server: url.listed(), source, state: self.query(url, local).await }
        };
        join_all(all.map(observe)).boxed()
    }

    async fn query(&self, url: ServerUrl, local: &WaitingServer) -> ServerState {
        // A board's own name may resolve to an address on which it does not listen, such as
        // Debian's 127.0.1.1. The votes prevent any harm if another board has the name too.
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        let host = HostFacts { name, ..HostFacts::default() };
        let has_local_name = url.address().is_none() && url.names_host(&local.name, &host);
        let dial = Arc::clone(&self.dial);
        match Enrolment::of(self.env, self.config, dial, url, self.token.clone()).query().await {
            Ok(JoinResponse::Member(enrolled)) => ServerState::Member(enrolled),
            Ok(JoinResponse::Waiting(_, state)) if state.process == local.process => {
                ServerState::Local
            }
            Ok(JoinResponse::Waiting(address, state)) => ServerState::Waiting(address, state),
            Err(JoinError::OwnAddress { .. }) => ServerState::Local,
            Err(JoinError::Unreachable { .. } | JoinError::Unknown { .. }) if has_local_name => {
                ServerState::Local
            }
            Err(error) => ServerState::Unknown(error),
        }
    }
}
