//! Decides which notification is due. It does no I/O, and takes the time as an argument.
//!
//! There is no queue: the active conditions are compared with the notifications already sent. A
//! receiver that was down for a day therefore gets only what is still relevant, and any server can
//! continue where another one stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::causes::{explains, outlasts_its_cause};
use crate::conditions::groups::belong_together;
use crate::conditions::{Condition, ConditionGroup, Kind};

/// The maximum number of times that the delay before a "resolved" notification is doubled. It
/// doubles each time the condition recurs.
const DOUBLINGS_MAX: u32 = 9;

/// The conditions that a restarted server needs minutes to detect again, each with the minimum
/// number of delay doublings that covers this time.
const SLOW_TO_DETECT: [(Kind, u32); 3] =
    [(Kind::BackupOld, 6), (Kind::BackupFailed, 6), (Kind::WorkerAway, 3)];

/// The absence, in multiples of the delay, after which a recurring condition no longer counts as
/// flapping: six hours.
const STABLE_DELAYS: u32 = 720;

/// The time, in multiples of the delay, for which an effect may outlast its cause before it gets a
/// notification of its own: 16 minutes, which is longer than `k3s-restarting` counts restarts.
const RECOVERY_DELAYS: u32 = 32;

/// The conditions during which the status of a board's pods is not current, so that no condition of
/// an app on that board counts as resolved.
const HIDE_PODS: [Kind; 4] =
    [Kind::ServerAway, Kind::WorkerAway, Kind::K3sNotReady, Kind::NodeNotReady];

/// The conditions that the feature process finds.
const OF_FEATURE_PROCESS: [Kind; 18] = [
    Kind::PodsWaiting,
    Kind::PodsNotStarting,
    Kind::AppNotReturned,
    Kind::VolumeBackupFailed,
    Kind::VolumeBackupInconsistent,
    Kind::VolumeBackupOverdue,
    Kind::VolumeNotCopied,
    Kind::VolumeAnnotationInvalid,
    Kind::VolumeCopiesVolatile,
    Kind::VolumePassword,
    Kind::VolumeDirectoryMissing,
    Kind::VolumeDirectoryStale,
    Kind::VolumeDirectoryLeftBehind,
    Kind::VolumeClaimRecreated,
    Kind::VolumeRestoreWaiting,
    Kind::VolumeCopiesUnreadable,
    Kind::VolumeOldCopies,
    Kind::VolumeSettingIgnored,
];

/// The last notification sent about one condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SentNotification {
    /// The number of notifications about the condition. Servers compare it to find the newer entry.
    count: u64,
    /// The number of times that the condition recurred soon after it was resolved.
    flaps: u32,
    pub(super) is_over: bool,
    pub(super) condition: Condition,
}

/// The entries that are sent as one notification.
#[derive(Debug)]
pub(super) struct DueNotification {
    pub(super) first: SentNotification,
    others: Vec<SentNotification>,
}

impl DueNotification {
    pub(super) fn group(&self) -> ConditionGroup {
        let others = self.others.iter().map(|other| other.condition.clone()).collect();
        ConditionGroup { first: self.first.condition.clone(), others }
    }
}

impl SentNotification {
    fn belongs_with(&self, other: &Self) -> bool {
        self.is_over == other.is_over && belong_together(&self.condition, &other.condition)
    }

    /// Returns whether the condition may go on, although it is not among the `active` ones.
    fn is_open_but_unknown(&self, active: &[Condition]) -> bool {
        let Condition { board, app, .. } = &self.condition;
        let hides_it = |other: &Condition| match app {
            Some(_) => HIDE_PODS.iter().any(|kind| other.is(*kind)),
            None => other.is(Kind::ServerAway) || other.is(Kind::WorkerAway),
        };
        !self.is_over && active.iter().any(|other| other.board == *board && hides_it(other))
    }
}

/// The last notification that any server sent about each condition, keyed by id, node and app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeliveryState(BTreeMap<String, SentNotification>);

