//! The part of rollouts that runs in the daemon of both servers and workers: it tracks the local
//! node's state and passes jobs to the root unit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::certificates::{self, Validity};
use super::leftovers;
use super::mailbox::{FileMailbox, Mailbox};
use crate::boards::K3sState;
use crate::boards::faults::WorkerFaults;
use crate::boards::neighbours;
use crate::boards::probe::ProbeResults;
use crate::rollout::record::action::RolloutAction;
use crate::rollout::record::job::{BoardState, JobOrder, JobState, JobTask, RootState};
use crate::rollout::record::settings::BoardSettings;
use crate::rollout::record::timeouts::Timeouts;
use crate::rollout::record::window::LocalWindow;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::events::EventId;
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::validity::certificate_time;
use k3s_server_k3s::existing_config::conflicts;
use k3s_server_k3s::pod_memory::report::MemoryReport;
use k3s_server_k3s::service::inventory::BoardInventory;
use k3s_server_k3s::service::runs;
use k3s_server_settings::config::Config;

/// The interval between certificate checks, and between attempts to renew the certificates.
pub(crate) const DAILY: Duration = Duration::from_hours(24);

/// The time that a rollout is given to renew certificates that are about to expire, before the node
/// renews them on its own. Each node adds up to the same time again, derived from its name, so that
/// they do not restart together.
const ALONE_AFTER_SECONDS: u32 = 60 * 60;

/// The interval between restarts of a K3s whose certificates stay invalid.
const REPAIR_INTERVAL: Duration = Duration::from_hours(1);

/// The time that the root unit gets to refresh its facts, and the age up to which they can justify
/// such a restart.
const FACTS_DELAY: Duration = Duration::from_secs(10);
const FACTS_AGE_MAX: Duration = Duration::from_mins(5);

/// The smallest step of the clock, in seconds, after which the facts are refreshed.
const CLOCK_STEP_SECONDS: u64 = 10 * 60;

/// The interval between checks that the package's units and files exist.
const INVENTORY: Duration = Duration::from_secs(20);

/// The interval at which the configuration files and the [`UnitReports`] are read.
const FILES_INTERVAL: Duration = Duration::from_secs(5);

/// What the board's other units and its kernel provide in files. The detection of a dead board
/// needs none of it.
#[derive(Clone)]
struct UnitReports {
    conflicts: Vec<String>,
    reboot_keys: Vec<String>,
    probe: ProbeResults,
    memory: Option<MemoryReport>,
    router: Option<String>,
}

/// The last reading of the [`UnitReports`], with the state of K3s and the job at that time.
struct KnownReports {
    at: Instant,
    k3s: K3sState,
    job: Option<JobState>,
    reports: UnitReports,
}

/// The latest request to the root unit to refresh its facts.
#[derive(Clone, Copy)]
struct FactsRequest {
    at: Instant,
    /// The wall-clock time of the request, in Unix seconds.
    wall: i64,
    /// Whether K3s was ready at the last check since the request.
    was_ready: bool,
}

impl FactsRequest {
    /// Returns whether the clock was set since the request. K3s may have issued certificates with
    /// the previous time, and then never becomes ready.
    fn has_clock_stepped(&self, now: Instant, wall: i64) -> bool {
        let elapsed = now.saturating_duration_since(self.at).as_secs();
        wall.abs_diff(self.wall.saturating_add_unsigned(elapsed)) >= CLOCK_STEP_SECONDS
    }
}

/// The daemon's agent that tracks the local node's state and passes jobs to the root unit.
pub struct BoardAgent {
    env: Env,
    mailbox: Arc<dyn Mailbox>,
    renews: bool,
    facts_requested: Option<FactsRequest>,
    /// The time at which K3s will be restarted outside a rollout, unless its certificates are
    /// renewed first.
    renews_alone: Option<Instant>,
    /// The last restart of K3s because of invalid certificates, until they are valid again.
    repaired: Option<(Instant, Validity)>,
    /// Returns whether a K3s process exists, which is false if the operator has stopped it.
    runs_k3s: fn() -> bool,
    inventory: Option<BoardInventory>,
    /// The time of the last inventory check, and the files that it found missing.
    missing: Option<(Instant, Vec<String>)>,
    config: Option<Config>,
    window: Option<LocalWindow>,
    /// The id of the running job, and the time at which this daemon first saw it.
    running_job: Option<(u64, Instant)>,
    /// The time at which the settings were read, the job that had ended by then, and the settings.
    settings: Option<(Instant, Option<u64>, BoardSettings)>,
    unit_reports: Option<KnownReports>,
    /// Whether the latest facts say that the check of a step should be repeated.
    repeats_check: bool,
}

