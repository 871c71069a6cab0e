//! The operator's recovery commands: reset, restore and resolving a split brain. The production
//! code decides what is written; only the file format of backups is left out.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use k3s_server::conversion::convert::{self, TargetNode};
use k3s_server::conversion::source::{ConversionSource, SourceReadError};
use k3s_server::env::{Clock as _, Disk, Env};
use k3s_server::etcd_file::database::DatabaseFacts;
use k3s_server::identity::{Identity, MembershipPhase};
use k3s_server::mvcc::{DrainOn, KeyChange, Store, WrittenValue};
use k3s_server::proto::mvccpb::event::EventType;
use k3s_server::proto::node::{HelloRequest, Order, Reset};
use k3s_server::raft::{self, Member, reset};
use k3s_server::restore::replaced_history::ReplacedHistory;
use k3s_server::split_brain::sides;
use k3s_server::testkit::{FaultDisk, SeededEntropy};
use k3s_server::types::{Revision, Term, Vote, unix_millis};
use k3s_server::wal::{self, Beginning, Old, Wal};

use crate::machine::{CLUSTER, DIR, LOG, Machine, NodeHandle, STORE, text};

/// The contents of a backup, kept in memory.
#[derive(Clone)]
pub(crate) struct Backup {
    facts: DatabaseFacts,
    changes: Vec<KeyChange>,
    records: Vec<(String, Bytes)>,
    members: Vec<Member>,
    is_read: bool,
}

impl Backup {
    /// Takes a backup of a running node.
    pub(crate) fn of(live: &NodeHandle) -> Result<Self, String> {
        let view = live.node.store().read().map_err(text)?;
        let (compacted, mut changes) = (view.compacted().get(), Vec::new());
        let mut from = Revision::new(0);
        while from <= view.revision() {
            let (revisions, looked_at) = view.events(from, None, 1 << 20).map_err(text)?;
            for one in revisions {
                for (event, sub) in one.events.iter().zip(0..) {
                    let kv = event.kv.clone().unwrap_or_default();
                    let (create, version) = (kv.create_revision, kv.version);
                    let written = WrittenValue { create, version, lease: 0, value: kv.value };
                    let written = (event.r#type() == EventType::Put).then_some(written);
                    changes.push(KeyChange {
                        revision: one.revision.get(),
                        sub,
                        key: kv.key,
                        written,
                    });
                }
            }
            from = looked_at.next();
        }
        let facts = DatabaseFacts {
            revision: view.revision().get(),
            compacted: (0 < compacted).then_some(compacted),
            applied: view.applied().map(|applied| (applied.term, applied.index)),
            ..DatabaseFacts::default()
        };
        let (records, members) = (view.records("").map_err(text)?, live.node.status().members);
        Ok(Self { facts, changes, records, members: members.to_vec(), is_read: false })
    }
}

impl ConversionSource for Backup {
    fn facts(&self) -> &DatabaseFacts {
        &self.facts
    }

    fn page(&mut self) -> Result<Vec<KeyChange>, SourceReadError> {
        let was_read = std::mem::replace(&mut self.is_read, true);
        Ok(if was_read { Vec::new() } else { self.changes.clone() })
    }

