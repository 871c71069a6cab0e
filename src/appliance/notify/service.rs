//! The tasks that send messages and the heartbeat, and the choice of the server that does it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::delivery_state::{Ledger, Teller};
use super::message::Notification;
use super::post::{self, Delivered, Undelivered};
use crate::boards::{Boards, K3sHealth, ReportSection, ReportedBoard};
use crate::conditions::{self, Condition, Kind, Monitor};
use k3s_server_base::announce;
use k3s_server_base::env::{Clock, threads};
use k3s_server_base::events::EventId;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_settings::config::{Config, Receiver, Secret};

const LOOK: Duration = Duration::from_secs(1);

/// Longer than an election or a restart of the service.
const DELAY: Duration = Duration::from_secs(30);

const HEARTBEAT: Duration = Duration::from_secs(60);

/// Another server sends in the place of one that has been silent for so long.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// For so long a server that joins may hear no leader: others may be filled before it.
const UNLED_MAX: Duration = Duration::from_mins(5);

/// Pauses after a failure: doubled from the first to the second. A receiver may ask for the third.
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(300);
const RETRY_ASKED_MAX: Duration = Duration::from_secs(3_600);

/// After so many failures the next server tries: the fault may be this one's DNS, or its URL.
const FAILURES_IN_A_TURN: u32 = 2;

/// Where a server learns the conditions from.
#[derive(Clone, Debug, Default)]
pub enum ConditionView {
    /// It is starting or stopping, and knows nothing.
    #[default]
    Unknown,
    /// It cannot start, and knows only why.
    Waiting(Vec<Condition>),
    /// It takes part.
    Boards(Boards),
}

impl ConditionView {
    /// Of a server that waits at its start. Which of the others are away it cannot know for sure.
    pub fn waiting(monitor: &Monitor) -> Self {
        let mut all =
            monitor.overview().map(|overview| overview.conditions.clone()).unwrap_or_default();
        all.retain(|one| !one.is(Kind::ServerAway));
        if all.is_empty() { Self::Unknown } else { Self::Waiting(all) }
    }
}

/// The [`ConditionView`] of a process, which outlasts the instances of its node.
#[derive(Clone, Debug, Default)]
pub struct SharedConditionView(watch::Sender<ConditionView>);

/// The view is unknown again when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct PublishedView(SharedConditionView);

impl SharedConditionView {
    /// Takes a view.
    pub fn show(&self, view: ConditionView) -> PublishedView {
        self.0.send_replace(view);
        PublishedView(self.clone())
    }

    /// Takes the view of a node that takes part, until it is dropped.
    pub async fn follow(self, boards: Boards) {
        let _shown = self.show(ConditionView::Boards(boards));
        std::future::pending::<()>().await;
    }

    fn view(&self) -> ConditionView {
        self.0.borrow().clone()
    }
}

impl PublishedView {
    /// Takes a newer view.
    pub fn set(&self, view: ConditionView) {
        self.0.0.send_replace(view);
    }
}

impl Drop for PublishedView {
    fn drop(&mut self) {
        self.set(ConditionView::Unknown);
    }
}

/// The section of a server that has a `notify-url`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SenderSection {
    /// Since its last delivery.
    failures: u32,
    ledger: Ledger,
}

impl ReportSection for SenderSection {
    const NAME: &'static str = "notify";
}

/// The section of a server that has a `heartbeat-url`.
#[derive(Serialize, Deserialize)]
struct Beats {
    /// Since its last delivery.
    failures: u32,
}

impl ReportSection for Beats {
    const NAME: &'static str = "heartbeat";
}

/// Whether this server is the one to act: of those that answer and have a rank, the lowest.
fn is_own_turn(all: &[ReportedBoard], rank: impl Fn(&ReportedBoard) -> Option<u32>) -> bool {
    let present = all.iter().filter(|board| board.silent_for < SILENT_MAX);
    let ranked = present.filter_map(|board| Some((rank(board)?, board)));
    ranked.min_by_key(|(rank, _)| *rank).is_some_and(|(_, board)| board.is_own)
}

/// The names of the servers that run without a `notify-url`.
pub fn without_receiver(all: &[ReportedBoard]) -> Vec<&str> {
    let has_reported = |board: &&ReportedBoard| board.section::<K3sHealth>().is_some();
    let lacking =
        all.iter().filter(has_reported).filter(|one| one.section::<SenderSection>().is_none());
    lacking.map(|board| board.member.name.as_str()).collect()
}

/// Sends for one process.
#[derive(Clone)]
pub struct NotifyService {
    name: String,
    clock: Arc<dyn Clock>,
    outlook: SharedConditionView,
    timings: Timings,
}

impl NotifyService {
    /// For the server with this configuration.
    pub fn new(config: &Config, clock: Arc<dyn Clock>, outlook: SharedConditionView) -> Self {
        Self { name: config.node_name.clone(), clock, outlook, timings: Timings::of_process() }
    }