impl BoardAgent {
    /// Creates an agent. `renews` is whether automatic renewal of K3s' certificates is enabled.
    pub fn new(env: &Env, mailbox: Arc<dyn Mailbox>, renews: bool) -> Self {
        Self {
            env: env.clone(),
            mailbox,
            renews,
            facts_requested: None,
            renews_alone: None,
            repaired: None,
            repeats_check: false,
            config: None,
            window: None,
            running_job: None,
            settings: None,
            unit_reports: None,
            runs_k3s: || {
                let run = run_dir::of_handover().and_then(|it| runs::current(&it).ok());
                run.is_some_and(|id| !id.is_empty())
            },
            inventory: None,
            missing: None,
        }
    }

    /// Creates the agent for this host's daemon.
    pub fn of_host(env: &Env, config: &Config) -> Self {
        let mailbox = FileMailbox::of_daemon();
        let renews = config.boolean("renew-certificates");
        Self {
            inventory: BoardInventory::of_daemon(),
            config: Some(config.clone()),
            window: LocalWindow::of(config, &*env.clock),
            ..Self::new(env, Arc::new(mailbox), renews)
        }
    }

    /// Asks the root unit to refresh its facts daily, whenever K3s has become ready, and every few
    /// minutes while K3s is down, as they may show the cause. The unit then also repeats a check
    /// that has failed, or that follows an upgrade.
    fn refresh_facts(&mut self, k3s: K3sState, now: Instant) {
        let is_ready = k3s == K3sState::Ready;
        let age_max = if self.repeats_check {
            Timeouts::of_process().step / 2
        } else if k3s == K3sState::Down {
            FACTS_AGE_MAX
        } else {
            DAILY
        };

        let wall = certificate_time(self.env.clock.wall());
        if let Some(request) = &mut self.facts_requested {
            let has_become_ready = is_ready && !request.was_ready;
            request.was_ready = is_ready;
            if now < request.at + age_max
                && !has_become_ready
                && !request.has_clock_stepped(now, wall)
            {
                return;
            }
        }

        if let Err(error) = self.mailbox.request_facts() {
            tracing::debug!(%error, "could not request new facts from the root unit");
        }
        self.facts_requested = Some(FactsRequest { at: now, wall, was_ready: is_ready });
    }

    /// Returns the node's current state.
    pub(crate) fn state(&mut self, k3s: K3sState) -> BoardState {
        let now = self.env.clock.now();
        let is_ready = k3s == K3sState::Ready;
        self.refresh_facts(k3s, now);

        let root = self.mailbox.state();
        let lacks_root = root.is_none();
        let RootState { facts, job } = root.unwrap_or_default();
        self.repeats_check = facts.pod_check.as_ref().is_some_and(|it| it.wants_repeat());
        let today = certificate_time(self.env.clock.wall());
        let is_due = facts.certificates_end.is_some_and(|end| certificates::is_due(end, today));
        let wants_renewal = self.renews && is_due && is_ready;
        let is_shutting_down = run_dir::of_handover().is_some_and(|it| runs::is_shutting_down(&it));
        let missing = self.missing(is_ready, now);
        let UnitReports { conflicts, reboot_keys, probe, memory, router } =
            self.unit_reports(k3s, job.as_ref(), now);
        BoardState {
            datastore_problem: None,
            lacks_root,
            missing,
            conflicts,
            reboot_keys,
            probe,
            faults: WorkerFaults::default(),
            router,
            memory,
            settings: if lacks_root { None } else { self.settings(job.as_ref(), now) },
            k3s,
            facts,
            is_job_hung: self.is_hung(job.as_ref(), now),
            window: self.window.as_ref().map(|window| window.state(&*self.env.clock)),
            job,
            wants_renewal,
            is_shutting_down,
        }
    }

