//! Tests of the lease timers of two members that share a log, with leader changes that one member
//! learns of late.

use std::collections::BTreeMap;
use std::path::Path;

use tempfile::TempDir;
use tokio::sync::watch;

use super::*;
use k3s_server_base::env::host;
use k3s_server_base::testkit::ManualClock;
use k3s_server_base::types::Revision;
use k3s_server_store::apply::Reply;
use k3s_server_store::mvcc::{DrainOn, StoreOptions};

const LEASE: LeaseId = LeaseId::new(7);

/// A fake replicated log. Both members apply a command as soon as it is written.
struct Log {
    leader: Option<(usize, Term)>,
    leases: BTreeMap<LeaseId, i64>,
    /// The member, term and kind of each write.
    written: Vec<(usize, Term, &'static str)>,
}

struct Cluster {
    log: Mutex<Log>,
    clock: ManualClock,
    members: Vec<Arc<Leases>>,
    statuses: Vec<watch::Sender<Status>>,
    /// While a member's gate is closed, its proposals are delayed before they enter the log.
    gates: Vec<watch::Sender<bool>>,
    _dirs: Vec<TempDir>,
}

#[derive(Clone)]
struct MemberNode {
    number: usize,
    cluster: Arc<Cluster>,
}

fn store(dir: &Path) -> Store {
    let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    Store::open(&host::env(), &dir.join("state.redb"), &options).unwrap()
}

impl Cluster {
    /// Starts two members with running lease timers.
    async fn start() -> Arc<Self> {
        let clock = ManualClock::new();
        let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
        let leases =
            |dir: &TempDir| Leases::new(Arc::new(clock.clone()), &store(dir.path())).unwrap();
        let members: Vec<_> = dirs.iter().map(|dir| Arc::new(leases(dir))).collect();
        let cluster = Arc::new(Self {
            log: Mutex::new(Log { leader: None, leases: BTreeMap::new(), written: Vec::new() }),
            clock,
            members,
            statuses: (0..2).map(|_| watch::Sender::new(Status::default())).collect(),
            gates: (0..2).map(|_| watch::Sender::new(true)).collect(),
            _dirs: dirs,
        });
        for number in 0..2 {
            let node = MemberNode { number, cluster: Arc::clone(&cluster) };
            let leases = Arc::clone(&cluster.members[number]);
            tokio::spawn(leases.run_with(node, ApiSettings::default(), std::future::pending()));
        }
        cluster.settle().await;
        cluster
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap()
    }

    /// Runs all tasks that can make progress without time passing.
    async fn settle(&self) {
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
    }

    async fn pass(&self, millis: u64) {
        self.clock.advance(Duration::from_millis(millis));
        self.settle().await;
    }

    /// Makes a member the leader. The former leader is notified later, or never.
    async fn elect(&self, number: usize, term: u64) {
        self.log().leader = Some((number, Term::new(term)));
        let status = Status { role: Role::Leader, term: Term::new(term), ..Status::default() };
        self.statuses[number].send_replace(status);
        self.settle().await;
    }

    async fn notify_deposed(&self, number: usize) {
        self.statuses[number].send_replace(Status::default());
        self.settle().await;
    }

    async fn gate(&self, number: usize, open: bool) {
        self.gates[number].send_replace(open);
        self.settle().await;
    }

    fn apply(&self, changes: &[LeaseChange]) {
        self.members.iter().for_each(|member| member.applied(changes));
    }

    async fn grant(&self, ttl_secs: i64) {
        self.log().leases.insert(LEASE, ttl_secs);
        self.apply(&[LeaseChange::Granted { id: LEASE, ttl_secs }]);
        self.settle().await;
    }

    fn is_alive(&self) -> bool {
        self.log().leases.contains_key(&LEASE)
    }

    fn written(&self) -> Vec<(usize, u64, &'static str)> {
        self.log().written.iter().map(|(who, term, what)| (*who, term.get(), *what)).collect()
    }
}

impl Leadership for MemberNode {
    fn watch_status(&self) -> watch::Receiver<Status> {
        self.cluster.statuses[self.number].subscribe()
    }

    /// Always confirms, to model a confirmation that is out of date by the time of the proposal.
    async fn leads_in(&self, _term: Term, _deadline: Instant) -> bool {
        true
    }

