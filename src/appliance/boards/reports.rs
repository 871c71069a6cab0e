//! Holds the newest report of every server, and the time at which it arrived.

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

/// One named part of a server's report. Other releases read it, so a new field needs a default.
pub trait ReportSection: Serialize + DeserializeOwned {
    /// The section's name in the report. It must never change.
    const NAME: &'static str;
}

/// The sections that one server has published.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ServerReport {
    /// A random id that changes at every start of the server.
    run: u64,
    /// The number of changes during this run. It orders reports, because requests and responses may
    /// arrive out of order.
    version: u64,
    sections: BTreeMap<String, Value>,
}

impl ServerReport {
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

/// One member and its latest report, as known to the observing server.
#[derive(Clone, Debug)]
pub struct ReportedBoard {
    pub member: Member,
    /// Whether this member is the observing server itself.
    pub is_own: bool,
    /// The time since the member's last report, or since the observing server began waiting for its
    /// first.
    pub silent_for: Duration,
    /// Whether any report has arrived since the observing server started.
    pub has_reported: bool,
    pub(super) report: Arc<ServerReport>,
}

impl ReportedBoard {
    /// Creates a member that has just reported, with no sections.
    pub fn new(member: Member, is_own: bool) -> Self {
        let silent_for = Duration::ZERO;
        let report = Arc::default();
        Self { member, is_own, silent_for, has_reported: true, report }
    }

    /// Adds a section to the report.
    #[must_use]
    pub fn with<S: ReportSection>(mut self, section: &S) -> Self {
        let value = serde_json::to_value(section).unwrap_or_default();
        Arc::make_mut(&mut self.report).sections.insert(S::NAME.to_owned(), value);
        self
    }

    /// Returns the section that the member published last, however old it is.
    pub fn section<S: ReportSection>(&self) -> Option<S> {
        S::deserialize(self.report.sections.get(S::NAME)?).ok()
    }
}

#[derive(Debug)]
struct ReceivedReport {
    at: Instant,
    /// The latest report, or `None` if none has arrived yet.
    report: Option<Arc<ServerReport>>,
}

/// A shared handle to the newest report of every server.
#[derive(Clone)]
pub struct ReportRegistry {
    status: watch::Receiver<Status>,
    clock: Arc<dyn Clock>,
    own: watch::Sender<Arc<ServerReport>>,
    /// The other servers' reports. Subscribers are also notified when the local report changes.
    others: watch::Sender<BTreeMap<NodeId, ReceivedReport>>,
}

impl std::fmt::Debug for ReportRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Boards").finish_non_exhaustive()
    }
}

/// A subscription to changes of any report.
#[derive(Debug)]
pub struct ReportChanges(watch::Receiver<BTreeMap<NodeId, ReceivedReport>>);

impl ReportChanges {
    /// Waits until a report has changed since the last call. A server that stops reporting causes
    /// no change.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl ReportRegistry {
    /// Creates an empty set of reports for the node with this status. `run` must be a random
    /// number.
    pub fn new(status: watch::Receiver<Status>, clock: Arc<dyn Clock>, run: u64) -> Self {
        let own = watch::Sender::new(Arc::new(ServerReport { run, ..ServerReport::default() }));
        Self { status, clock, own, others: watch::Sender::default() }
    }

    /// Sets a section of the local report. A change is sent to the other servers immediately.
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

    /// Returns a section of the local report.
    pub fn own<S: ReportSection>(&self) -> Option<S> {
        S::deserialize(self.own_report().sections.get(S::NAME)?).ok()
    }

    /// Returns every member with its report, sorted by name.
    pub fn all(&self) -> Vec<ReportedBoard> {
        let now = self.clock.now();
        let status = self.status();
        let own = self.own_report();
        let others = self.others.borrow();

        let mut all = Vec::new();
        for member in status.members.iter() {
            let is_own = member.id == status.node;
            let received = others.get(&member.id);
            let report =
                if is_own { Some(&own) } else { received.and_then(|it| it.report.as_ref()) };

            all.push(ReportedBoard {
                member: member.clone(),
                is_own,
                silent_for: received.map_or(Duration::ZERO, |it| now.duration_since(it.at)),
                has_reported: report.is_some(),
                report: report.cloned().unwrap_or_default(),
            });
        }

        all.sort_by(|a, b| (&a.member.name, a.member.id).cmp(&(&b.member.name, b.member.id)));
        all
    }

    /// Subscribes to changes of any report.
    pub fn changes(&self) -> ReportChanges {
        ReportChanges(self.others.subscribe())
    }

    /// Returns whether this server knows a leader, which may be itself.
    pub(crate) fn has_leader(&self) -> bool {
        self.status.borrow().leader.is_some()
    }

    pub(super) fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    pub(super) fn own_report(&self) -> Arc<ServerReport> {
        Arc::clone(&self.own.borrow())
    }

    pub(super) fn own_changes(&self) -> watch::Receiver<Arc<ServerReport>> {
        self.own.subscribe()
    }

    /// Sets the members from which reports are expected: starts the timer for new ones, and forgets
    /// removed ones.
    pub(super) fn expect(&self, others: &[NodeId]) {
        let at = self.clock.now();
        self.others.send_if_modified(|received| {
            received.retain(|id, _| others.contains(id));
            for id in others {
                received.entry(*id).or_insert(ReceivedReport { at, report: None });
            }
            false
        });
    }

    pub(super) fn record_report(&self, from: NodeId, report: ServerReport) {
        let at = self.clock.now();
        self.others.send_if_modified(|received| {
            let one = received.entry(from).or_insert(ReceivedReport { at, report: None });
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

    fn boards(own: u64, run: u64, clock: &Arc<ManualClock>) -> ReportRegistry {
        let member =
            |id| Member { id: NodeId::new(id), name: format!("pi-{id}"), ..<_>::default() };
        let members = [member(2), member(1)].into();
        let status = Status { node: NodeId::new(own), members, ..Status::default() };
        ReportRegistry::new(watch::channel(status).1, Arc::<ManualClock>::clone(clock), run)
    }

    fn sent(from: &ReportRegistry) -> ServerReport {
        ServerReport::decode(&from.own_report().encode()).unwrap()
    }

    #[test]
    fn delayed_report_is_ignored_but_a_report_from_a_new_run_is_accepted() {
        let clock = Arc::new(ManualClock::new());
        let first = boards(1, 7, &clock);
        let second = boards(2, 8, &clock);
        let other = NodeId::new(2);
        second.publish(&Fan(1));
        let late = sent(&second);
        second.publish(&Fan(2));
        first.record_report(other, sent(&second));
        first.record_report(other, late);
        assert_eq!(first.all()[1].section(), Some(Fan(2)));

        first.record_report(other, sent(&boards(2, 9, &clock)));
        assert_eq!(first.all()[1].section::<Fan>(), None);
    }

    #[test]
    fn silence_is_measured_from_the_last_report_or_from_startup() {
        let clock = Arc::new(ManualClock::new());
        let first = boards(1, 7, &clock);
        let other = NodeId::new(2);
        let seen = || -> Vec<_> {
            first
                .all()
                .iter()
                .map(|board| (board.has_reported, board.silent_for.as_secs()))
                .collect()
        };
        first.expect(&[other]);
        clock.advance(Duration::from_secs(5));
        assert_eq!(seen(), [(true, 0), (false, 5)]);

        first.record_report(other, ServerReport::default());
        clock.advance(Duration::from_secs(2));
        first.expect(&[other]);
        assert_eq!(seen(), [(true, 0), (true, 2)]);
    }
}
