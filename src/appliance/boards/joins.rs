//! Records the boards that join an established cluster, so that the operator is notified of each.
//!
//! The server that lets a board in writes the record. The journal is not enough, because the image
//! keeps it in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::record::{self, ClusterRecord, RecordError, RevisedRecord};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::types::{NodeId, unix_seconds};
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::NodeObject;
use k3s_server_raft::{Node, RetirementReason};
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;

const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

/// Far more log entries than a home cluster writes in its first hour. A cluster that has them, and
/// no record, was upgraded from a release before 0.7.0.
const ENTRIES_OF_OLD_CLUSTER: u64 = 200_000;

/// The number of times that a join is written, if other boards join at the same time.
const ATTEMPTS: usize = 10;

/// The record of the boards that have joined recently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecentJoins {
    /// The end of the cluster's first day, in Unix seconds.
    established: u64,
    boards: BTreeMap<String, BoardJoin>,
}

impl ClusterRecord for RecentJoins {
    const NAME: &'static str = "joins";
}

/// The latest join of one board.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoardJoin {
    pub is_worker: bool,
    /// The time, in Unix seconds.
    pub at: u64,
}

fn is_within(period: Duration, time: u64, now: u64) -> bool {
    time.abs_diff(now) < period.as_secs()
}

impl RecentJoins {
    /// Returns the joins of the last day, with the boards' names.
    pub fn of_last_day(&self, now: u64) -> impl Iterator<Item = (&String, &BoardJoin)> {
        self.boards.iter().filter(move |(_, join)| is_within(DAY, join.at, now))
    }

    /// Returns the record with one more join, or `None` if the join needs no notification.
    fn with(mut self, name: &str, join: BoardJoin) -> Option<Self> {
        // A board repeats its join if the response is lost, or if its power is cut.
        let is_repeated = self.boards.get(name).is_some_and(|earlier| {
            earlier.is_worker == join.is_worker && is_within(HOUR, earlier.at, join.at)
        });
        if is_repeated || join.at < self.established {
            return None;
        }

        self.boards.retain(|_, earlier| is_within(DAY, earlier.at, join.at));
        self.boards.insert(name.to_owned(), join);
        Some(self)
    }
}

/// Returns the value for [`RecentJoins::established`] in a cluster that lacks the record, or `None`
/// if it is too early. At its first boot, a board's clock may still show the date of its image.
fn end_of_first_day(log_entries: u64, uptime: Duration, now: u64) -> Option<u64> {
    if log_entries > ENTRIES_OF_OLD_CLUSTER {
        return Some(now);
    }
    if uptime < HOUR {
        return None;
    }
    Some(now + DAY.saturating_sub(uptime).as_secs())
}

/// Creates the record whenever it is missing and the end of the first day is known.
pub async fn mark_first_day(node: Node) {
    let clock = &node.env().clock;
    let started = clock.now();

    loop {
        clock.sleep(Duration::from_mins(1)).await;
        let log_entries = node.status().applied.get();
        let uptime = clock.now() - started;
        let now = unix_seconds(clock.wall());
        let Some(established) = end_of_first_day(log_entries, uptime, now) else { continue };
        if !record::get::<RecentJoins>(&node).is_ok_and(|stored| stored.value.is_none()) {
            continue;
        }

        let joins = RecentJoins { established, ..RecentJoins::default() };
        if let Err(error) = record::swap(&node, 0, Some(&joins)).await {
            tracing::debug!(%error, "cannot record the cluster's first day yet");
        }
    }
}

/// A board that the cluster has just let in.
pub struct JoinedBoard {
    pub name: String,
    pub is_worker: bool,
    /// The id that a server's card had before it quarantined its data.
    pub previous_id: Option<NodeId>,
}

impl JoinedBoard {
    /// Records the join. A failure is only logged, because the board is in the cluster already.
    pub async fn record(&self, node: &Node) {
        for _ in 0..ATTEMPTS {
            match self.try_record(node).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(_) => break,
            }
        }
        tracing::warn!("cannot record that {} has joined, so no notification is sent", self.name);
    }

    /// Returns `false` if another server has changed the record meanwhile.
    async fn try_record(&self, node: &Node) -> Result<bool, RecordError> {
        let now = unix_seconds(node.env().clock.wall());
        let RevisedRecord { value, revision } = record::get::<RecentJoins>(node)?;
        let join = BoardJoin { is_worker: self.is_worker, at: now };
        let Some(joins) = value.and_then(|joins| joins.with(&self.name, join)) else {
            return Ok(true);
        };

        if blocking(|| self.is_returning(node.store(), now))? {
            return Ok(true);
        }
        record::swap(node, revision, Some(&joins)).await
    }

    /// Returns whether a known board comes back after a resync or a restore, each of which has a
    /// notification of its own.
    fn is_returning(&self, store: &Store, now: u64) -> Result<bool, RecordError> {
        let view = store.read()?;
        if let Some(id) = self.previous_id
            && let Some(previous) = apply::node(&view, id)?
            && previous.name == self.name
            && previous.retired_reason != RetirementReason::Removed.as_str()
        {
            return Ok(true);
        }

        let Some(reset) = apply::resets(&view)?.pop() else { return Ok(false) };
        let is_known = reset.left.iter().any(|server| server.name == self.name)
            || NodeObject::get(&view, &self.name)?.is_some();
        Ok(is_known && is_within(DAY, reset.at_millis / 1_000, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn worker_at(hours: u64) -> BoardJoin {
        BoardJoin { is_worker: true, at: hours * HOUR.as_secs() }
    }

    #[test]
    fn join_is_recorded_once_after_the_first_day_and_is_shown_for_a_day() {
        let joins = RecentJoins { established: DAY.as_secs(), ..RecentJoins::default() };
        assert_eq!(joins.clone().with("pi-4", worker_at(23)), None);

        let joins = joins.with("pi-4", worker_at(30)).unwrap();
        assert_eq!(joins.clone().with("pi-4", worker_at(30)), None);
        assert!(joins.clone().with("pi-4", worker_at(32)).is_some());
        assert_eq!(joins.of_last_day(worker_at(53).at).count(), 1);
        assert_eq!(joins.of_last_day(worker_at(54).at).count(), 0);

        let joins = joins.with("pi-5", worker_at(60)).unwrap();
        assert_eq!(Vec::from_iter(joins.boards.keys()), ["pi-5"]);
    }

    #[test]
    fn only_a_new_cluster_has_a_first_day() {
        assert_eq!(end_of_first_day(10_000, HOUR / 2, 1_800), None);
        assert_eq!(end_of_first_day(20_000, HOUR, 3_600), Some(DAY.as_secs()));
        assert_eq!(end_of_first_day(1_000_000, Duration::ZERO, 3_600), Some(3_600));
    }
}