    async fn propose_in_term(
        &self,
        command: Command,
        _class: Class,
        term: Term,
        _deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let mut gate = self.cluster.gates[self.number].subscribe();
        gate.wait_for(|open| *open).await.unwrap();
        let mut log = self.cluster.log();
        if log.leader != Some((self.number, term)) {
            return Err(ProposeError::NoLeader);
        }
        log.written.push((self.number, term, command.kind()));
        let (changes, reply) = match command {
            Command::LeaseRevoke(request) => {
                let id = LeaseId::new(request.id);
                match log.leases.remove(&id) {
                    Some(_) => (
                        vec![LeaseChange::Revoked(id)],
                        Ok(Reply::LeaseRevoke(pb::LeaseRevokeResponse::default())),
                    ),
                    None => (vec![], Err(Refusal::LeaseNotFound)),
                }
            }
            Command::LeaseCheckpoint(request) => {
                let changes = request.checkpoints.iter().map(|one| LeaseChange::Checkpointed {
                    id: LeaseId::new(one.id),
                    remaining_secs: one.remaining_ttl,
                });
                (changes.collect(), Ok(Reply::LeaseCheckpoint))
            }
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compact(_)
            | Command::LeaseGrant(_)
            | Command::Alarm(_)
            | Command::Cluster(_) => panic!("the lease timers never propose this command"),
        };
        drop(log);
        self.cluster.apply(&changes);
        Ok(Outcome { revision: Revision::new(1), reply })
    }
}

#[tokio::test]
async fn only_the_leader_expires_a_lease_and_never_early() {
    let cluster = Cluster::start().await;
    cluster.elect(0, 1).await;
    cluster.grant(10).await;
    cluster.pass(9_999).await;
    assert!(cluster.is_alive());
    cluster.pass(1).await;
    assert!(!cluster.is_alive());
    assert_eq!(cluster.written(), [(0, 1, "lease_revoke")]);
    assert_eq!(cluster.members.iter().map(|one| one.statistics().alive).sum::<usize>(), 0);
    assert_eq!(cluster.members[0].statistics().expired, 1);
}

#[tokio::test]
async fn new_leader_restarts_every_lease_with_an_extra_election_timeout() {
    let cluster = Cluster::start().await;
    cluster.elect(0, 1).await;
    cluster.grant(10).await;
    cluster.pass(9_000).await;
    cluster.elect(1, 2).await;
    cluster.notify_deposed(0).await;
    let election = u64::try_from(ApiSettings::default().election_timeout.as_millis()).unwrap();
    cluster.pass(10_000 + election - 1).await;
    assert!(cluster.is_alive());
    cluster.pass(1).await;
    assert_eq!(cluster.written(), [(1, 2, "lease_revoke")]);
}

/// Another leader may have renewed the lease in between, without this node's knowledge.
#[tokio::test]
async fn reelected_leader_restarts_the_timers() {
    let cluster = Cluster::start().await;
    cluster.elect(0, 1).await;
    cluster.grant(10).await;
    cluster.pass(9_000).await;
    cluster.elect(0, 3).await;
    cluster.pass(10_000).await;
    assert!(cluster.is_alive());
    cluster.pass(1_000).await;
    assert_eq!(cluster.written(), [(0, 3, "lease_revoke")]);
}

#[tokio::test]
async fn in_flight_expiry_of_a_deposed_leader_has_no_effect() {
    let cluster = Cluster::start().await;
    cluster.elect(0, 1).await;
    cluster.grant(10).await;
    cluster.gate(0, false).await;
    cluster.pass(10_000).await;
    assert!(cluster.is_alive(), "the expiry is in flight");

    cluster.elect(1, 2).await;
    let (first, second) = (Term::new(1), Term::new(2));
    assert_eq!(cluster.members[1].renew(LEASE, second), Ok(10));
    cluster.gate(0, true).await;

    assert!(cluster.is_alive());
    assert_eq!(cluster.written(), []);
    // The deposed leader may retry for as long as it considers itself the leader.
    cluster.pass(5_000).await;
    assert_eq!(cluster.written(), []);
    // It renews no lease, neither in the old term, which no quorum confirms, nor in the new term.
    assert_eq!(cluster.members[0].renew(LEASE, first), Err(RenewError::Expired));
    assert_eq!(cluster.members[0].renew(LEASE, second), Err(RenewError::NotLeader));
    cluster.notify_deposed(0).await;
    assert_eq!(cluster.members[0].renew(LEASE, first), Err(RenewError::NotLeader));
    assert_eq!(cluster.members[0].term(), None);

    cluster.pass(4_999).await;
    assert!(cluster.is_alive(), "ten seconds since the renewal");
    // The lease is checked again at the time when it would have expired without the renewal, so it
    // can expire late but never early.
    cluster.pass(1_001).await;
    assert_eq!(cluster.written(), [(1, 2, "lease_revoke")]);
}

#[tokio::test]
async fn in_flight_checkpoint_of_a_deposed_leader_has_no_effect() {
    let cluster = Cluster::start().await;
    cluster.elect(0, 1).await;
    cluster.grant(1_000).await;
    cluster.gate(0, false).await;
    cluster.pass(300_001).await;
    let waits = cluster.members[0].renew(LEASE, Term::new(1));
    assert_eq!(waits, Err(RenewError::CheckpointUnderWay));

    cluster.elect(1, 2).await;
    assert_eq!(cluster.members[1].renew(LEASE, Term::new(2)), Ok(1_000));
    cluster.gate(0, true).await;
    cluster.elect(0, 3).await;

    assert_eq!(cluster.written(), []);
    let lease = cluster.members[0].lease(LEASE, Term::new(3)).unwrap().unwrap();
    assert_eq!(lease.remaining_secs, 1_001, "the full TTL plus an election timeout");
    // In its own term the leader does write a checkpoint, and the lease is renewed once that is
    // settled.
    cluster.pass(300_001).await;
    assert_eq!(cluster.written(), [(0, 3, "lease_checkpoint")]);
    let clear = cluster.members[0].renew(LEASE, Term::new(3));
    assert_eq!(clear, Err(RenewError::ClearCheckpoint));
}
