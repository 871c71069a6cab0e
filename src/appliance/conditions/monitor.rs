//! Keeps what is shown of the cluster for as long as the process runs, in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use k3s_server_base::env::Clock;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::status::Outage;
use k3s_server_raft::Member;

use super::formatting::unix;
use super::history::{Graph, History, Usage};
use super::overview::Overview;
use super::recent::{self, Event};
use super::sections::Verdict;
use super::tracker::Tracker;
use super::{cluster_checks, resets};
use crate::boards::ReportedBoard;
use k3s_server_cluster::start_check::LackOfSpace;
use k3s_server_cluster::start_check::splits::Split;

/// Events that are kept.
const EVENTS_MAX: usize = 20;

/// An overview that is older is not shown: its task hangs.
const FRESH: Duration = Duration::from_secs(15);

/// What a server that cannot start knows.
#[derive(Debug)]
pub struct Wait<'a> {
    /// Those with a vote, and this server.
    pub members: &'a [Member],
    /// This server.
    pub own: NodeId,
    /// Whom it waits for, unless it waits for room.
    pub outage: &'a Outage,
    /// Its card is too full to join.
    pub lack: Option<LackOfSpace>,
    /// Servers that go on without it.
    pub splits: &'a [Split],
}

/// The latest overview, the cards' histories and the recent events. Clones share everything.
#[derive(Clone)]
pub struct Monitor {
    clock: Arc<dyn Clock>,
    started: Instant,
    kept: Arc<Mutex<Kept>>,
}

#[derive(Default)]
struct Kept {
    /// The latest, also when it no longer holds.
    overview: Arc<Overview>,
    /// When it was made, if it holds.
    shown: Option<Instant>,
    histories: BTreeMap<NodeId, History>,
    /// The newest first.
    events: VecDeque<Event>,
}

/// All that the monitor has at one moment.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// `None` while this server knows nothing of its cluster.
    pub overview: Option<Arc<Overview>>,
    /// Of each board's card.
    pub graphs: BTreeMap<NodeId, Graph>,
    /// The newest first.
    pub events: Vec<Event>,
    /// The moment.
    pub now: Instant,
    /// The same in seconds since 1970.
    pub wall: i64,
}

impl std::fmt::Debug for Monitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Monitor").finish_non_exhaustive()
    }
}

impl Monitor {
    /// Of the server with this name, which starts now.
    pub fn new(name: &str, clock: Arc<dyn Clock>) -> Self {
        let started = clock.now();
        let sentence = format!("k3s-server {} has started on {name}", env!("CARGO_PKG_VERSION"));
        let events = [Event { at: started, severity: None, sentence }].into();
        Self { clock, started, kept: Arc::new(Mutex::new(Kept { events, ..Kept::default() })) }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn minute(&self) -> u64 {
        self.clock.now().saturating_duration_since(self.started).as_secs() / 60
    }

    /// Usually a second old. `None` while this server knows nothing of its cluster.
    pub fn overview(&self) -> Option<Arc<Overview>> {
        let kept = self.kept();
        let is_fresh = kept.shown.is_some_and(|at| self.clock.now() < at + FRESH);
        is_fresh.then(|| Arc::clone(&kept.overview))
    }

    /// For the status page.
    pub fn snapshot(&self) -> Snapshot {
        let (overview, minute) = (self.overview(), self.minute());
        let kept = self.kept();
        Snapshot {
            overview,
            graphs: kept.histories.iter().map(|(id, one)| (*id, one.graph(minute))).collect(),
            events: kept.events.iter().cloned().collect(),
            now: self.clock.now(),
            wall: unix(self.clock.wall()),
        }
    }

    /// The node has ended: nothing is known until the next one runs.
    pub fn clear(&self) {
        self.kept().shown = None;
    }

    /// This server cannot start yet.
    pub fn waits(&self, &Wait { members, own, outage, lack, splits }: &Wait<'_>) {
        let (now, wall) = (self.clock.now(), unix(self.clock.wall()));
        let board = |member: &Member| {
            let mut board = ReportedBoard::new(member.clone(), member.id == own);
            if outage.silent.iter().any(|(name, _)| *name == member.name) {
                board.silent_for =
                    now.saturating_duration_since(outage.since).max(crate::boards::silence::AWAY);
            }
            board
        };
        let mut boards: Vec<ReportedBoard> = members.iter().map(board).collect();
        boards.sort_by(|a, b| a.member.name.cmp(&b.member.name));
        let facts = cluster_checks::ClusterFacts {
            outage: lack.is_none().then(|| outage.clone()),
            ..cluster_checks::ClusterFacts::default()
        };
        let mut found = cluster_checks::judge(&facts, &Overview::of(&boards), now);
        let lacking = members.iter().find(|one| one.id == own).zip(lack);
        found.extend(lacking.map(|(own, lack)| resets::no_room(&own.name, lack)));
        found.extend(resets::split(splits));
        let mut cluster = Tracker::default().update(found, now, wall);
        // Reckoned anew, a start may differ by a second, and D-Bus would announce that.
        if let Some(before) = self.overview() {
            for condition in &mut cluster {
                let known = before.conditions.iter().find(|one| one.key() == condition.key());
                condition.since = known.map_or(condition.since, |known| known.since);
            }
        }
        let verdict = Verdict { cluster, ..Verdict::default() };
        let boards: Vec<ReportedBoard> =
            boards.into_iter().map(|board| board.with(&verdict)).collect();
        self.show(Overview::of(&boards));
    }

    /// This holds now.
    pub(crate) fn show(&self, overview: Overview) {
        let (now, minute) = (self.clock.now(), self.minute());
        let mut kept = self.kept();
        // A server that is being filled has no list of members yet.
        kept.shown = (!overview.boards.is_empty()).then_some(now);
        if kept.shown.is_none() {
            return;
        }
        for event in recent::between(&kept.overview, &overview, now) {
            kept.events.push_front(event);
        }
        kept.events.truncate(EVENTS_MAX);
        kept.histories.retain(|id, _| overview.boards.iter().any(|board| board.id == *id));
        for board in &overview.boards {
            if let Some(vitals) = &board.vitals {
                kept.histories.entry(board.id).or_default().record(minute, &vitals.counters);
            }
        }
        kept.overview = Arc::new(overview);
    }

    /// The last minutes of a board's card.
    pub(super) fn minutes(&self, id: NodeId, count: u64) -> Vec<Usage> {
        let (minute, kept) = (self.minute(), self.kept());
        let last = kept.histories.get(&id).into_iter().flat_map(|one| one.last(minute, count));
        last.map(|(_, usage)| *usage).collect()
    }
}