    /// Sends what is due, for as long as the process runs.
    pub async fn send_messages(self, receiver: Receiver) {
        let mut teller = Teller::new(self.timings.pause(DELAY));
        let (mut failures, mut retries, mut not_before) = (0, 0, self.clock.now());
        let (mut uneven, mut unled) = (Uneven::default(), None);
        loop {
            let is_own_turn = self.look(&mut teller, failures, &mut uneven, &mut unled);
            let now = self.clock.now();
            let due = teller.due(now);
            if due.is_none() {
                // Another server has delivered it. Old failures must not keep this one from a turn.
                not_before = if 0 < failures { now } else { not_before };
                (failures, retries) = (0, 0);
            }
            let Some(told) = due.filter(|_| is_own_turn && not_before <= now) else {
                task_health::rest(&*self.clock, LOOK).await;
                continue;
            };
            let receiver = receiver.clone();
            let message = Notification::of(&told, &self.name);
            let what = format!("\"{}\" ({})", message.title(), told.condition.id);
            match apart(move || post::send(&receiver, &message)).await {
                Ok(_) => {
                    tracing::info!("told the owner {what}");
                    teller.delivered(told);
                    (failures, retries) = (0, 0);
                }
                Err(why) => {
                    if retries == 0 {
                        announce!(
                            EventId::MessageUndelivered,
                            "{what} is not delivered yet: {why}"
                        );
                    }
                    not_before = self.clock.now() + self.pause_after(&why, retries);
                    retries = retries.saturating_add(1);
                    // A pause that the receiver asks for is for all servers.
                    failures += u32::from(!matches!(why, Undelivered::TooMany(_)));
                }
            }
        }
    }

    /// Shows the teller what holds and what was told. Returns whether this server sends.
    fn look(
        &self,
        teller: &mut Teller,
        failures: u32,
        uneven: &mut Uneven,
        unled: &mut Option<Instant>,
    ) -> bool {
        let now = self.clock.now();
        let boards = match self.outlook.view() {
            ConditionView::Unknown => {
                teller.cannot_look(now);
                return false;
            }
            ConditionView::Waiting(conditions) => {
                teller.look(now, &conditions);
                // What else was told before is not known to be over.
                teller.cannot_look(now);
                return true;
            }
            ConditionView::Boards(boards) => boards,
        };
        if boards.all().is_empty() {
            // It is being filled, and a leader that does that tells the owner what there is to
            // tell.
            let since = *unled.insert(unled.filter(|_| !boards.has_leader()).unwrap_or(now));
            let is_stranded = since + self.timings.pause(UNLED_MAX) <= now;
            teller.look(
                now,
                is_stranded
                    .then(|| conditions::not_taken_in(&self.name, self.clock.wall()))
                    .as_slice(),
            );
            teller.cannot_look(now);
            return is_stranded;
        }
        *unled = None;
        boards.all().iter().filter_map(ReportedBoard::section::<SenderSection>).for_each(
            |sender| {
                teller.merge(sender.ledger);
            },
        );
        boards.publish(&SenderSection { failures, ledger: teller.ledger.clone() });
        let all = boards.all();
        teller.look(now, &conditions::list(&all));
        uneven.look(now, self.timings.pause(DELAY), &without_receiver(&all));
        is_own_turn(&all, |board| {
            Some(board.section::<SenderSection>()?.failures / FAILURES_IN_A_TURN)
        })
    }

    fn pause_after(&self, why: &Undelivered, retries: u32) -> Duration {
        let doubled = self.timings.pause((RETRY_MIN * (1 << retries.min(8))).min(RETRY_MAX));
        let asked = if let Undelivered::TooMany(asked) = why { *asked } else { None };
        doubled.max(asked.unwrap_or_default().min(RETRY_ASKED_MAX))
    }

    /// Calls the heartbeat while all is well, for as long as the process runs.
    pub async fn call_heartbeat(self, url: Secret) {
        let (mut failures, mut not_before) = (0, self.clock.now());
        loop {
            task_health::rest(&*self.clock, LOOK).await;
            let ConditionView::Boards(boards) = self.outlook.view() else { continue };
            boards.publish(&Beats { failures });
            let all = boards.all();
            let rank = |board: &ReportedBoard| {
                Some(board.section::<Beats>()?.failures / FAILURES_IN_A_TURN)
            };
            let is_due = is_own_turn(&all, rank) && not_before <= self.clock.now();
            if !is_due || conditions::list(&all).iter().any(Condition::is_alarm) {
                continue;
            }
            not_before = self.clock.now() + self.timings.pause(HEARTBEAT);
            let url = url.clone();
            match apart(move || post::beat(&url)).await {
                Ok(_) => failures = 0,
                Err(why) if failures == 0 => {
                    announce!(EventId::MessageUndelivered, "the heartbeat is not delivered: {why}");
                    (failures, not_before) = (1, self.clock.now() + self.pause_after(&why, 0));
                }
                Err(_) => failures += 1,
            }
        }
    }
}

/// Warns once of servers that lack a `notify-url` for longer than their start takes.
#[derive(Default)]
struct Uneven {
    since: Option<Instant>,
    was_said: bool,
}

impl Uneven {
    fn look(&mut self, now: Instant, patience: Duration, lacking: &[&str]) {
        if lacking.is_empty() {
            *self = Self::default();
        } else if patience <= now.duration_since(*self.since.get_or_insert(now)) && !self.was_said {
            self.was_said = true;
            let names = lacking.join(", ");
            announce!(
                EventId::MessagesUneven,
                "no notify-url on {names}: no message comes from there"
            );
        }
    }
}

async fn apart(
    call: impl FnOnce() -> Result<Delivered, Undelivered> + Send + 'static,
) -> Result<Delivered, Undelivered> {
    threads::apart("notify", call).await.map_err(|why| Undelivered::Unreached(why.to_string()))?
}
