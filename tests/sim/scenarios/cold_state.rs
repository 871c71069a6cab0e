//! A scenario in which the leader must read its state from a stalled card.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::testkit::Random;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Scenario;
use crate::client::{read_once, write_one};
use crate::history::{CallResult, History};
use crate::machine::{Machine, NodeHandle, STORE};

const OBJECT_BYTES: usize = 8 << 10;

/// The number of objects, which together are four times as large as the store's own cache.
const OBJECTS: usize = 4 * STORE.cache_bytes / OBJECT_BYTES;

const STALL: Duration = Duration::from_secs(12);
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The longest time that a write through a follower may take.
const WRITE_TIME_MAX: Duration = Duration::from_secs(2);

fn object_key(number: usize) -> Bytes {
    Bytes::from(format!("/registry/secrets/{}", number % OBJECTS))
}

impl Scenario {
    /// Changes old objects through the followers while the leader's card is stalled, and its state
    /// is not in the page cache.
    pub(super) async fn cold_state(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let before = leader.node.status();
        self.store_objects(&leader).await?;
        let mut followers: Vec<NodeHandle> =
            self.cluster.machines().iter().filter_map(Machine::live).collect();
        followers.retain(|live| live.node.status().node != before.node);

        let card = self.machine(before.node).card;
        card.page_cache.evict();
        card.stall(STALL);
        let last_write_at = Instant::now() + STALL - WRITE_TIME_MAX;
        let mut writes = JoinSet::new();
        while Instant::now() < last_write_at {
            let number = writes.len();
            let follower = followers[number % followers.len()].clone();
            writes.spawn(change_object(follower, self.history.clone(), number));
            sleep(WRITE_INTERVAL).await;
        }
        let count = writes.len() as u64;
        writes.join_all().await.into_iter().collect::<Result<(), _>>()?;

        let status = leader.node.status();
        let unapplied = status.committed.get() - status.applied.get();
        if unapplied < count / 2 {
            return Err(format!("vacuous test: only {unapplied} of {count} writes met the stall"));
        }
        // The history shows whether this read has waited for the acknowledged writes.
        if !matches!(read_once(&leader, &self.history).await?, CallResult::Read { .. }) {
            return Err("a read through the leader has failed".to_owned());
        }
        if leader.node.status().term != before.term {
            return Err("the stall has caused an election".to_owned());
        }
        self.end().await
    }

    /// Writes the objects, and moves them from the leader's write buffer to its card.
    async fn store_objects(&self, leader: &NodeHandle) -> Result<(), String> {
        let mut random = Random::new(1);
        for number in 0..OBJECTS {
            let noise = std::iter::repeat_with(|| random.next_u64().to_le_bytes());
            let value: Vec<u8> = noise.flatten().take(OBJECT_BYTES).collect();
            write_one(leader, &self.history, object_key(number), value.into()).await?;
        }
        leader.node.checkpoint().await.map_err(|error| error.to_string())
    }
}

/// Replaces an object, and returns an error if that fails or takes too long.
async fn change_object(live: NodeHandle, history: History, number: usize) -> Result<(), String> {
    let began = Instant::now();
    let tag = Bytes::from(format!("changed-{number}"));
    let result = write_one(&live, &history, object_key(number), tag).await?;
    let took = began.elapsed();
    if !matches!(result, CallResult::Wrote { .. }) || took > WRITE_TIME_MAX {
        return Err(format!("write {number} through a follower took {took:?}: {result:?}"));
    }
    Ok(())
}
