//! The tasks that send notifications and the heartbeat, and the choice of the server that sends
//! them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::delivery_state::{ConditionNotifier, DeliveryState, DueNotification};
use super::message::Notification;
use super::post::{self, DeliveryError, DeliveryReceipt};
use super::receiver_address;
use crate::boards::differences::Differences;
use crate::boards::{K3sHealth, ReportRegistry, ReportSection, ReportedBoard, poweroff_files};
use crate::conditions::{self, Condition, ConditionMonitor, Kind};
use k3s_server_base::announce;
use k3s_server_base::env::{Clock, Env, threads};
use k3s_server_base::events::EventId;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_host::http_client::KnownHosts;
use k3s_server_settings::config::{Config, NotificationReceiver, Secret};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time for which a condition must last before it is notified. It is longer than an election or
/// a restart of the service.
const DELAY: Duration = Duration::from_secs(30);

const HEARTBEAT: Duration = Duration::from_mins(1);

/// The time without a report after which another server takes over sending.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// The time for which a joining server may have no leader before that is notified. Other servers
/// may be receiving their data first.
const LEADERLESS_MAX: Duration = Duration::from_mins(5);

/// The first retry delay after a failure. It doubles up to [`RETRY_MAX`]; a receiver can request up
/// to [`RETRY_AFTER_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_mins(5);
const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);

/// The number of failures after which the next server tries, since the cause may be this server's
/// DNS or its URL.
const FAILURES_BEFORE_FAILOVER: u32 = 2;

/// The source from which a server currently gets the conditions.
#[derive(Clone, Debug, Default)]
pub enum ConditionView {
    /// The server is starting or stopping, and has no information.
    #[default]
    Unknown,
    /// The server cannot start, and knows only the conditions that block it.
    Waiting(Vec<Condition>),
    /// The server is running as a member, and has all servers' reports.
    Boards(ReportRegistry),
}

impl ConditionView {
    /// Builds the view of a server whose startup is blocked. It omits `server-away`, because such a
    /// server cannot reliably tell which peers are down.
    pub fn waiting(monitor: &ConditionMonitor) -> Self {
        let mut all =
            monitor.overview().map(|overview| overview.conditions.clone()).unwrap_or_default();
        all.retain(|one| !one.is(Kind::ServerAway));
        if all.is_empty() { Self::Unknown } else { Self::Waiting(all) }
    }
}

/// The [`ConditionView`] of the process, which outlives restarts of the node within it.
#[derive(Clone, Debug, Default)]
pub struct SharedConditionView(watch::Sender<ConditionView>);

/// A guard that resets the view to [`ConditionView::Unknown`] when dropped.
#[derive(Debug)]
#[must_use]
pub struct PublishedView(SharedConditionView);

impl SharedConditionView {
    /// Publishes `view` until the returned guard is dropped.
    pub fn show(&self, view: ConditionView) -> PublishedView {
        self.0.send_replace(view);
        PublishedView(self.clone())
    }

    /// Publishes the reports of a running node until this future is dropped.
    pub async fn follow(self, boards: ReportRegistry) {
        let _shown = self.show(ConditionView::Boards(boards));
        std::future::pending::<()>().await;
    }

    /// Withdraws the report sections of a task that has stopped, so that another server sends.
    pub fn withdraw(&self, task: &str) {
        if let ConditionView::Boards(reports) = self.view() {
            reports.withdraw(task);
        }
    }

    fn view(&self) -> ConditionView {
        self.0.borrow().clone()
    }
}

impl PublishedView {
    /// Replaces the published view.
    pub fn set(&self, view: ConditionView) {
        self.0.0.send_replace(view);
    }
}

impl Drop for PublishedView {
    fn drop(&mut self) {
        self.set(ConditionView::Unknown);
    }
}

/// The report section of a server that has a `notify-url`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SenderSection {
    /// The number of failures since the server's last successful delivery.
    failures: u32,
    #[serde(rename = "ledger")]
    delivery_state: DeliveryState,
}

impl ReportSection for SenderSection {
    const NAME: &'static str = "notify";
}

/// The report section of a server that has a `heartbeat-url`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct HeartbeatSection {
    /// The number of failures since the server's last successful heartbeat.
    failures: u32,
}

impl ReportSection for HeartbeatSection {
    const NAME: &'static str = "heartbeat";
}

/// Returns whether this server should send, which is the case if it has the lowest rank among the
/// reachable servers. Among equals, one that has missed the applied value of `url_key` comes last.
fn is_sender(
    all: &[ReportedBoard],
    url_key: &str,
    rank: impl Fn(&ReportedBoard) -> Option<u32>,
) -> bool {
    let has_old_url = |board: &ReportedBoard| {
        let differences: Differences = board.section().unwrap_or_default();
        differences.has_missed(&board.member.name, url_key)
    };

    let present = all.iter().filter(|board| board.silent_for < SILENT_MAX);
    let ranked = present.filter_map(|board| Some((rank(board)?, board)));
    let sender = ranked.min_by_key(|(rank, board)| (*rank, has_old_url(board)));
    sender.is_some_and(|(_, board)| board.is_own)
}

