//! Looks once a second, and carries out what [`Verdict`] decides.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::join_all;

use super::edits;
use super::verdict::{Action, HEARD, Lease, Look, Report, Server, Stored, Verdict};
use crate::boards::{Board, Boards, K3sHealth, K3sState, Section};
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::run_dir;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::raft::{Node, Role, fence};
use k3s_server_platform::k3s::handover::lease_policy::{self, ELECTED, LEASE_SECONDS};
use k3s_server_platform::k3s::runs;
use k3s_server_store::apply::Reply;
use k3s_server_store::command::{Class, Command, lease_id_from};
use k3s_server_store::mvcc::{KeyRange, ReadTxn, StoreError, View};

const INTERVAL: Duration = Duration::from_secs(1);

/// Between two looks while a server is silent.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// An fsync that waits for so long is a pause of the card.
const PAUSE: Duration = Duration::from_secs(3);

/// What is not written by then is decided again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A fence outlasts the lease, counted from the latest moment at which its holder can hear that its
/// last renewal was written.
const FENCE_SECONDS: u64 = LEASE_SECONDS + limits::WRITE_WAIT_MAX.as_secs();

const LEASES: &str = "/registry/leases/kube-system/";
const KUBELETS: &str = "/registry/leases/kube-node-lease/";
const NODES: &str = "/registry/minions/";
const PODS: &str = "/registry/pods/";

impl Section for Report {
    const NAME: &'static str = "failover";
}

/// The task of one server.
#[derive(Debug)]
pub struct NodeLifecycle {
    node: Node,
    boards: Boards,
}

impl NodeLifecycle {
    /// For this node.
    pub const fn new(node: Node, boards: Boards) -> Self {
        Self { node, boards }
    }

    /// Runs for as long as the node does.
    pub async fn run(self) {
        match run_dir::of_handover() {
            Some(directory) => {
                tokio::join!(self.report(&directory), self.watch(&directory));
            }
            None => self.boards.publish(&Report::default()),
        }
    }

    /// Apart from the looks, which may wait for the card.
    async fn report(&self, directory: &Path) {
        loop {
            let card_pauses = self.node.wal().stalled_for().is_some_and(|so_far| PAUSE <= so_far);
            self.boards.publish(&Report { terms: lease_policy::read(directory), card_pauses });
            self.node.env().clock.sleep(INTERVAL).await;
        }
    }

    async fn watch(&self, directory: &Path) {
        let (mut verdict, clock) = (Verdict::default(), &self.node.env().clock);
        // K3s starts once this server is ready: the leases of its last run are seen before that.
        while self.node.catch_up(self.deadline()).await.is_err() {
            clock.sleep(SHORT_INTERVAL).await;
        }
        loop {
            let mut interval = INTERVAL;
            if let Some(look) = self.look(directory).await {
                for action in verdict.decide(clock.now(), &look) {
                    self.carry_out(action, &mut verdict).await;
                }
                let is_new = |server: &Server| (HEARD..HEARD * 6).contains(&server.silent_for);
                if look.servers.iter().any(is_new) {
                    interval = SHORT_INTERVAL;
                }
            }
            clock.sleep(interval).await;
        }
    }

    async fn look(&self, directory: &Path) -> Option<Look> {
        let status = self.node.status();
        let stored = self.read(move |view| stored(view, status.node)).await?;
        let run = runs::current(directory).ok()?;
        let servers = join_all(self.boards.all().into_iter().map(|board| self.server(board))).await;
        Some(Look { leads: self.node.status().role == Role::Leader, servers, stored, run })
    }

    async fn server(&self, board: Board) -> Server {
        let (id, silent_for) = (board.member.id, board.silent_for);
        let k3s = board.section::<K3sHealth>().unwrap_or_default().state;
        Server {
            id,
            is_own: board.is_own,
            is_voter: !board.member.learner,
            silent_for,
            is_off: HEARD <= silent_for && self.node.is_off(id).await,
            is_k3s_away: matches!(k3s, K3sState::Down | K3sState::Starting)
                || self.node.is_fenced(id),
            report: board.section(),
            name: board.member.name,
        }
    }