    fn rewind(&mut self) {
        self.is_read = false;
    }
}

fn env(machine: &Machine, disk: Arc<dyn Disk>) -> Env {
    Env { disk, clock: Arc::new(machine.clock.clone()), entropy: Arc::new(SeededEntropy::new(1)) }
}

/// Opens the store and the log of a stopped machine, runs `act` on them, and closes them.
async fn with_data<T>(
    machine: &Machine,
    act: impl AsyncFnOnce(&Store, &Wal) -> Result<T, String>,
) -> Result<T, String> {
    let env = env(machine, Arc::new(machine.card.mount()));
    let store = Store::open(&env, &Path::new(DIR).join("state.redb"), &STORE).map_err(text)?;
    let owner = wal::LogIdentity { cluster: CLUSTER, node: machine.id };
    let (log, _recovery, writer) =
        Wal::open(&env, &Machine::log_dir(), owner, LOG).await.map_err(text)?;
    raft::reconcile(&log, store.read().map_err(text)?.applied()).map_err(text)?;
    let writing = tokio::spawn(writer.run());
    let done = act(&store, &log).await;
    log.close().await.map_err(text)?;
    store.close().await.map_err(text)?;
    writing.await.map_err(text)?;
    done
}

/// Runs `cluster-reset` on a stopped machine.
pub(crate) async fn reset(machine: &Machine) -> Result<(), String> {
    let member = machine.member();
    let alone = async |store: &Store, log: &Wal| {
        reset::only_member(log, store, &member, machine.clock.wall()).await.map(drop).map_err(text)
    };
    with_data(machine, alone).await
}

/// Sends an order to the machine that it is addressed to.
pub(crate) async fn send(machines: &[Machine], order: Order) {
    if let Some(machine) = machines.iter().find(|machine| machine.id.get() == order.node) {
        machine.answer(HelloRequest { order: Some(order), ..HelloRequest::default() }).await;
    }
}

/// Orders the running machines among `others` to resync to the data `target` from `source`. Returns
/// the orders.
async fn order(others: &[Machine], target: u64, source: &Machine) -> Vec<Order> {
    let mut orders = Vec::new();
    for other in others {
        let Some(reply) = other.answer(HelloRequest::default()).await else { continue };
        let servers = vec![raft::wire_member(&source.member())];
        let order = Order { node: other.id.get(), nonce: reply.nonce, target, servers, epoch: 0 };
        send(others, order.clone()).await;
        orders.push(order);
    }
    orders
}

/// Runs `resolve-split --keep-local` on `machine`. Returns the orders that were sent.
pub(crate) async fn keep_side_of(
    machine: &Machine,
    others: &[Machine],
) -> Result<Vec<Order>, String> {
    let reply = machine
        .answer(HelloRequest::default())
        .await
        .ok_or("the machine whose data is kept is not running")?;
    Ok(order(others, sides::id(&reply), machine).await)
}

/// Restores `backup` as the restore `id`, and returns the orders that were sent.
///
/// The restored node has a new id, so `machine` differs from the `previous` machine whose data it
/// replaces. The command contacts the running machines among `reached`.
pub(crate) async fn restore(
    (previous, machine): (Option<&Machine>, &Machine),
    backup: &Backup,
    id: u64,
    reached: &[Machine],
) -> Result<Vec<Order>, String> {
    let dir = Path::new(DIR);
    let mut former = ReplacedHistory::default();
    if let Some(previous) = previous {
        let read = async |store: &Store, log: &Wal| {
            ReplacedHistory::of_data(&store.read().map_err(text)?, log)
        };
        (former, _) = with_data(previous, read).await?;
    }
    former.add_backup(&backup.members, &backup.records).map_err(text)?;
    let mut recipients = Vec::new();
    for other in reached {
        if let Some(reply) = other.answer(HelloRequest::default()).await {
            former.add_response(machine.id, other.id, &reply);
            recipients.extend(former.is_on_same_side(other.id).then(|| other.clone()));
        }
    }
    let (member, at_millis) = (machine.member(), unix_millis(machine.clock.wall()));
    let restore = Reset { id, restored: true, at_millis, ..Reset::default() };
    let succession = former.succession(&member, restore);

    let image = FaultDisk::with_dir(dir);
    let env = env(machine, Arc::new(image.clone()));
    let identity = Identity {
        cluster: CLUSTER,
        node: machine.id,
        epoch: 0,
        phase: MembershipPhase::Bootstrapping,
    };
    let heir = TargetNode { identity, name: &member.name, succession: Some(&succession) };
    let (state, source) = (dir.join("state.redb"), &mut backup.clone());
    let converted = convert::convert(&env, &state, DrainOn::Task, source, &heir, &mut |_| {}).await;
    let (applied, _summary) = converted.map_err(text)?;
    let term = Term::new(applied.term.get() + 1);
    let vote = Some(Vote { term, node: machine.id, committed: false });
    let beginning = Beginning { after: Some(applied), vote, entries: Vec::new() };
    let owner = wal::LogIdentity { cluster: CLUSTER, node: machine.id };
    let log_dir = Machine::log_dir();
    wal::start_over(&env, &log_dir, owner, &LOG, &beginning, Old::Remove).await.map_err(text)?;
    identity.store(&env, dir).await.map_err(text)?;
    machine.roll_back(&image);
    Ok(order(&recipients, id, machine).await)
}