fn notification_rank(board: &ReportedBoard) -> Option<u32> {
    Some(board.shared_section::<SenderSection>()?.failures / FAILURES_BEFORE_FAILOVER)
}

fn heartbeat_rank(board: &ReportedBoard) -> Option<u32> {
    Some(board.section::<HeartbeatSection>()?.failures / FAILURES_BEFORE_FAILOVER)
}

/// Returns the names of the servers that run without a `notify-url`.
pub fn without_receiver(all: &[ReportedBoard]) -> Vec<&str> {
    let has_reported = |board: &&ReportedBoard| board.section::<K3sHealth>().is_some();
    let lacking = all
        .iter()
        .filter(has_reported)
        .filter(|one| one.shared_section::<SenderSection>().is_none());
    lacking.map(|board| board.member.name.as_str()).collect()
}

/// The state of the task that sends notifications.
struct SenderState {
    notifier: ConditionNotifier,
    /// The failed attempts that another server might not have had. They decide which server sends.
    failures: u32,
    /// All failed attempts since the last delivery. They decide the backoff.
    retries: u32,
    /// The earliest time of the next attempt.
    not_before: Instant,
    missing_url: MissingUrlWarning,
    /// The time since which this server has had no leader while joining.
    leaderless_since: Option<Instant>,
}

impl SenderState {
    /// Resets the counts and the backoff. A wait that only a rate limit caused still applies.
    fn forget_failures(&mut self, now: Instant) {
        if self.failures > 0 {
            self.not_before = now;
        }
        self.failures = 0;
        self.retries = 0;
    }

    /// Observes `conditions`. Others that were notified earlier count as unknown, not as resolved.
    fn observe_only(&mut self, now: Instant, conditions: &[Condition]) {
        self.notifier.observe(now, conditions);
        self.notifier.skip_observation(now);
    }
}

/// The sender of notifications and heartbeats for one process.
#[derive(Clone)]
pub struct NotifyService {
    name: String,
    clock: Arc<dyn Clock>,
    conditions_view: SharedConditionView,
    timings: Timings,
    hosts: KnownHosts,
}

impl NotifyService {
    pub fn new(
        config: &Config,
        clock: Arc<dyn Clock>,
        conditions_view: SharedConditionView,
    ) -> Self {
        Self {
            name: config.node_name.clone(),
            clock,
            conditions_view,
            timings: Timings::of_process(),
            hosts: KnownHosts::default(),
        }
    }

    /// Keeps the receiver's address in `directory`, for as long as the process runs.
    pub async fn remember_address(self, env: Env, directory: PathBuf, url: Secret) {
        // Until the server is a member, the directory may not exist or may be replaced.
        let is_member = || matches!(self.conditions_view.view(), ConditionView::Boards(_));
        receiver_address::remember(&env, &directory, &url, &self.hosts, is_member).await;
    }

    /// Sends notifications as they become due, for as long as the process runs.
    pub async fn send_messages(self, receiver: NotificationReceiver) {
        let mut state = SenderState {
            notifier: ConditionNotifier::new(self.timings.pause(DELAY)),
            failures: 0,
            retries: 0,
            not_before: self.clock.now(),
            missing_url: MissingUrlWarning::default(),
            leaderless_since: None,
        };

        loop {
            let is_sender = self.observe(&mut state);
            let now = self.clock.now();

            match state.notifier.due(now) {
                Some(due) if is_sender && now >= state.not_before => {
                    self.deliver(due, receiver.clone(), &mut state).await;
                    continue;
                }
                Some(_) => {}
                // Another server may have delivered it, so this server can be chosen again.
                None => state.forget_failures(now),
            }

            task_health::rest(&*self.clock, CHECK_INTERVAL).await;
        }
    }

    /// Tries once to send `due`, and records the result in `state`.
    async fn deliver(
        &self,
        due: DueNotification,
        receiver: NotificationReceiver,
        state: &mut SenderState,
    ) {
        let message = Notification::of(&due, &self.name);
        let what = format!("\"{}\" ({})", message.title(), due.first.condition.id);
        let hosts = self.hosts.clone();

        match run_on_thread(move || post::send(&receiver, &message, &hosts)).await {
            Ok(_) => {
                tracing::info!("sent the notification {what}");
                state.notifier.delivered(due);
                state.forget_failures(self.clock.now());
            }
            Err(why) => {
                if state.retries == 0 {
                    announce!(
                        EventId::MessageUndelivered,
                        "the notification {what} has not been delivered yet: {why}"
                    );
                }

                state.not_before = self.clock.now() + self.backoff(&why, state.retries);
                state.retries = state.retries.saturating_add(1);

                // A rate limit applies to all servers, so it is no reason to let another server
                // try.
                if !matches!(why, DeliveryError::TooMany(_)) {
                    state.failures += 1;
                }
            }
        }
    }

