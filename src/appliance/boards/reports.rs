//! The newest report of every server, and when it was last heard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;

use k3s_server_base::env::Clock;
use k3s_server_base::types::NodeId;
use k3s_server_raft::{Member, Status};

/// A part of a server's report. Other releases read it, so a new field needs a default.
pub trait ReportSection: Serialize + DeserializeOwned {
    /// Its name in the report, for ever.
    const NAME: &'static str;
}

/// What one server says of itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Report {
    /// Drawn at each start of the server.
    run: u64,
    /// Counts the changes of one run: questions and answers may overtake each other.
    version: u64,
    sections: BTreeMap<String, Value>,
}

impl Report {
    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    const fn replaces(&self, known: &Self) -> bool {
        self.run != known.run || self.version > known.version
    }
}

/// One member, as the server that was asked knows it.
#[derive(Clone, Debug)]
pub struct ReportedBoard {
    /// Which.
    pub member: Member,
    /// It is the server that was asked.
    pub is_own: bool,
    /// Since it was last heard; if it never was, since the server that was asked began to listen.
    pub silent_for: Duration,
    /// It was heard since the server that was asked has started.
    pub was_heard: bool,
    pub(super) report: Arc<Report>,
}

impl ReportedBoard {
    /// A member that was heard just now and has published nothing.
    pub fn new(member: Member, is_own: bool) -> Self {
        let (silent_for, report) = (Duration::ZERO, Arc::default());
        Self { member, is_own, silent_for, was_heard: true, report }
    }

    /// The same with one more section.
    #[must_use]
    pub fn with<S: ReportSection>(mut self, section: &S) -> Self {
        let value = serde_json::to_value(section).unwrap_or_default();
        Arc::make_mut(&mut self.report).sections.insert(S::NAME.to_owned(), value);
        self
    }

    /// What it has published last, however long it has been silent since.
    pub fn section<S: ReportSection>(&self) -> Option<S> {
        S::deserialize(self.report.sections.get(S::NAME)?).ok()
    }
}

#[derive(Debug)]
struct Heard {
    at: Instant,
    /// `None`: it is only waited for.
    report: Option<Arc<Report>>,
}

/// The newest report of every server. Clones share everything.
#[derive(Clone)]
pub struct Boards {
    status: watch::Receiver<Status>,
    clock: Arc<dyn Clock>,
    own: watch::Sender<Arc<Report>>,
    /// Notifies when any report changes, the own one included.
    others: watch::Sender<BTreeMap<NodeId, Heard>>,
}

impl std::fmt::Debug for Boards {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Boards").finish_non_exhaustive()
    }
}

/// Tells that a report has changed.
#[derive(Debug)]
pub struct ReportChanges(watch::Receiver<BTreeMap<NodeId, Heard>>);

impl ReportChanges {
    /// Waits until a report has changed since the last call. Silence is no change.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Boards {
    /// For the node with this status. `run` is a random number.
    pub fn new(status: watch::Receiver<Status>, clock: Arc<dyn Clock>, run: u64) -> Self {
        let own = watch::Sender::new(Arc::new(Report { run, ..Report::default() }));
        Self { status, clock, own, others: watch::Sender::default() }
    }

    /// Puts a section into the own report. The other servers get a change at once.
    pub fn publish<S: ReportSection>(&self, section: &S) {
        let value = serde_json::to_value(section).unwrap_or_default();
        let has_changed = self.own.send_if_modified(|report| {
            let is_new = report.sections.get(S::NAME) != Some(&value);
            if is_new {
                let report = Arc::make_mut(report);
                report.version += 1;
                report.sections.insert(S::NAME.to_owned(), value);
            }
            is_new
        });
        if has_changed {
            self.others.send_modify(|_| ());
        }
    }

    /// A section of the own report.
    pub fn own<S: ReportSection>(&self) -> Option<S> {
        S::deserialize(self.own_report().sections.get(S::NAME)?).ok()
    }

