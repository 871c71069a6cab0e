//! Holds the newest report of every server, and the time at which it arrived.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::own_pause::{OwnPause, PauseDetector};
use super::server_report::{ReportMessage, ReportSection, ReportVersion, ServerReport};
use super::silence;
use k3s_server_base::env::Clock;
use k3s_server_base::types::NodeId;
use k3s_server_raft::{Member, Status};

/// The interval at which [`ReportRegistry::caught_up`] checks for new reports.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);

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
    /// The summary that all boards of one registry share.
    pub(super) summary: Option<SummarySlot>,
}

impl ReportedBoard {
    /// Creates a member that has just reported, with no sections.
    pub fn new(member: Member, is_own: bool) -> Self {
        let silent_for = Duration::ZERO;
        let report = Arc::default();
        Self { member, is_own, silent_for, has_reported: true, report, summary: None }
    }

    /// Adds a section to the report.
    #[must_use]
    pub fn with<S: ReportSection>(mut self, section: &S) -> Self {
        Arc::make_mut(&mut self.report).set(section);
        self.summary = None;
        self
    }

    /// Returns the section that the member published last, however old it is.
    pub fn section<S: ReportSection>(&self) -> Option<S> {
        self.shared_section().map(Arc::unwrap_or_clone)
    }

    /// Returns a section like [`Self::section`], without copying it.
    pub fn shared_section<S: ReportSection>(&self) -> Option<Arc<S>> {
        self.report.get()
    }

    /// Returns whether the member has reported within [`silence::UNRESPONSIVE`].
    pub fn is_responding(&self) -> bool {
        self.has_reported && self.silent_for < silence::UNRESPONSIVE
    }

    /// Returns the result of `build`, which runs only if a member, a report or
    /// [`Self::is_responding`] has changed since the last call. It must depend on nothing else.
    pub(crate) fn summarize<T: Send + Sync + 'static>(
        boards: &[Self],
        build: fn(&[Self]) -> T,
    ) -> Arc<T> {
        let slots: Option<Vec<_>> = boards.iter().map(|board| board.summary.as_ref()).collect();
        let Some(slot) = slots.and_then(|mut slots| slots.pop()) else {
            return Arc::new(build(boards));
        };

        let inputs: Vec<_> = boards.iter().map(SummaryInput::of).collect();
        let mut last = slot.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(summary) = &*last
            && summary.inputs == inputs
            && let Ok(value) = Arc::clone(&summary.value).downcast()
        {
            return value;
        }

        let value = Arc::new(build(boards));
        *last = Some(Summary { inputs, value: Arc::<T>::clone(&value) });
        value
    }
}

type SummarySlot = Arc<Mutex<Option<Summary>>>;

/// The last result of [`ReportedBoard::summarize`].
#[derive(Debug)]
pub(super) struct Summary {
    inputs: Vec<SummaryInput>,
    value: Arc<dyn Any + Send + Sync>,
}

#[derive(Debug, PartialEq)]
struct SummaryInput {
    member: Member,
    report: ReportVersion,
    is_responding: bool,
}

impl SummaryInput {
    fn of(board: &ReportedBoard) -> Self {
        let is_responding = board.is_responding();
        Self { member: board.member.clone(), report: board.report.id, is_responding }
    }
}

#[derive(Debug)]
struct ReceivedReport {
    at: Instant,
    /// The latest report, or `None` if none has arrived yet.
    report: Option<Arc<ServerReport>>,
    /// The version of the local report that the server has, according to its last message.
    acknowledged: Option<ReportVersion>,
}

impl ReceivedReport {
    const fn awaited(at: Instant) -> Self {
        Self { at, report: None, acknowledged: None }
    }
}