    /// Updates the notifier with the active conditions and with the notifications that other
    /// servers have sent. Returns whether this server should send.
    fn observe(&self, state: &mut SenderState) -> bool {
        let now = self.clock.now();
        if poweroff_files::is_powering_off() {
            state.notifier.skip_observation(now);
            return false;
        }

        match self.conditions_view.view() {
            ConditionView::Unknown => {
                state.notifier.skip_observation(now);
                false
            }
            ConditionView::Waiting(conditions) => {
                state.observe_only(now, &conditions);
                true
            }
            ConditionView::Boards(boards) if boards.is_catching_up() => {
                state.notifier.skip_observation(now);
                false
            }
            ConditionView::Boards(boards) if boards.all().is_empty() => {
                self.observe_while_joining(&boards, state, now)
            }
            ConditionView::Boards(boards) => self.observe_as_member(&boards, state, now),
        }
    }

    /// Observes while this server is receiving its initial data, and returns whether it should
    /// send. As long as there is a leader, the existing members send the notifications.
    fn observe_while_joining(
        &self,
        boards: &ReportRegistry,
        state: &mut SenderState,
        now: Instant,
    ) -> bool {
        let leaderless_since = state.leaderless_since.get_or_insert(now);
        if boards.has_leader() {
            *leaderless_since = now;
        }

        if now < *leaderless_since + self.timings.pause(LEADERLESS_MAX) {
            state.observe_only(now, &[]);
            return false;
        }

        state.observe_only(now, &[conditions::waiting_for_leader(&self.name, self.clock.wall())]);
        true
    }

    /// Observes the reports of all servers, and returns whether this server should send.
    fn observe_as_member(
        &self,
        boards: &ReportRegistry,
        state: &mut SenderState,
        now: Instant,
    ) -> bool {
        state.leaderless_since = None;

        for sender in boards.all().iter().filter_map(ReportedBoard::section::<SenderSection>) {
            state.notifier.merge(sender.delivery_state);
        }
        boards.publish(&SenderSection {
            failures: state.failures,
            delivery_state: state.notifier.delivery_state.clone(),
        });

        let reports = boards.all();
        state.notifier.observe(now, &conditions::list(&reports));
        if conditions::may_hide_conditions(&reports) {
            state.notifier.skip_feature_process(now);
        }
        state.missing_url.observe(now, self.timings.pause(DELAY), &without_receiver(&reports));

        is_sender(&reports, "notify-url", notification_rank)
    }

    fn backoff(&self, why: &DeliveryError, retries: u32) -> Duration {
        let doubled = self.timings.pause((RETRY_MIN * (1 << retries.min(8))).min(RETRY_MAX));
        let retry_after =
            if let DeliveryError::TooMany(retry_after) = why { *retry_after } else { None };
        doubled.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
    }

    /// Calls the heartbeat URL while the cluster is healthy, for as long as the process runs.
    pub async fn call_heartbeat(self, url: Secret) {
        let mut failures = 0;
        let mut not_before = self.clock.now();

        loop {
            task_health::rest(&*self.clock, CHECK_INTERVAL).await;
            let ConditionView::Boards(boards) = self.conditions_view.view() else { continue };
            boards.publish(&HeartbeatSection { failures });
            boards.caught_up().await;

            let reports = boards.all();
            let is_due = is_sender(&reports, "heartbeat-url", heartbeat_rank)
                && self.clock.now() >= not_before;
            if !is_due || conditions::list(&reports).iter().any(Condition::is_alarm) {
                continue;
            }

            not_before = self.clock.now() + self.timings.pause(HEARTBEAT);
            let url = url.clone();
            match run_on_thread(move || post::ping_heartbeat_url(&url)).await {
                Ok(_) => failures = 0,
                Err(why) if failures == 0 => {
                    announce!(
                        EventId::MessageUndelivered,
                        "the heartbeat was not delivered: {why}"
                    );
                    failures = 1;
                    not_before = self.clock.now() + self.backoff(&why, 0);
                }
                Err(_) => failures += 1,
            }
        }
    }
}

/// Logs one warning when some servers have had no `notify-url` for longer than a start takes.
#[derive(Default)]
struct MissingUrlWarning {
    since: Option<Instant>,
    was_logged: bool,
}

impl MissingUrlWarning {
    fn observe(&mut self, now: Instant, grace_period: Duration, lacking: &[&str]) {
        if lacking.is_empty() {
            *self = Self::default();
            return;
        }

        let since = *self.since.get_or_insert(now);
        if !self.was_logged && now.duration_since(since) >= grace_period {
            self.was_logged = true;
            let names = lacking.join(", ");
            announce!(
                EventId::MessagesUneven,
                "notify-url is not set on {names}: no notifications can be sent from there"
            );
        }
    }
}

async fn run_on_thread(
    call: impl FnOnce() -> Result<DeliveryReceipt, DeliveryError> + Send + 'static,
) -> Result<DeliveryReceipt, DeliveryError> {
    threads::apart("notify", call).await.map_err(|why| DeliveryError::Unreached(why.to_string()))?
}
