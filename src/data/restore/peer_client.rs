//! Calls the other servers of a cluster from a command, with the cluster's CA.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use k3s_server_base::env::Env;
use k3s_server_base::proto::node::{
    Credentials, HelloReply, Inventory, InventoryRequest, Order, OrderDenial,
};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_cluster::peers::address::Location;
use k3s_server_cluster::peers::{CallMetadata, Peers};
use k3s_server_cluster::pki::{CertificateOwner, Names, Pki, PkiError};
use k3s_server_cluster::start_check::{CommandCredentials, OrderResult, ProbeClient};
use k3s_server_raft::{self as raft, Member};

use super::error::RestoreError;
use super::probing::{self, PeerResponses, ProbedServers};
use super::replaced_history::ReplacedHistory;

/// The time for which an undo waits for a server that does not respond. A restart takes about 2 s.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const RESTART_POLL: Duration = Duration::from_millis(500);

/// A server and its response.
pub(super) type RespondingPeer = (Member, HelloReply);

/// Returns the names and addresses of servers, for the operator.
pub(super) fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let name = |one: &Member| format!("{} ({})", one.name, one.peer_urls.join(", "));
    members.into_iter().map(name).collect::<Vec<_>>().join(", ")
}

/// The servers that have not confirmed an order.
#[derive(Debug, Default)]
pub(super) struct FailedOrders {
    /// The servers that have not stored the order.
    pub(super) not_accepted: Vec<Member>,
    /// The servers that may have stored it.
    pub(super) unknown: Vec<Member>,
}

/// A command's connections to the other servers.
pub(super) struct PeerClient {
    finder: ProbeClient,
    peers: Peers,
}

impl Drop for PeerClient {
    fn drop(&mut self) {
        self.peers.close();
    }
}

impl PeerClient {
    /// Prepares calls as `node`, with certificates that are issued into `scratch`.
    pub(super) async fn new(
        env: &Env,
        scratch: &Path,
        node: NodeId,
        authority: &Credentials,
    ) -> Result<Self, PkiError> {
        let cluster = ClusterId::new(authority.cluster);
        let tls = scratch.join(format!("tls-{cluster}"));
        Pki::adopt(env, &tls, cluster, &authority.authority_pem, &authority.authority_key_pem)
            .await?;
        let (pki, _issued) =
            Pki::establish(env, &tls, CertificateOwner { cluster, node }, &Names::loopback())
                .await?;
        let start_count = 0;
        let metadata = CallMetadata::new(cluster, start_count, &*env.entropy);
        let incarnation = metadata.incarnation;
        let own = Member { id: node, ..Member::default() };
        let peers = Peers::new(pki, metadata, &own, Arc::clone(&env.entropy));
        let finder = ProbeClient { cluster, node, incarnation, transport: Arc::new(peers.clone()) };
        Ok(Self { finder, peers })
    }

    /// Adds addresses at which to look for `node`.
    pub(super) fn add_addresses(&self, node: NodeId, addresses: Vec<SocketAddr>) {
        self.peers.learn(node, addresses.into_iter().map(Location::Address));
    }

    /// Queries the members in `history`, and adds their responses to it. A response can name
    /// further servers, so this repeats until the responses name none that was not queried.
    pub(super) async fn query(&self, history: &mut ReplacedHistory) -> PeerResponses {
        self.query_with_notice(history, &[], &mut |_| {}).await.responses
    }

    /// Works like [`PeerClient::query`], with the arguments of [`probing::probe_all`].
    pub(super) async fn query_with_notice(
        &self,
        history: &mut ReplacedHistory,
        silent_before: &[NodeId],
        on_wait: &mut dyn FnMut(&[Member]),
    ) -> ProbedServers {
        let Self { finder, .. } = self;
        let mut queried = vec![finder.node];
        let mut probed = ProbedServers::default();
        loop {
            let mut next: Vec<Member> = history.members().cloned().collect();
            // A board whose card was replaced responds at the old address under a new id.
            let strangers = finder.transport.unexpected_peers().into_iter();
            let strangers = strangers.filter(|id| next.iter().all(|member| member.id != *id));
            let strangers: Vec<_> =
                strangers.map(|id| Member { id, ..Member::default() }).collect();
            next.extend(strangers);
            next.retain(|member| !queried.contains(&member.id));
            if next.is_empty() {
                return probed;
            }
            queried.extend(next.iter().map(|member| member.id));

            let mut found = probing::probe_all(finder, &next, silent_before, on_wait).await;
            probed.of_other_release.append(&mut found.of_other_release);
            for member in &next {
                let Some(reply) = found.responses.remove(&member.id) else { continue };
                history.add_response(finder.node, member.id, &reply);
                probed.responses.insert(member.id, reply);
            }
        }
    }

    /// Returns the inventories of the servers that send one.
    pub(super) async fn inventories(
        &self,
        servers: impl IntoIterator<Item = &Member>,
        wanted: InventoryRequest,
    ) -> BTreeMap<NodeId, Inventory> {
        let request =
            async |server: &Member| Some((server.id, self.finder.inventory(server, wanted).await?));
        join_all(servers.into_iter().map(request)).await.into_iter().flatten().collect()
    }