/// This server's observations of one condition.
#[derive(Debug)]
struct Observation {
    /// The last time at which the condition was not known to be absent.
    at: Instant,
    /// The time for which the condition has needed attention. Gaps shorter than the delay do not
    /// reset it.
    alarm_for: Duration,
    /// Whether the condition was absent for at least [`STABLE_DELAYS`] before it began.
    was_stable: bool,
    /// The condition at the last update, if it was one to notify about.
    alarm: Option<Condition>,
    /// The key of the open notification that covers this condition.
    cause: Option<String>,
    /// The last time at which this condition's notification covered another condition.
    had_effect_at: Instant,
}

impl Observation {
    const fn new(at: Instant) -> Self {
        Self {
            at,
            alarm_for: Duration::ZERO,
            was_stable: false,
            alarm: None,
            cause: None,
            had_effect_at: at,
        }
    }

    /// Records the current state of the condition, which is `None` while it is absent.
    fn update(&mut self, condition: Option<&Condition>, now: Instant, delay: Duration) {
        let gap = now.duration_since(self.at);
        let previous_alarm = self.alarm.take();
        if gap >= delay {
            self.cause = None;
        }

        let Some(condition) = condition else { return };
        self.at = now;

        // A notice, such as during a rollout, neither starts nor resolves anything.
        if !condition.is_alarm() && !condition.is_past_event() {
            self.alarm_for = Duration::ZERO;
            return;
        }

        if previous_alarm.is_some() {
            self.alarm_for += gap;
        } else if gap >= delay {
            self.alarm_for = Duration::ZERO;
            self.was_stable = gap >= delay * STABLE_DELAYS;
        }
        self.alarm = Some(condition.clone());
    }
}

/// The state machine that compares the active conditions with the notifications already sent.
#[derive(Debug)]
pub(super) struct ConditionNotifier {
    delay: Duration,
    seen: BTreeMap<String, Observation>,
    /// The time of the last observation.
    observed_at: Option<Instant>,
    pub(super) delivery_state: DeliveryState,
}

fn key(condition: &Condition) -> String {
    // Key one-time events by their text, so that each restore gets its own notification.
    let about = if condition.is_past_event() {
        Some(&condition.sentence)
    } else {
        condition.board.as_ref()
    };
    let key = format!("{}/{}", condition.id, about.map_or("", String::as_str));
    match &condition.app {
        Some(app) => format!("{key}/{app}"),
        None => key,
    }
}

impl ConditionNotifier {
    /// Creates a notifier that reports a condition once it has lasted for `delay`, and reports it
    /// as resolved once it has been absent for `delay`.
    pub(super) fn new(delay: Duration) -> Self {
        Self {
            delay,
            seen: BTreeMap::new(),
            observed_at: None,
            delivery_state: DeliveryState::default(),
        }
    }

    /// Merges another server's delivery state, keeping the newer entry for each condition.
    pub(super) fn merge(&mut self, theirs: DeliveryState) {
        // Both sides of a partition may have the same count. Prefer the unresolved entry: a
        // duplicate "resolved" notification is harmless.
        let rank = |sent_notification: &SentNotification| {
            (
                sent_notification.count,
                !sent_notification.is_over,
                sent_notification.condition.severity,
            )
        };
        for (key, sent_notification) in theirs.0 {
            let own = self.delivery_state.0.entry(key).or_insert_with(|| sent_notification.clone());
            if rank(&sent_notification) <= rank(own) {
                continue;
            }
            // A server that started in isolation counted from zero. Its condition is newer, and
            // still needs a "resolved" notification.
            if !own.is_over
                && sent_notification.is_over
                && sent_notification.condition.since < own.condition.since
            {
                own.count = sent_notification.count + 1;
            } else {
                *own = sent_notification;
            }
        }
    }

    /// Updates the observations with the currently active conditions.
    pub(super) fn observe(&mut self, now: Instant, conditions: &[Condition]) {
        self.observed_at = Some(now);
        let active: BTreeMap<String, &Condition> =
            conditions.iter().map(|condition| (key(condition), condition)).collect();
        for key in active.keys().chain(self.delivery_state.0.keys()) {
            self.seen.entry(key.clone()).or_insert_with(|| Observation::new(now));
        }

        for (key, observation) in &mut self.seen {
            observation.update(active.get(key).copied(), now, self.delay);

            // An unreachable board cannot report its local conditions, so they are not resolved.
            let sent = self.delivery_state.0.get(key);
            if sent.is_some_and(|sent| sent.is_open_but_unknown(conditions)) {
                observation.at = now;
            }
        }

        self.close_past_events(now);

        for (key, condition) in active {
            let cause = self.open_cause(now, &key, condition);
            if let Some(of_cause) = cause.as_ref().and_then(|cause| self.seen.get_mut(cause)) {
                of_cause.had_effect_at = now;
            }
            self.seen.entry(key).and_modify(|observation| observation.cause = cause);
        }
    }