    /// Returns the other units' reports. They are read at every call while a job runs, and at once
    /// when a job has ended or the state of K3s has changed.
    fn unit_reports(&mut self, k3s: K3sState, job: Option<&JobState>, now: Instant) -> UnitReports {
        let is_working = job.is_some_and(|job| job.outcome.is_none());
        if let Some(known) = &self.unit_reports
            && !is_working
            && known.k3s == k3s
            && known.job.as_ref() == job
            && now < known.at + Timings::of_process().pause(FILES_INTERVAL)
        {
            return known.reports.clone();
        }

        let is_ready = k3s == K3sState::Ready;
        let reboot_keys = self.config.as_ref().map(|config| leftovers::observe(config, is_ready));
        let conflicts = run_dir::of_handover().map(|it| conflicts::published(&it));
        let previous_router = self.unit_reports.take().and_then(|known| known.reports.router);
        let reports = UnitReports {
            conflicts: conflicts.unwrap_or_default(),
            reboot_keys: reboot_keys.unwrap_or_default(),
            // Like the inventory, the probe exists only beside the package's unit.
            probe: self.inventory.as_ref().map(|_| ProbeResults::read()).unwrap_or_default(),
            memory: MemoryReport::of_daemon(),
            // The kernel may drop the router from its table while nothing is sent there.
            router: neighbours::router_mac().or(previous_router),
        };
        self.unit_reports =
            Some(KnownReports { at: now, k3s, job: job.cloned(), reports: reports.clone() });
        reports
    }

    fn is_hung(&mut self, job: Option<&JobState>, now: Instant) -> bool {
        let Some(job) = job.filter(|job| job.outcome.is_none()) else { return false };

        self.running_job.take_if(|(id, _)| *id != job.id);
        let (_, since) = *self.running_job.get_or_insert((job.id, now));
        now >= since + Timeouts::of_process().job
    }

    /// Returns the shared settings. They are read again at once when a job has ended.
    fn settings(&mut self, job: Option<&JobState>, now: Instant) -> Option<BoardSettings> {
        let config = self.config.as_ref()?;
        let ended = job.filter(|it| it.outcome.is_some()).map(|it| it.id);
        self.settings.take_if(|(at, known, settings)| {
            *known != ended
                || settings.predates_handover()
                || *at + Timings::of_process().pause(FILES_INTERVAL) <= now
        });
        let read = || (now, ended, blocking(|| BoardSettings::read(config)));
        Some(self.settings.get_or_insert_with(read).2.clone())
    }

    /// Returns the missing units and files. Returns none while K3s is not ready, which has its own
    /// condition.
    fn missing(&mut self, is_ready: bool, now: Instant) -> Vec<String> {
        let Some(inventory) = &mut self.inventory else { return Vec::new() };
        if !is_ready {
            inventory.forget();
            self.missing = None;
            return Vec::new();
        }
        self.missing.take_if(|(at, _)| *at + Timings::of_process().pause(INVENTORY) <= now);
        self.missing.get_or_insert_with(|| (now, blocking(|| inventory.missing()))).1.clone()
    }

    /// Passes a job to the root unit. If that fails, the job is still due at the next iteration.
    pub(crate) fn order(&self, order: &JobOrder) {
        match self.mailbox.order(order) {
            Ok(()) => announce!(EventId::RolloutStep, "this node {}", order.task),
            Err(error) => tracing::warn!(%error, "could not pass a rollout job to the root unit"),
        }
    }

    /// Asks the root unit to abort a drain. If that fails, the next iteration retries.
    pub(crate) fn abort(&self, id: u64) {
        if let Err(error) = self.mailbox.abort(id) {
            task_health::failed(format_args!("could not abort a drain: {error}"));
        }
    }

    /// Orders a restart of K3s outside a rollout, unless K3s is stopped. Returns whether it did.
    pub(crate) fn restart_k3s(&self) -> bool {
        if !(self.runs_k3s)() {
            return false;
        }

        let task = JobTask::Act(RolloutAction::RestartK3s);
        self.order(&JobOrder::new(self.env.entropy.next_u64(), task));
        true
    }

    /// Restarts K3s outside a rollout if its certificates expire within days, and at once if they
    /// are invalid, as after a step of the clock. The datastore keeps running.
    pub(crate) fn renew_if_urgent(&mut self, name: &str, state: &BoardState) {
        let today = certificate_time(self.env.clock.wall());
        let is_synchronized = self.env.clock.is_synchronized() == Some(true);

        let validity = certificates::validity(&state.facts, today, is_synchronized);
        if validity == Validity::Valid {
            self.repaired = None;
        }

        if self.renews && matches!(validity, Validity::Expired | Validity::NotYetValid) {
            self.replace_invalid_certificates(state, validity);
        } else if state
            .facts
            .certificates_end
            .is_some_and(|end| certificates::is_urgent(end, today))
        {
            self.renew_after_delay(name, state);
        } else {
            self.renews_alone = None;
        }
    }