    /// Every member, by name.
    pub fn all(&self) -> Vec<ReportedBoard> {
        let (now, status, own) = (self.clock.now(), self.status(), self.own_report());
        let others = self.others.borrow();
        let board = |member: &Member| {
            let (is_own, heard) = (member.id == status.node, others.get(&member.id));
            let report =
                if is_own { Some(&own) } else { heard.and_then(|one| one.report.as_ref()) };
            ReportedBoard {
                member: member.clone(),
                is_own,
                silent_for: heard.map_or(Duration::ZERO, |one| now.duration_since(one.at)),
                was_heard: report.is_some(),
                report: report.cloned().unwrap_or_default(),
            }
        };
        let mut all: Vec<ReportedBoard> = status.members.iter().map(board).collect();
        all.sort_by(|a, b| (&a.member.name, a.member.id).cmp(&(&b.member.name, b.member.id)));
        all
    }

    /// To wait for the next change of any report.
    pub fn changes(&self) -> ReportChanges {
        ReportChanges(self.others.subscribe())
    }

    /// Whether this server follows a leader, or is one.
    pub(crate) fn has_leader(&self) -> bool {
        self.status.borrow().leader.is_some()
    }

    pub(super) fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    pub(super) fn own_report(&self) -> Arc<Report> {
        Arc::clone(&self.own.borrow())
    }

    pub(super) fn own_changes(&self) -> watch::Receiver<Arc<Report>> {
        self.own.subscribe()
    }

    /// Begins to count the silence of new members, and forgets former ones.
    pub(super) fn expect(&self, others: &[NodeId]) {
        let at = self.clock.now();
        self.others.send_if_modified(|heard| {
            heard.retain(|id, _| others.contains(id));
            for id in others {
                heard.entry(*id).or_insert(Heard { at, report: None });
            }
            false
        });
    }

    pub(super) fn hear(&self, from: NodeId, report: Report) {
        let at = self.clock.now();
        self.others.send_if_modified(|heard| {
            let one = heard.entry(from).or_insert(Heard { at, report: None });
            one.at = at;
            let is_new = one.report.as_ref().is_none_or(|known| report.replaces(known));
            if is_new {
                one.report = Some(Arc::new(report));
            }
            is_new
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::ManualClock;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Fan(u32);

    impl ReportSection for Fan {
        const NAME: &'static str = "fan";
    }

    fn boards(own: u64, run: u64, clock: &Arc<ManualClock>) -> Boards {
        let member =
            |id| Member { id: NodeId::new(id), name: format!("pi-{id}"), ..<_>::default() };
        let members = [member(2), member(1)].into();
        let status = Status { node: NodeId::new(own), members, ..Status::default() };
        Boards::new(watch::channel(status).1, Arc::<ManualClock>::clone(clock), run)
    }

    fn sent(from: &Boards) -> Report {
        Report::decode(&from.own_report().encode()).unwrap()
    }

    #[test]
    fn late_report_replaces_no_newer_one_but_that_of_a_new_start_does() {
        let clock = Arc::new(ManualClock::new());
        let (first, second, other) = (boards(1, 7, &clock), boards(2, 8, &clock), NodeId::new(2));
        second.publish(&Fan(1));
        let late = sent(&second);
        second.publish(&Fan(2));
        first.hear(other, sent(&second));
        first.hear(other, late);
        assert_eq!(first.all()[1].section(), Some(Fan(2)));

        first.hear(other, sent(&boards(2, 9, &clock)));
        assert_eq!(first.all()[1].section::<Fan>(), None);
    }

    #[test]
    fn silence_counts_from_the_last_report_or_from_the_start() {
        let clock = Arc::new(ManualClock::new());
        let (first, other) = (boards(1, 7, &clock), NodeId::new(2));
        let seen = || -> Vec<_> {
            first.all().iter().map(|board| (board.was_heard, board.silent_for.as_secs())).collect()
        };
        first.expect(&[other]);
        clock.advance(Duration::from_secs(5));
        assert_eq!(seen(), [(true, 0), (false, 5)]);

        first.hear(other, Report::default());
        clock.advance(Duration::from_secs(2));
        first.expect(&[other]);
        assert_eq!(seen(), [(true, 0), (true, 2)]);
    }
}
