//! Keeps a first server with a new card from bootstrapping a second cluster.
//!
//! An empty card with `cluster-init: true` bootstraps a cluster. If it replaces the first server's
//! old card, the existing members keep looking for that server at its address. The first server
//! therefore listens for [`LISTEN`] before it bootstraps. Any host can call, so a call counts only
//! after the caller has proved that it knows the token. This needs a token that the operator chose,
//! because no other server knows a newly generated one.
//!
//! The call is the join exchange with the cluster's id in its last message. The response never
//! contains credentials.

use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::env::{Clock, Env};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::join::enrol::{Dial, Enrolment};
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_cluster::start_check::discovery_request::{DiscoveryRequest, PreviousMember};
use k3s_server_cluster::token::{Password, Token};
use k3s_server_raft::Member;
use k3s_server_settings::config::ServerUrl;

/// The time for which a first server listens. Members call every [`CALL_EVERY`].
pub const LISTEN: Duration = Duration::from_secs(8);

/// The interval between calls to members that do not respond.
pub const CALL_EVERY: Duration = Duration::from_secs(3);

/// Waits for a call. Returns `None` if none arrives, in which case the server bootstraps.
pub async fn listen(peer_records: &PeerRecords, clock: &dyn Clock) -> Option<PreviousMember> {
    let mut existing = peer_records.former();
    let called = async {
        let found = existing.wait_for(Option::is_some).await.ok()?;
        found.clone()
    };
    tokio::select! {
        existing = called => existing,
        () = clock.sleep(Timings::of_process().pause(LISTEN)) => None,
    }
}

/// Calls a member that does not respond under its old identity. Only the callee acts on the result.
pub async fn call(
    env: &Env,
    dial: &Arc<dyn Dial>,
    discovery: &DiscoveryRequest,
    password: &Password,
    lost: &Member,
) {
    for server in lost.peer_urls.iter().filter_map(|url| ServerUrl::parse(url).ok()) {
        let enrolment = Enrolment {
            env: env.clone(),
            dial: Arc::clone(dial),
            server,
            token: Token { authority: None, password: password.clone() },
            is_own: Box::new(|_| false),
            discovery: Some(discovery.clone()),
        };
        if let Err(error) = enrolment.attempt().await {
            tracing::debug!(%error, "called a lost member");
        }
    }
}