    fn replace_invalid_certificates(&mut self, state: &BoardState, validity: Validity) {
        let now = self.env.clock.now();
        let Some(request) = self.facts_requested else { return };

        // The facts may be older than K3s' last start, which has renewed the certificates.
        if now >= request.at + FACTS_AGE_MAX {
            self.facts_requested = None;
            return;
        }

        let has_fresh_facts = now >= request.at + FACTS_DELAY;
        // A clock that was ahead for minutes needs one restart for each of its two steps.
        let may_repeat = self
            .repaired
            .is_none_or(|(at, previous)| previous != validity || now >= at + REPAIR_INTERVAL);
        if has_fresh_facts && may_repeat && state.working().is_none() && (self.runs_k3s)() {
            self.repaired = Some((now, validity));
            self.restart_k3s();
        }
    }

    fn renew_after_delay(&mut self, name: &str, state: &BoardState) {
        let now = self.env.clock.now();
        let seconds = ALONE_AFTER_SECONDS + crc32c::crc32c(name.as_bytes()) % ALONE_AFTER_SECONDS;
        let at = *self.renews_alone.get_or_insert(now + Duration::from_secs(seconds.into()));

        if now >= at && state.wants_renewal && state.working().is_none() {
            self.renews_alone = Some(now + DAILY);
            let task = JobTask::Act(RolloutAction::RenewCertificates);
            self.order(&JobOrder::new(self.env.entropy.next_u64(), task));
        }
    }
}

#[cfg(test)]
#[path = "agent_clock_tests.rs"]
mod clock_tests;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
    use std::time::SystemTime;

    use super::*;
    use crate::rollout::record::job::RootFacts;
    use k3s_server_base::env::host;
    use k3s_server_base::testkit::ManualClock;
    use k3s_server_cluster::pki::validity::RELEASED;

    /// A fake root unit whose certificates expire in a week. It counts the jobs that it receives.
    struct ExpiringCertificates(AtomicU32);

    impl Mailbox for ExpiringCertificates {
        fn state(&self) -> Option<RootState> {
            let certificates_end = Some(RELEASED + 7 * 86_400);
            Some(RootState {
                facts: RootFacts { certificates_end, ..RootFacts::default() },
                job: None,
            })
        }

        fn order(&self, _order: &JobOrder) -> std::io::Result<()> {
            self.0.fetch_add(1, Relaxed);
            Ok(())
        }

        fn request_facts(&self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn k3s_whose_certificates_a_clock_step_has_expired_is_restarted_unless_it_is_stopped() {
        for (runs_k3s, expected) in [((|| true) as fn() -> bool, [0, 1, 1, 2]), (|| false, [0; 4])]
        {
            let (clock, root) =
                (Arc::new(ManualClock::new()), Arc::new(ExpiringCertificates(0.into())));
            let wall = RELEASED.unsigned_abs() + 400 * 86_400;
            clock.set_wall(SystemTime::UNIX_EPOCH + Duration::from_secs(wall));
            let env = Env { clock: Arc::<ManualClock>::clone(&clock), ..host::env() };
            let local = BoardAgent::new(&env, Arc::<ExpiringCertificates>::clone(&root), true);
            let mut local = BoardAgent { runs_k3s, ..local };
            let orders = [5, 10, 3_500, 200].map(|seconds| {
                for _ in 0..seconds {
                    clock.advance(Duration::from_secs(1));
                    let state = local.state(K3sState::Down);
                    local.renew_if_urgent("pi-1", &state);
                }
                root.0.load(Relaxed)
            });
            assert_eq!(orders, expected);
        }
    }

    #[test]
    fn node_renews_outside_a_rollout_after_one_to_two_hours_and_then_daily() {
        for (renews, is_set, expected) in
            [(true, true, [0, 1, 1, 2]), (false, true, [0; 4]), (true, false, [0; 4])]
        {
            let (clock, root) =
                (Arc::new(ManualClock::new()), Arc::new(ExpiringCertificates(0.into())));
            let wall = if is_set { RELEASED.unsigned_abs() + 1 } else { 0 };
            clock.set_wall(SystemTime::UNIX_EPOCH + Duration::from_secs(wall));
            let env = Env { clock: Arc::<ManualClock>::clone(&clock), ..host::env() };
            let mut local =
                BoardAgent::new(&env, Arc::<ExpiringCertificates>::clone(&root), renews);
            let orders = [0, 2, 12, 12].map(|hours| {
                clock.advance(Duration::from_secs(hours * 3_600));
                let state = local.state(K3sState::Ready);
                local.renew_if_urgent("pi-1", &state);
                root.0.load(Relaxed)
            });
            assert_eq!(orders, expected);
        }
    }
}