/// A shared handle to the newest report of every server.
#[derive(Clone)]
pub struct ReportRegistry {
    status: watch::Receiver<Status>,
    clock: Arc<dyn Clock>,
    own: watch::Sender<Arc<ServerReport>>,
    /// The other servers' reports. Subscribers are also notified when the local report changes.
    others: watch::Sender<BTreeMap<NodeId, ReceivedReport>>,
    summary: SummarySlot,
    pauses: Arc<Mutex<PauseDetector>>,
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
        let own = watch::Sender::new(Arc::new(ServerReport::new(run)));
        let others = watch::Sender::default();
        Self { status, clock, own, others, summary: Arc::default(), pauses: Arc::default() }
    }

    /// Sets a section of the local report. A change is sent to the other servers immediately.
    pub fn publish<S: ReportSection>(&self, section: &S) {
        let has_changed = self.own.send_if_modified(|report| {
            let is_new = report.get::<S>().as_deref() != Some(section);
            if is_new {
                Arc::make_mut(report).set(section);
            }
            is_new
        });
        if has_changed {
            self.others.send_modify(|_| ());
        }
    }

    /// Sets a section of the local report that the feature process has sent.
    pub fn publish_encoded(&self, name: String, json: String) {
        self.own.send_modify(|report| Arc::make_mut(report).set_encoded(name, json));
        self.others.send_modify(|_| ());
    }

    /// Removes the sections that a task has published, so that nothing acts on its old results.
    pub fn withdraw(&self, task: &str) {
        self.own.send_modify(|report| Arc::make_mut(report).withdraw(task));
        self.others.send_modify(|_| ());
    }

    /// Returns a section of the local report.
    pub fn own<S: ReportSection>(&self) -> Option<S> {
        self.own_shared().map(Arc::unwrap_or_clone)
    }

    /// Returns a section of the local report, without copying it.
    pub fn own_shared<S: ReportSection>(&self) -> Option<Arc<S>> {
        self.own_report().get()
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
                summary: Some(Arc::clone(&self.summary)),
            });
        }

        all.sort_by(|a, b| (&a.member.name, a.member.id).cmp(&(&b.member.name, b.member.id)));
        all
    }

    fn pauses(&self) -> MutexGuard<'_, PauseDetector> {
        self.pauses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last period in which this process did not run.
    pub(crate) fn last_pause(&self) -> Option<OwnPause> {
        self.pauses().observe(self.clock.now())
    }

    /// Returns whether a server's report is old only because this process was paused. That ends
    /// [`silence::UNREACHABLE`] after the pause at the latest.
    pub(crate) fn is_catching_up(&self) -> bool {
        let Some(pause) = self.last_pause() else { return false };
        let now = self.clock.now();
        self.others.borrow().values().any(|received| pause.explains_silence(received.at, now))
    }

    /// Waits until no server's report is old only because this process was paused.
    pub async fn caught_up(&self) {
        while self.is_catching_up() {
            self.clock.sleep(CATCH_UP_INTERVAL).await;
        }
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
    /// removed ones. It must be called every second.
    pub(super) fn expect(&self, others: &[NodeId]) {
        let at = self.clock.now();
        self.pauses().tick(at);
        self.others.send_if_modified(|received| {
            received.retain(|id, _| others.contains(id));
            for id in others {
                received.entry(*id).or_insert(ReceivedReport::awaited(at));
            }
            false
        });
    }

    /// Returns the message that brings a server's copy of the local report up to date.
    pub(super) fn message_for(&self, server: NodeId) -> ReportMessage {
        let own = self.own_report();
        let others = self.others.borrow();
        let received = others.get(&server);

        let mut message = own.message(received.and_then(|it| it.acknowledged));
        message.acknowledged = received.and_then(|it| Some(it.report.as_ref()?.id));
        message
    }

    /// Records a server's message. Only one that leaves its report up to date ends its silence.
    pub(super) fn record_report(&self, from: NodeId, message: ReportMessage) {
        let at = self.clock.now();
        self.pauses().observe(at);
        self.others.send_if_modified(|others| {
            let received = others.entry(from).or_insert(ReceivedReport::awaited(at));
            received.acknowledged = message.acknowledged;

            let known = received.report.as_deref();
            if known.is_some_and(|known| known.id.includes(message.version())) {
                received.at = at;
                return false;
            }

            let Some(report) = ServerReport::received(message, known) else { return false };
            received.at = at;
            received.report = Some(Arc::new(report));
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use k3s_server_base::testkit::ManualClock;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Led(bool);

    impl ReportSection for Led {
        const NAME: &'static str = "led";
    }

    fn sent(from: &ReportRegistry) -> ReportMessage {
        ReportMessage::decode(&from.own_report().message(None).encode())
    }

    /// Delivers one message, and returns its bytes as text.
    fn send(from: &ReportRegistry, to: &ReportRegistry) -> String {
        let bytes = from.message_for(to.status().node).encode();
        to.record_report(from.status().node, ReportMessage::decode(&bytes));
        String::from_utf8(bytes).unwrap()
    }

    /// Returns two servers, of which the first has acknowledged the report of the second.
    fn pair(clock: &Arc<ManualClock>) -> [ReportRegistry; 2] {
        let first = boards(1, 7, clock);
        let second = boards(2, 8, clock);
        second.publish(&Fan(1));
        second.publish(&Led(true));
        send(&second, &first);
        send(&first, &second);
        [first, second]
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

        first.record_report(other, ReportMessage::default());
        clock.advance(Duration::from_secs(2));
        first.expect(&[other]);
        assert_eq!(seen(), [(true, 0), (true, 2)]);
    }

    /// Lets the first server run for some seconds, in which no report arrives.
    fn run_for(first: &ReportRegistry, clock: &ManualClock, time: Duration) {
        for _ in 0..time.as_secs() {
            clock.advance(Duration::from_secs(1));
            first.expect(&[NodeId::new(2)]);
        }
    }

    const SECOND: Duration = Duration::from_secs(1);
    const PAUSE: Duration = Duration::from_secs(30);

    #[test]
    fn catching_up_after_a_pause_ends_with_the_next_report() {
        let clock = Arc::new(ManualClock::new());
        let [first, second] = pair(&clock);
        run_for(&first, &clock, SECOND);

        clock.advance(PAUSE);
        assert!(first.is_catching_up());

        send(&second, &first);
        assert!(!first.is_catching_up());
        assert_eq!(first.last_pause().map(OwnPause::length), Some(PAUSE));
    }

    #[test]
    fn server_that_died_during_a_pause_gets_only_the_usual_time() {
        let clock = Arc::new(ManualClock::new());
        let [first, _] = pair(&clock);
        run_for(&first, &clock, SECOND);
        clock.advance(PAUSE);
        assert!(first.is_catching_up());

        run_for(&first, &clock, silence::UNREACHABLE - SECOND);
        assert!(first.is_catching_up());
        run_for(&first, &clock, SECOND);
        assert!(!first.is_catching_up());
    }

    #[test]
    fn silence_without_a_pause_or_from_before_it_counts_at_once() {
        let clock = Arc::new(ManualClock::new());
        let [first, _] = pair(&clock);

        run_for(&first, &clock, silence::UNREACHABLE);
        assert_eq!((first.is_catching_up(), first.last_pause()), (false, None));

        clock.advance(PAUSE);
        assert!(!first.is_catching_up());
    }

    #[test]
    fn only_a_changed_section_is_sent_and_decoded_again() {
        let [first, second] = pair(&Arc::new(ManualClock::new()));
        let led = first.all()[1].shared_section::<Led>().unwrap();

        second.publish(&Led(true));
        second.publish(&Fan(2));
        let expected = concat!(
            r#"{"run":8,"version":3,"changes":{"since":2,"sections":{"fan":2}},"#,
            r#""acknowledged":{"run":7,"version":0}}"#
        );
        assert_eq!(send(&second, &first), expected);
        assert_eq!(first.all()[1].section(), Some(Fan(2)));
        assert!(Arc::ptr_eq(&led, &first.all()[1].shared_section().unwrap()));
    }

    #[test]
    fn restarted_server_ignores_changes_and_then_gets_the_whole_report() {
        let clock = Arc::new(ManualClock::new());
        let [_, second] = pair(&clock);
        let restarted = boards(1, 9, &clock);

        send(&second, &restarted);
        assert!(!restarted.all()[1].has_reported);

        send(&restarted, &second);
        send(&second, &restarted);
        assert_eq!(restarted.all()[1].section(), Some(Led(true)));
    }

    #[test]
    fn summary_is_built_again_after_a_change_or_a_silence_and_not_otherwise() {
        let clock = Arc::new(ManualClock::new());
        let [first, second] = pair(&clock);
        let summary = || {
            ReportedBoard::summarize(&first.all(), |all| (all[1].is_responding(), all[1].section()))
        };

        let before = summary();
        send(&second, &first);
        assert!(Arc::ptr_eq(&before, &summary()));

        second.publish(&Fan(2));
        send(&second, &first);
        assert_eq!(*summary(), (true, Some(Fan(2))));

        clock.advance(silence::UNRESPONSIVE);
        assert_eq!(*summary(), (false, Some(Fan(2))));
        send(&second, &first);
        assert_eq!(*summary(), (true, Some(Fan(2))));
    }
}