    /// Returns the inventories of the servers that have responded, and adds the former members in
    /// them to `history`. Another side may be a rehearsal, so its removals do not count.
    pub(super) async fn add_inventories(
        &self,
        history: &mut ReplacedHistory,
        responses: &PeerResponses,
        wanted: InventoryRequest,
    ) -> BTreeMap<NodeId, Inventory> {
        let responding = history.members().filter(|one| responses.contains_key(&one.id));
        let mut inventories = self.inventories(responding, wanted).await;
        for (server, inventory) in &mut inventories {
            let former = inventory.former_members.take();
            if let Some(former) = former
                && history.is_on_same_side(*server)
            {
                history.add_former_members(former);
            }
        }
        inventories
    }

    /// Repeats the queries until all servers besides `own` have described their data, or are down.
    /// A server closes its port for a moment at each step of a restore, and may have the newest
    /// data. `on_wait` is called once, with the servers that are missing at first.
    pub(super) async fn wait_for_restarts(
        &self,
        history: &mut ReplacedHistory,
        own: &Member,
        (responses, inventories): (&mut PeerResponses, &mut BTreeMap<NodeId, Inventory>),
        wanted: InventoryRequest,
        on_wait: impl FnOnce(&[Member]),
    ) {
        let mut on_wait = Some(on_wait);
        let deadline = Instant::now() + Timings::of_process().pause(RESTART_TIMEOUT);
        while Instant::now() < deadline {
            let is_described = |one: &Member| {
                inventories.contains_key(&one.id)
                    || responses.get(&one.id).is_some_and(|reply| reply.yields)
            };
            let mut missing = history.left(own);
            missing.retain(|one| !is_described(one));
            if missing.is_empty() {
                return;
            }
            if let Some(on_wait) = on_wait.take() {
                on_wait(&missing);
            }

            tokio::time::sleep(RESTART_POLL).await;
            responses.extend(self.query(history).await);
            inventories.extend(self.add_inventories(history, responses, wanted).await);
        }
    }

    /// Reserves the servers for a `resolve-split`, and returns their present responses. Every
    /// command asks in the order of the ids, so the first server that two commands both reach
    /// decides which of them goes ahead.
    pub(super) async fn reserve_for_split(
        &self,
        servers: &[Member],
    ) -> Result<PeerResponses, RestoreError> {
        let mut responses = PeerResponses::new();
        for server in BTreeMap::from_iter(servers.iter().map(|one| (one.id, one))).into_values() {
            let Some(reply) = self.finder.reserve_for_split(server).await else { continue };
            if ![0, self.finder.incarnation].contains(&reply.reserved_by) {
                return Err(RestoreError::AnotherResolution(server.name.clone()));
            }
            responses.insert(server.id, reply);
        }
        Ok(responses)
    }

    /// Ends the reservations of [`PeerClient::reserve_for_split`].
    pub(super) async fn release(&self, servers: &[Member]) {
        join_all(servers.iter().map(|server| self.finder.release(server))).await;
    }

    /// Reserves the servers for a restore on the server `on`. Every command asks in the same order,
    /// so the first server decides which of two concurrent restores goes ahead.
    pub(super) async fn reserve(
        &self,
        on: &str,
        servers: &[RespondingPeer],
    ) -> Result<(), RestoreError> {
        for (server, _) in servers {
            let reply = self.finder.announce_restore(server, on).await;
            let holder = reply.unwrap_or_default().expects_restore;
            if !holder.is_empty() && holder != on {
                return Err(RestoreError::Another(holder));
            }
        }
        Ok(())
    }

    /// Fails if one of the servers would refuse this command's order. Call it before any change.
    pub(super) async fn check_permission(
        &self,
        recipients: &[RespondingPeer],
        credentials: &CommandCredentials,
    ) -> Result<(), RestoreError> {
        let requests = recipients.iter().map(|(to, _)| self.finder.order_denial(to, credentials));
        let denials = join_all(requests).await;

        let mut with_other_token = Vec::new();
        for ((server, _), denial) in recipients.iter().zip(denials) {
            match denial {
                OrderDenial::None => {}
                OrderDenial::Removed => return Err(RestoreError::Removed(server.name.clone())),
                OrderDenial::WrongToken => with_other_token.push(server.name.as_str()),
            }
        }

        if with_other_token.is_empty() {
            return Ok(());
        }
        Err(RestoreError::UnknownToken(with_other_token.join(", ")))
    }

    /// Orders each recipient to take from `sources` the data `target`, which is the id of a restore
    /// or of a side.
    pub(super) async fn order(
        &self,
        recipients: &[RespondingPeer],
        target: u64,
        sources: &[Member],
        credentials: &CommandCredentials,
    ) -> FailedOrders {
        let send = async |(server, reply): &RespondingPeer| {
            let servers = sources.iter().map(raft::wire_member).collect();
            let order =
                Order { node: server.id.get(), nonce: reply.nonce, target, servers, epoch: 0 };
            (server.clone(), self.finder.order(server, order, credentials).await)
        };
        let mut failed = FailedOrders::default();
        for (server, result) in join_all(recipients.iter().map(send)).await {
            match result {
                OrderResult::Accepted => {}
                OrderResult::NotAccepted => failed.not_accepted.push(server),
                OrderResult::Unknown => failed.unknown.push(server),
            }
        }
        failed
    }
}
