//! The daemon's task that records deleted objects, and erases old records.

use std::time::Duration;

use k3s_server_appliance::boards::record::RecordError;
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_raft::{Node, Role};
use k3s_server_store::apply::Reply;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::StoreError;

use super::ledger::{self, Now};
use super::steps::{Recorder, ServerState, Step};

const INTERVAL: Duration = Duration::from_secs(1);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether an iteration has left work that the next one can do at once.
#[derive(PartialEq, Eq)]
enum Backlog {
    None,
    Remains,
}

/// Runs the task for as long as the node runs.
pub async fn run(node: Node, quota_bytes: Option<u64>) {
    let clock = &*node.env().clock;
    let mut recorder = Recorder::new(ledger::limit(quota_bytes), clock.now());

    loop {
        let backlog = iterate(&mut recorder, &node, quota_bytes).await.unwrap_or_else(|error| {
            task_health::failed(error);
            Backlog::None
        });
        if backlog == Backlog::Remains {
            task_health::idle(tokio::task::yield_now()).await;
        } else {
            task_health::rest(clock, Timings::of_process().pause(INTERVAL)).await;
        }
    }
}

async fn iterate(
    recorder: &mut Recorder,
    node: &Node,
    quota_bytes: Option<u64>,
) -> Result<Backlog, RecordError> {
    // Without a leader a write would only wait, and nothing compacts the history.
    if node.status().leader.is_none() {
        return Ok(Backlog::None);
    }

    let step = blocking(|| recorder.next_step(&node.store().read()?, &state(node, quota_bytes)?))?;
    let transaction = match step {
        Step::Rest => return Ok(Backlog::None),
        Step::ReadOn => return Ok(Backlog::Remains),
        Step::Write(transaction) => transaction,
    };

    let deadline = node.env().clock.now() + WRITE_TIMEOUT;
    match node.propose(Command::Txn(transaction), deadline).await?.reply {
        Ok(Reply::Txn(response)) if response.succeeded => Ok(Backlog::Remains),
        // Another server has written first, or an alarm stops all writes.
        Ok(_) | Err(_) => Ok(Backlog::None),
    }
}

fn state(node: &Node, quota_bytes: Option<u64>) -> Result<ServerState, StoreError> {
    let clock = &node.env().clock;
    let in_use = node.store().size()?.in_use;
    Ok(ServerState {
        instant: clock.now(),
        now: Now {
            seconds: unix(clock.wall()),
            is_synchronized: clock.is_synchronized() == Some(true),
        },
        is_leader: node.status().role == Role::Leader,
        is_full: quota_bytes.is_some_and(|quota| in_use >= quota - quota / 32),
    })
}