    /// Ends, without a notification, the past events that are no longer shown. The next change of
    /// the token has the same text, and must be notified too.
    fn close_past_events(&mut self, now: Instant) {
        let absence = self.delay * STABLE_DELAYS;
        for (key, sent) in &mut self.delivery_state.0 {
            let is_gone = self.seen.get(key).is_some_and(|seen| now >= seen.at + absence);
            if is_gone && !sent.is_over && sent.condition.is_past_event() {
                sent.is_over = true;
                sent.count += 1;
            }
        }
    }

    /// Returns the key of an open notification that covers this condition. The link to a cause
    /// persists, because a fix changes while the operator works through it.
    fn open_cause(&self, now: Instant, key: &str, effect: &Condition) -> Option<String> {
        let mut open = self.delivery_state.0.iter().filter(|(_, sent)| !sent.is_over);
        if open.clone().any(|(own, _)| own == key) {
            return None;
        }
        let previous = self.seen.get(key)?.cause.as_ref();
        let covers = |(key, sent): &(&String, &SentNotification)| {
            let Some(seen) = self.seen.get(*key) else { return false };
            let is_recovering =
                now < seen.at + self.delay * RECOVERY_DELAYS && outlasts_its_cause(effect);
            (previous == Some(*key) || explains(&sent.condition, effect))
                && effect.severity <= sent.condition.severity
                && (seen.at == now || is_recovering)
        };
        open.find(covers).map(|(key, _)| key.clone())
    }

    /// Returns whether the cause of an alarm is about to be notified, within one delay.
    fn awaits_cause(&self, effect: &Condition) -> bool {
        let is_unsent = |key: &str| self.delivery_state.0.get(key).is_none_or(|sent| sent.is_over);
        let unsent = self.seen.iter().filter(|(key, seen)| seen.cause.is_none() && is_unsent(key));
        unsent
            .filter_map(|(_, seen)| seen.alarm.as_ref())
            .any(|cause| explains(cause, effect) && !explains(effect, cause))
    }

    /// Records that the conditions are currently unknown, so that this time does not count as their
    /// absence.
    pub(super) fn skip_observation(&mut self, now: Instant) {
        self.seen.values_mut().for_each(|seen| seen.at = now);
    }

    /// Records that the notified conditions of the feature process may be missing only because a
    /// task has stopped. Any other one must still end, so that it is notified when it recurs.
    pub(super) fn skip_feature_process(&mut self, now: Instant) {
        for (key, sent) in &self.delivery_state.0 {
            let is_of_feature = OF_FEATURE_PROCESS.iter().any(|kind| sent.condition.is(*kind));
            if is_of_feature
                && !sent.is_over
                && let Some(seen) = self.seen.get_mut(key)
            {
                seen.at = now;
            }
        }
    }

    /// Returns the next notification to send: the most urgent new condition, or else a resolved
    /// one, together with the same condition of other boards.
    pub(super) fn due(&self, now: Instant) -> Option<DueNotification> {
        let due = self.due_within(now, Duration::ZERO);
        let ready = due.iter().filter(|entry| !self.awaits_other_ends(entry, &due, now));
        let first = ready.rev().max_by_key(|it| (!it.is_over, it.condition.severity))?.clone();

        // Boards that fail together are noticed some seconds apart, and the first must not wait.
        let mut others = self.due_within(now, self.delay / 2);
        others.retain(|other| first.belongs_with(other));
        Some(DueNotification { first, others })
    }

    /// Returns whether a condition has also ended on another board, whose notification is due
    /// soon. Boards that get their power back together need different times to boot.
    fn awaits_other_ends(
        &self,
        entry: &SentNotification,
        due: &[SentNotification],
        now: Instant,
    ) -> bool {
        if !entry.is_over {
            return false;
        }
        let upcoming = self.due_within(now, self.delay * 2);
        upcoming.iter().any(|other| entry.belongs_with(other) && !due.contains(other))
    }

