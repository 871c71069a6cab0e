//! Keeps a first server whose card was replaced from bootstrapping a second cluster: the members of
//! the first one call it.
//!
//! An empty card with `cluster-init: true` bootstraps a cluster. If it takes the place of the first
//! server's old card, its cluster lives on without it, and its other members go on looking for it
//! at its address. So the first server listens for [`LISTEN`] first. Any host may call there; a
//! call counts once it has proved that it knows the first server's token. That takes a token that
//! was chosen by the operator: no other server knows one that was just made.
//!
//! The call is the exchange by which a server joins, with the cluster's id in its last message. It
//! is never answered with credentials.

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

/// How long a first server listens: members call every [`CALL_EVERY`].
pub const LISTEN: Duration = Duration::from_secs(8);

/// Between two calls to members that do not answer.
pub const CALL_EVERY: Duration = Duration::from_secs(3);

/// Waits for a call. `None` when none came: then there is a cluster to bootstrap.
pub async fn listen(book: &PeerRecords, clock: &dyn Clock) -> Option<PreviousMember> {
    let mut former = book.former();
    let called = async {
        let found = former.wait_for(Option::is_some).await.ok()?;
        found.clone()
    };
    tokio::select! {
        former = called => former,
        () = clock.sleep(Timings::of_process().pause(LISTEN)) => None,
    }
}

/// Calls a member that does not answer under its old identity. Whatever comes of it is for the
/// other end to act on.
pub async fn call(
    env: &Env,
    dial: &Arc<dyn Dial>,
    seeker: &DiscoveryRequest,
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
            seeker: Some(seeker.clone()),
        };
        if let Err(error) = enrolment.attempt().await {
            tracing::debug!(%error, "called a lost member");
        }
    }
}