    /// On another thread: a block may have to come from the card. A store that cannot be read stops
    /// the node by its own channel.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadTxn) -> Result<T, StoreError> + Send + 'static,
    ) -> Option<T> {
        let store = self.node.store().clone();
        tokio::task::spawn_blocking(move || read(&store.read()?)).await.ok()?.ok()
    }

    async fn carry_out(&self, action: Action, verdict: &mut Verdict) {
        match action {
            Action::Release { board, leases, fence } => {
                let names: Vec<_> = leases.iter().map(|(name, _)| name.clone()).collect();
                if self.release(leases, fence).await.is_some() {
                    let why = if fence.is_some() { "answers nothing" } else { "has ended its K3s" };
                    let names = names.join(", ");
                    announce!(EventId::LeaseReleased, { fields::BY } = %board, "{board} {why}: released its lease of {names}");
                }
            }
            Action::Mark { node, kubelet, is_off } => {
                if self.mark(&node, kubelet, is_off).await.is_some() {
                    verdict.marked(&node, kubelet);
                }
            }
            Action::Lift { fence } => {
                let key = fence::key(self.node.status().node);
                let compare = vec![unchanged(key.clone(), fence)];
                let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
                if self.write(compare, vec![Request::RequestDeleteRange(delete)]).await.is_some() {
                    tracing::info!("the K3s that was fenced has ended: the next one may write");
                }
            }
        }
    }

    /// One transaction: there is no release without its fence, and no fence without a release.
    async fn release(&self, leases: Vec<(String, i64)>, fence: Option<NodeId>) -> Option<()> {
        let (mut compare, mut writes) = (Vec::new(), Vec::new());
        for (name, revision) in leases {
            let key = format!("{LEASES}{name}");
            let lease = self.read(move |view| view.get(key.as_bytes(), None)).await??;
            compare.push(unchanged(lease.key.clone(), revision));
            writes.push(put(&lease, edits::released(&lease.value)?));
        }
        if let Some(member) = fence {
            let id = lease_id_from(self.node.env().entropy.next_u64()).get();
            let grant = LeaseGrantRequest { ttl: FENCE_SECONDS.try_into().ok()?, id };
            self.propose(Command::LeaseGrant(grant)).await?;
            let fence = PutRequest { key: fence::key(member), lease: id, ..PutRequest::default() };
            writes.push(Request::RequestPut(fence));
        }
        self.write(compare, writes).await
    }

    /// The pods first: the controller manager marks them only if it finds the Node still ready.
    async fn mark(&self, node: &str, kubelet: i64, is_off: bool) -> Option<()> {
        let now = self.node.env().clock.wall().duration_since(UNIX_EPOCH).ok()?.as_secs();
        let why = if is_off { "its board answers nothing" } else { "its kubelet is silent" };
        let (key, message) = (format!("{NODES}{node}"), format!("k3s-server: {why}"));
        let stored = self.read(move |view| view.get(key.as_bytes(), None)).await?;
        let lost =
            |stored: KeyValue| Some((edits::lost_node(&stored.value, &message, now)?, stored));
        let Some((lost, stored)) = stored.and_then(lost) else { return Some(()) };

        let name = node.to_owned();
        let pods = self.read(move |view| lost_pods(view, &name, now)).await?;
        let replace = |stored: &KeyValue, value: Vec<u8>| {
            let is_silent = unchanged(format!("{KUBELETS}{node}").into(), kubelet);
            let compare = vec![is_silent, unchanged(stored.key.clone(), stored.mod_revision)];
            self.write(compare, vec![put(stored, value)])
        };
        let written = join_all(pods.into_iter().map(|(pod, lost)| replace(&pod, lost))).await;
        let count = written.into_iter().collect::<Option<Vec<()>>>()?.len();
        replace(&stored, lost).await?;
        announce!(
            EventId::NodeLost,
            { fields::COUNT } = count,
            "{node} is lost, {why}: marked its Node and {count} of its pods as not ready"
        );
        Some(())
    }

    /// `None`: something has changed, or the outcome is unknown.
    async fn write(&self, compare: Vec<Compare>, writes: Vec<Request>) -> Option<()> {
        let success = writes.into_iter().map(|write| RequestOp { request: Some(write) }).collect();
        let txn = TxnRequest { compare, success, failure: Vec::new() };
        matches!(self.propose(Command::Txn(txn)).await?, Reply::Txn(txn) if txn.succeeded)
            .then_some(())
    }

    async fn propose(&self, command: Command) -> Option<Reply> {
        self.node.propose_as(command, Class::Urgent, self.deadline()).await.ok()?.reply.ok()
    }

    fn deadline(&self) -> Instant {
        self.node.env().clock.now() + WRITE_TIMEOUT
    }
}

fn below(prefix: &'static str) -> KeyRange {
    // '0' is the character after '/'.
    KeyRange::Span(prefix.into(), format!("{}0", prefix.trim_end_matches('/')).into())
}

fn stored(view: &ReadTxn, own: NodeId) -> Result<Stored, StoreError> {
    let mut stored = Stored::default();
    for (_, name) in ELECTED {
        let Some(lease) = view.get(format!("{LEASES}{name}").as_bytes(), None)? else { continue };
        if let Some((holder, seconds)) = edits::holder(&lease.value) {
            let revision = lease.mod_revision;
            stored.leases.insert(name.to_owned(), Lease { revision, holder, seconds });
        }
    }
    for lease in view.scan(&below(KUBELETS), view.revision(), None)?.kvs {
        let node = String::from_utf8_lossy(&lease.key[KUBELETS.len()..]).into_owned();
        stored.kubelets.insert(node, lease.mod_revision);
    }
    stored.fence = view.get(&fence::key(own), None)?.map(|fence| fence.mod_revision);
    Ok(stored)
}

/// The ready pods of a Node, each with what it becomes. One at a time, so that the others take no
/// memory.
fn lost_pods(view: &ReadTxn, node: &str, now: u64) -> Result<Vec<(KeyValue, Vec<u8>)>, StoreError> {
    let mut pods = Vec::new();
    view.visit(&below(PODS), view.revision(), &mut |key, entry| {
        let pod = view.load(key, entry)?;
        pods.extend(edits::lost_pod(&pod.value, node, now).map(|lost| (pod, lost)));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(pods)
}

fn unchanged(key: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn put(stored: &KeyValue, value: Vec<u8>) -> Request {
    let (key, value, lease) = (stored.key.clone(), value.into(), stored.lease);
    Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
}