    /// Returns the entries that are due after the time `ahead`, if nothing changes until then.
    fn due_within(&self, now: Instant, ahead: Duration) -> Vec<SentNotification> {
        let then = now + ahead;
        let due = self.seen.iter().filter_map(|(key, seen)| {
            let sent_notification = self.delivery_state.0.get(key);
            match &seen.alarm {
                Some(_) if seen.alarm_for + ahead < self.delay => None,
                Some(alarm) if seen.cause.is_some() || self.awaits_cause(alarm) => None,
                Some(alarm) => Self::begin(seen, alarm, sent_notification),
                // The condition is still a notice, is unknown, or still has an effect.
                None if Some(seen.at.max(seen.had_effect_at)) >= self.observed_at => None,
                None if then < seen.had_effect_at + self.delay => None,
                None => self.end(then.duration_since(seen.at), sent_notification?),
            }
        });
        due.collect()
    }

    fn begin(
        seen: &Observation,
        alarm: &Condition,
        sent_notification: Option<&SentNotification>,
    ) -> Option<SentNotification> {
        let (count, flaps) = match sent_notification {
            None => (0, 0),
            Some(sent_notification) if sent_notification.is_over && seen.was_stable => {
                (sent_notification.count, 0)
            }
            Some(sent_notification) if sent_notification.is_over => {
                (sent_notification.count, sent_notification.flaps.saturating_add(1))
            }
            Some(sent_notification) if sent_notification.condition.severity < alarm.severity => {
                (sent_notification.count, sent_notification.flaps)
            }
            Some(_) => return None,
        };
        Some(SentNotification { count: count + 1, flaps, is_over: false, condition: alarm.clone() })
    }

    fn end(
        &self,
        absent_for: Duration,
        sent_notification: &SentNotification,
    ) -> Option<SentNotification> {
        let slow = SLOW_TO_DETECT.iter().find(|(kind, _)| sent_notification.condition.is(*kind));
        let least = slow.map_or(0, |(_, doublings)| *doublings);
        let wait = self.delay * (1 << sent_notification.flaps.clamp(least, DOUBLINGS_MAX));
        let is_due = !sent_notification.is_over
            && !sent_notification.condition.is_past_event()
            && wait <= absent_for;
        is_due.then(|| SentNotification {
            count: sent_notification.count + 1,
            is_over: true,
            ..sent_notification.clone()
        })
    }

    /// Records that the receiver accepted a notification.
    pub(super) fn delivered(&mut self, DueNotification { first, mut others }: DueNotification) {
        // The entry of a cause covers its effects, and ends with the last of them.
        others.retain(|other| other.is_over || !explains(&first.condition, &other.condition));

        let entries = others.into_iter().chain([first]);
        self.merge(DeliveryState(entries.map(|entry| (key(&entry.condition), entry)).collect()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::Severity::{self, Critical, Notice, Warning};

    const DELAY: u64 = 30;

    fn condition(kind: Kind, severity: Severity) -> Condition {
        let id = kind.id().to_owned();
        let board = Some("pi-2".to_owned());
        Condition {
            id,
            board,
            severity,
            since: 0,
            sentence: String::new(),
            remedy: String::new(),
            app: None,
            is_independent: false,
        }
    }

    /// A notifier whose receiver accepts every notification.
    struct Run(ConditionNotifier, Instant);

    impl Run {
        fn new() -> Self {
            Self(ConditionNotifier::new(Duration::from_secs(DELAY)), Instant::now())
        }

        fn lasts(&mut self, seconds: u64, conditions: &[Condition]) -> Vec<String> {
            let mut sent = Vec::new();
            for _ in 0..seconds {
                self.1 += Duration::from_secs(1);
                self.0.observe(self.1, conditions);
                while let Some(due) = self.0.due(self.1) {
                    let sent_notification = &due.first;
                    let state = if sent_notification.is_over {
                        "end"
                    } else {
                        sent_notification.condition.severity.word()
                    };
                    sent.push(format!("{state} {}", sent_notification.condition.id));
                    self.0.delivered(due);
                    self.0.observe(self.1, conditions);
                }
            }
            sent
        }
    }

    const NOTHING: [&str; 0] = [];

    #[test]
    fn every_kind_about_pods_apps_or_volumes_belongs_to_the_feature_process() {
        for kind in Kind::ALL {
            let subject = kind.id().split('-').next();
            let is_about_workloads = matches!(subject, Some("pods" | "app" | "volume"));
            assert_eq!(OF_FEATURE_PROCESS.contains(kind), is_about_workloads, "{kind:?}");
        }
    }

    #[test]
    fn start_escalation_and_end_are_notified_once_and_brief_conditions_never() {
        let mut run = Run::new();
        let full = |severity| [condition(Kind::CardFull, severity)];
        assert_eq!(run.lasts(DELAY - 1, &full(Warning)), NOTHING);
        assert_eq!(run.lasts(DELAY + 1, &[]), NOTHING);
        assert_eq!(run.lasts(DELAY - 1, &full(Warning)), NOTHING);
        assert_eq!(run.lasts(600, &full(Warning)), ["warning card-full"]);
        assert_eq!(run.lasts(600, &full(Critical)), ["critical card-full"]);
        assert_eq!(run.lasts(600, &full(Warning)), NOTHING);
        assert_eq!(run.lasts(600, &[]), ["end card-full"]);
    }

    #[test]
    fn each_app_is_notified_and_is_not_resolved_while_its_k3s_is_stopped() {
        let failing = |app: &str, since| Condition {
            app: Some(app.to_owned()),
            since,
            ..condition(Kind::PodsNotStarting, Warning)
        };
        let mut run = Run::new();
        let all = [failing("a", 0), failing("b", 0), failing("c", 600)];

        assert_eq!(run.lasts(600, &all[..2]), ["warning pods-not-starting"]);
        assert_eq!(run.lasts(600, &all), ["warning pods-not-starting"]);
        assert_eq!(run.lasts(600, &[condition(Kind::K3sNotReady, Notice)]), NOTHING);
        assert_eq!(run.lasts(600, &all[2..]), ["end pods-not-starting"]);
    }

    #[test]
    fn stopped_task_keeps_only_the_conditions_of_the_feature_process_open() {
        let mut run = Run::new();
        let both = [on("pi-2", Kind::VolumeNotCopied), on("pi-3", Kind::ServerAway)];
        assert_eq!(run.lasts(600, &both).len(), 2);

        let Run(notifier, now) = &mut run;
        *now += Duration::from_mins(10);
        notifier.observe(*now, &[]);
        notifier.skip_feature_process(*now);

        let ended = notifier.due(*now).unwrap();
        assert!(ended.first.is_over && ended.first.condition.is(Kind::ServerAway));
        notifier.delivered(ended);
        assert!(notifier.due(*now).is_none());
        assert_eq!(run.lasts(600, &[]), ["end volume-not-copied"]);
    }

    #[test]
    fn failing_app_does_not_hide_the_faults_of_its_board() {
        let of_board = condition(Kind::PodsNotStarting, Warning);
        let of_app = Condition { app: Some("metrics".to_owned()), ..of_board.clone() };
        let both = [of_app, of_board];
        let mut run = Run::new();
        run.lasts(600, &both[..1]);

        for _ in 0..2 {
            assert_eq!(run.lasts(600, &both), ["warning pods-not-starting"]);
            assert_eq!(run.lasts(600, &both[..1]), ["end pods-not-starting"]);
        }
    }

    #[test]
    fn later_change_of_the_token_is_notified_like_the_first() {
        let mut run = Run::new();
        let changed = [condition(Kind::TokenChanged, Notice)];
        for _ in 0..2 {
            assert_eq!(run.lasts(600, &changed), ["notice token-changed"]);
            assert_eq!(run.lasts(600, &[]), NOTHING);
            assert_eq!(run.lasts(600, &changed), NOTHING);
            assert_eq!(run.lasts(7 * 3_600, &[]), NOTHING);
        }
    }

    #[test]
    fn node_in_a_rollout_is_not_notified_and_its_earlier_conditions_stay_open() {
        let mut run = Run::new();
        let hot = condition(Kind::TooHot, Warning);
        let away = Kind::ServerAway;
        assert_eq!(run.lasts(60, &[hot]), ["warning too-hot"]);
        assert_eq!(run.lasts(600, &[condition(away, Notice)]), NOTHING);
        assert_eq!(run.lasts(600, &[condition(away, Warning)]), ["warning server-away"]);
        assert_eq!(run.lasts(60, &[]), ["end server-away", "end too-hot"]);
    }

    #[test]
    fn weak_supply_of_a_worker_is_not_resolved_by_the_workers_death() {
        let mut run = Run::new();
        let weak = [condition(Kind::UnderVoltage, Warning)];
        assert_eq!(run.lasts(60, &weak), ["warning under-voltage"]);
        assert_eq!(run.lasts(180, &[condition(Kind::WorkerAway, Notice)]), NOTHING);
        assert_eq!(run.lasts(600, &weak), NOTHING);
    }

    #[test]
    fn flapping_at_any_rate_causes_a_bounded_number_of_notifications() {
        for (on, off) in [(2, 2), (20, 20), (40, 40), (60, 300), (120, 1_800), (60, 3_600)] {
            let mut run = Run::new();
            let mut sent = Vec::new();
            for _ in 0..86_400 / (on + off) {
                sent.extend(run.lasts(on, &[condition(Kind::UnderVoltage, Warning)]));
                sent.extend(run.lasts(off, &[]));
            }
            assert!((1..=16).contains(&sent.len()), "{on} s in {off} s: {} a day", sent.len());

            run.lasts(86_400, &[]);
            run.lasts(60, &[condition(Kind::UnderVoltage, Warning)]);
            assert_eq!(run.lasts(DELAY, &[]), ["end under-voltage"], "no longer flapping");
        }
    }

    #[test]
    fn condition_notified_in_isolation_is_resolved_despite_a_higher_count_elsewhere() {
        let mut others = Run::new();
        let mut alone = Run::new();
        let outage = |since| [Condition { since, ..condition(Kind::NoQuorum, Critical) }];
        others.lasts(60, &outage(1));
        others.lasts(60, &[]);
        assert_eq!(alone.lasts(60, &outage(2)), ["critical no-quorum"]);

        alone.0.merge(others.0.delivery_state.clone());
        others.0.merge(alone.0.delivery_state.clone());
        assert_eq!(others.lasts(60, &[]), ["end no-quorum"]);
    }

    #[test]
    fn another_server_continues_from_the_shared_delivery_state() {
        let mut first = Run::new();
        let mut second = Run::new();
        let slow = [condition(Kind::CardSlow, Warning)];
        assert_eq!(first.lasts(60, &slow), ["warning card-slow"]);
        second.0.merge(first.0.delivery_state.clone());
        assert_eq!(second.lasts(60, &slow), NOTHING);
        assert_eq!(second.lasts(60, &[]), ["end card-slow"]);

        second.0.merge(first.0.delivery_state.clone());
        first.0.merge(second.0.delivery_state.clone());
        assert_eq!([first.lasts(60, &[]), second.lasts(60, &[])].concat(), NOTHING);
    }

    #[test]
    fn backup_condition_is_not_resolved_while_a_restarted_server_detects_it_again() {
        let mut run = Run::new();
        let late = [condition(Kind::BackupOld, Warning)];
        assert_eq!(run.lasts(60, &late), ["warning backup-old"]);
        assert!(run.lasts(25 * 60, &[]).is_empty() && run.lasts(60, &late).is_empty());
        assert_eq!(run.lasts(35 * 60, &[]), ["end backup-old"]);
    }

    fn on(board: &str, kind: Kind) -> Condition {
        Condition { board: Some(board.to_owned()), ..condition(kind, Warning) }
    }

    #[test]
    fn dead_card_gives_one_notification_and_one_end_after_the_restore() {
        for away in [Kind::ServerAway, Kind::WorkerAway] {
            let mut run = Run::new();
            let dead =
                [Kind::PodsWaiting, away, Kind::VolumeBackupOverdue].map(|it| on("pi-2", it));
            assert_eq!(run.lasts(DELAY - 5, &dead[..1]), NOTHING);
            assert_eq!(run.lasts(7_200, &dead), [format!("warning {}", away.id())]);
            assert_eq!(run.lasts(120, &[condition(Kind::K3sNotReady, Notice)]), NOTHING);
            assert_eq!(run.lasts(600, &[on("pi-2", Kind::VolumeDirectoryMissing)]), NOTHING);
            assert_eq!(run.lasts(DELAY, &[]), [format!("end {}", away.id())]);
        }
    }

    #[test]
    fn effect_that_stays_after_its_cause_gets_its_own_notification() {
        for (kind, is_independent, seconds) in [
            (Kind::VolumeDirectoryMissing, false, 1_000),
            (Kind::VolumeDirectoryMissing, true, 31),
            (Kind::K3sNotReady, false, 31),
        ] {
            let mut run = Run::new();
            run.lasts(60, &[on("pi-2", Kind::ServerAway)]);
            let effect = Condition { is_independent, ..on("pi-2", kind) };
            let mut sent = run.lasts(seconds, &[effect]);
            sent.sort();
            assert_eq!(sent, ["end server-away".to_owned(), format!("warning {}", kind.id())]);
        }
    }

    #[test]
    fn one_cause_on_several_boards_is_notified_once_and_ends_with_the_last_board() {
        for kind in [Kind::AddressUnusable, Kind::VolumeDirectoryMissing] {
            let mut run = Run::new();
            let mut all = ["pi-1", "pi-2", "pi-3"].map(|it| on(it, kind));
            assert_eq!(run.lasts(7_200, &all), [format!("warning {}", kind.id())]);
            all[2].remedy = "a command for the last board".to_owned();
            assert_eq!(run.lasts(300, &all[2..]), NOTHING);
            assert_eq!(run.lasts(300, &[]), [format!("end {}", kind.id())]);
        }
    }

    #[test]
    fn independent_fault_is_neither_hidden_nor_delayed() {
        let away = Kind::ServerAway;
        let missing = Kind::VolumeDirectoryMissing;
        let elsewhere = Kind::ALL.iter().map(|kind| (away, on("pi-3", *kind)));
        for (first, second) in elsewhere.chain([
            (Kind::K3sNotReady, on("pi-2", Kind::CardFull)),
            (Kind::K3sNotReady, on("pi-2", away)),
            (away, condition(Kind::PodsWaiting, Critical)),
            (missing, Condition { since: 3_600, ..on("pi-3", missing) }),
            (missing, Condition { remedy: "mount a disk".to_owned(), ..on("pi-3", missing) }),
        ]) {
            let mut run = Run::new();
            let both = [on("pi-2", first), second];
            run.lasts(60, &both[..1]);
            assert_eq!(run.lasts(DELAY + 1, &both).len(), 1, "{both:?}");
        }
    }

    #[test]
    fn server_that_takes_over_does_not_notify_an_effect() {
        let mut first = Run::new();
        let mut second = Run::new();
        let failing = [Kind::K3sNotReady, Kind::K3sRestarting].map(|it| on("pi-2", it));
        assert_eq!(first.lasts(60, &failing), ["warning k3s-not-ready"]);
        second.0.merge(first.0.delivery_state.clone());
        assert_eq!(second.lasts(900, &failing[1..]), NOTHING);
        assert_eq!(second.lasts(60, &[]), ["end k3s-not-ready"]);
    }

    #[test]
    fn boards_that_fail_together_give_one_notification_and_one_that_stays_off_ends_alone() {
        let mut run = Run::new();
        let all: Vec<_> = (0..10).map(|it| on(&format!("w-{it}"), Kind::WorkerAway)).collect();
        for count in 1..=10 {
            assert_eq!(run.lasts(1, &all[..count]), NOTHING);
        }
        assert_eq!(run.lasts(DELAY - 9, &all), ["warning worker-away"]);
        assert_eq!(run.lasts(600, &all), NOTHING);

        for count in (1..10).rev() {
            assert_eq!(run.lasts(10, &all[..count]), NOTHING);
        }
        assert_eq!(run.lasts(600, &all[..1]), ["end worker-away"]);
        assert_eq!(run.lasts(600, &[]), ["end worker-away"]);
    }

    #[test]
    fn end_does_not_wait_for_a_board_whose_condition_has_become_a_notice() {
        let mut run = Run::new();
        run.lasts(60, &["pi-1", "pi-2"].map(|it| on(it, Kind::ServerAway)));
        let in_rollout = [condition(Kind::ServerAway, Notice)];
        assert_eq!(run.lasts(DELAY, &in_rollout), ["end server-away"]);
        assert_eq!(run.lasts(DELAY, &[]), ["end server-away"]);
    }
}
