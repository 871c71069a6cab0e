//! Checks the local server's hardware, K3s and configuration. `worker_checks` shares the findings
//! that apply to any board.
//!
//! Thresholds have hysteresis: a value must recover by a margin before its condition ends. A value
//! that hovers around a threshold therefore produces one condition rather than many.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::boards::K3sState;
use crate::boards::faults::{self, CLOCKS_DIFFER, RESTARTS, RESTARTS_WITHIN, SupplyFault};
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::history::CardUsage;
use crate::conditions::sections::BoardMeasurements;
use crate::conditions::tracker::{Finding, FindingTracker};
use k3s_server_base::events::{EventId, FAILING_CARD_REMEDY};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{micros, size, span, to_the_minute};
use k3s_server_base::limits::nearly_full_below;
use k3s_server_base::types::Damage;
use k3s_server_host::undervoltage;

/// The number of recent minutes over which a card's latency is evaluated.
pub(crate) const PACE_MINUTES: u64 = 10;
/// The average fsync latency from which a card counts as slow, given at least [`SLOW_FSYNCS_MIN`]
/// samples.
const SLOW_MICROS: u64 = 200_000;
const SLOW_FSYNCS_MIN: u64 = 20;
/// The fsync latency above which the card counts as stalled. An occasional stall is normal, but
/// stalls in [`PAUSED_MINUTES`] different minutes are not.
const PAUSE_MICROS: u64 = 2_048_000;
const PAUSED_MINUTES: usize = 3;
/// The time after which an unfinished fsync counts as stuck.
const STUCK_FSYNC: Duration = Duration::from_secs(10);

/// The time for which K3s may be down before the notice becomes a warning.
pub(crate) const K3S_DOWN: Duration = Duration::from_secs(30);
pub(crate) const K3S_STARTING: Duration = Duration::from_mins(5);

/// The grace period for a clock difference: the other servers' reports may be stale after this
/// process has stalled.
const CLOCK_GRACE_PERIOD: Duration = Duration::from_secs(30);

pub(crate) const K3S_REMEDY: &str = "run `journalctl -u 'k3s*' -e` on that node to see why";

const CONFIGURATION_REMEDY: &str = "fix the errors that `k3s-server check` reports on that board, then \
     run `systemctl restart k3s-server` there";

/// The fix for a full SD card.
pub(crate) const FREE_SPACE_REMEDY: &str = "free space on that card: `k3s-server quarantine list` there shows old data that \
     `k3s-server quarantine delete NAME` removes, `k3s crictl rmi --prune` deletes unused images, \
     `k3s-server volume forget --all` deletes old copies of volumes, \
     and `du -xh -d 3 /var` shows what else uses space; if `db-dir` is on another disk, free \
     space there instead";

/// The state of the local server at the time of one check.
#[derive(Clone, Debug, Default)]
pub(crate) struct BoardFacts {
    pub(crate) name: String,
    pub(crate) wall: i64,
    pub(crate) measurements: BoardMeasurements,
    /// Whether the card is so full that only deletes are accepted.
    pub(crate) is_full: bool,
    /// The time for which the current fsync has been running.
    pub(crate) stalled: Duration,
    /// The card's statistics for each of the last [`PACE_MINUTES`] minutes.
    pub(crate) minutes: Vec<CardUsage>,
    pub(crate) damage: Damage,
    /// Whether no other server has the data.
    pub(crate) is_only_server: bool,
    /// The card's own end-of-life warning, if it reports one.
    pub(crate) worn: Option<String>,
    pub(crate) supply: Option<SupplyFault>,
    pub(crate) k3s: Option<K3sState>,
    /// The number of K3s restarts within [`RESTARTS_WITHIN`].
    pub(crate) k3s_restarts: usize,
    pub(crate) is_clock_unset: bool,
    /// The time on each other reachable server, and whether its clock is synchronized with a time
    /// server.
    pub(crate) clocks: Vec<(i64, bool)>,
    /// Whether the clock differs from the synchronized clock of a worker.
    pub(crate) differs_from_worker: bool,
    /// The description of a broken link to a peer, and the suggested fix.
    pub(crate) link: Option<(String, &'static str)>,
    /// The logged error events that are still unresolved.
    pub(crate) errors: Vec<EventId>,
    /// The configuration keys that the server ignores because their values are invalid.
    pub(crate) unread: Vec<&'static str>,
    /// See [`crate::conditions::io_checks::SlowFacts::refuses_at`].
    pub(crate) refuses_at: Option<SocketAddr>,
}

/// Returns the local server's problems. `before` holds the previous findings, for hysteresis.
pub(crate) fn evaluate(facts: &BoardFacts, before: &FindingTracker, now: Instant) -> Vec<Finding> {
    let was_active = |kind| before.open(kind).is_some();
    let link = facts.link.clone();
    let found = [
        free_space(facts, was_active(Kind::CardFull)),
        latency(facts, was_active(Kind::CardSlow)),
        damage(facts),
        facts.supply.map(|fault| under_voltage(&facts.name, fault)),
        heat(facts, was_active(Kind::TooHot)),
        k3s(facts, before, now),
        k3s_restarts(facts),
        clock(facts),
        renewal(facts),
        configuration(facts),
        address(facts),
        link.map(|(sentence, remedy)| Finding::new(Kind::LinkBroken, sentence, remedy)),
    ];
    let here = |finding| Finding { board: Some(facts.name.clone()), ..finding };
    found.into_iter().flatten().map(here).collect()
}

fn free_space(
    BoardFacts { name, measurements, is_full, .. }: &BoardFacts,
    was_active: bool,
) -> Option<Finding> {
    let remedy = FREE_SPACE_REMEDY;
    if *is_full {
        let sentence = format!("The card of {name} is full");
        return Some(Finding::new(Kind::CardFull, sentence, remedy).with(Severity::Critical));
    }

    let (free, total) = measurements.free_bytes.zip(measurements.total_bytes)?;
    let limit = nearly_full_below(total);
    let hysteresis = if was_active { limit / 4 } else { 0 };
    if free >= limit + hysteresis {
        return None;
    }

    let sentence =
        format!("The card of {name} is nearly full: {} of {} free", size(free), size(total));
    Some(Finding::new(Kind::CardFull, sentence, remedy))
}

fn latency(
    BoardFacts { name, stalled, minutes, .. }: &BoardFacts,
    was_active: bool,
) -> Option<Finding> {
    let all = CardUsage::sum(minutes);
    let paused = minutes.iter().filter(|minute| PAUSE_MICROS < minute.slowest_micros).count();
    let (slow, pauses) =
        if was_active { (SLOW_MICROS / 2, 1) } else { (SLOW_MICROS, PAUSED_MINUTES) };
    let how = if *stalled >= STUCK_FSYNC {
        format!("an fsync has been stuck for over {}", span(STUCK_FSYNC.as_secs()))
    } else if all.fsyncs >= SLOW_FSYNCS_MIN && slow <= all.average_micros() {
        format!("an fsync takes {} on average", micros(all.average_micros()))
    } else if pauses <= paused {
        format!("it stalled for several seconds in {paused} of the last {PACE_MINUTES} minutes")
    } else {
        return None;
    };
    let remedy = "check for a pod that writes heavily, and for `mmc` errors in `journalctl -k`; if you \
         find neither, replace the card with a class A2 card or an SSD";
    Some(Finding::new(Kind::CardSlow, format!("The card of {name} is slow: {how}"), remedy))
}

fn damage(BoardFacts { name, damage, worn, is_only_server, .. }: &BoardFacts) -> Option<Finding> {
    let sentence = match damage.locations {
        0 => return worn.as_ref().map(|wear| worn_card(name, wear)),
        1 => format!("The card of {name} has corrupt data in 1 location"),
        count => format!("The card of {name} has corrupt data in {count} locations"),
    };

    let mut steps = Vec::new();
    // A new backup would read the damaged blocks, and stop the server again.
    if damage.has_stopped_server && *is_only_server {
        steps.push(
            "if the disk was only disconnected, wait 15 minutes: this ends if its data is intact"
                .to_owned(),
        );
        steps.push(format!(
            "on {name}, find the newest backup with `k3s-server etcd-snapshot list`"
        ));
        steps.push(format!(
            "on {name}, run `k3s-server restore BACKUP` with that file, which loses the later \
             changes; this ends the condition, but the card still needs the next step"
        ));
    }
    steps.push(FAILING_CARD_REMEDY.to_owned());
    let fix = fix_steps::numbered(steps);
    Some(Finding::new(Kind::CardDamaged, sentence, &fix).with(Severity::Critical))
}

pub(crate) fn worn_card(name: &str, wear: &str) -> Finding {
    let sentence = format!("The card of {name} is worn out: {wear}");
    Finding::new(Kind::CardDamaged, sentence, FAILING_CARD_REMEDY)
}

pub(crate) fn under_voltage(name: &str, fault: SupplyFault) -> Finding {
    let when = match fault {
        SupplyFault::Now => "is too low",
        SupplyFault::Recently => "was too low within the last hour",
    };
    let sentence = format!("The power supply voltage of {name} {when}");
    Finding::new(Kind::UnderVoltage, sentence, undervoltage::REMEDY)
}

fn heat(BoardFacts { name, measurements, .. }: &BoardFacts, was_active: bool) -> Option<Finding> {
    let celsius = measurements.celsius.filter(|celsius| faults::is_hot(*celsius, was_active))?;
    Some(too_hot(name, celsius))
}

pub(crate) fn too_hot(name: &str, celsius: i32) -> Finding {
    let sentence = format!("The CPU of {name} is hot enough to be throttled: {celsius} °C");
    let remedy = "add a heat sink or a fan to that board, and improve its ventilation";
    Finding::new(Kind::TooHot, sentence, remedy)
}

fn k3s(
    BoardFacts { name, k3s, .. }: &BoardFacts,
    before: &FindingTracker,
    now: Instant,
) -> Option<Finding> {
    let (how, allowed) = match (*k3s)? {
        K3sState::Absent | K3sState::Ready => return None,
        K3sState::Down => ("is stopped or does not respond", K3S_DOWN),
        K3sState::Starting => ("is starting, but is not ready", K3S_STARTING),
    };
    let is_late = before.open(Kind::K3sNotReady).is_some_and(|open| {
        open.severity != Severity::Notice || allowed <= now.saturating_duration_since(open.began)
    });
    let finding = Finding::new(Kind::K3sNotReady, format!("K3s on {name} {how}"), K3S_REMEDY);
    Some(finding.with(if is_late { Severity::Warning } else { Severity::Notice }))
}

fn k3s_restarts(BoardFacts { name, k3s_restarts, .. }: &BoardFacts) -> Option<Finding> {
    if *k3s_restarts >= RESTARTS { Some(crash_loop(name, *k3s_restarts)) } else { None }
}

pub(crate) fn crash_loop(name: &str, restarts: usize) -> Finding {
    let within = span(RESTARTS_WITHIN.as_secs());
    let sentence = format!("K3s on {name} has restarted {restarts} times in {within}");
    Finding::new(Kind::K3sRestarting, sentence, K3S_REMEDY)
}

/// Checks the local clock. A clock that is synchronized with a time server is trusted. Any other
/// clock is wrong if it disagrees with a synchronized clock or with most other servers.
fn clock(facts: &BoardFacts) -> Option<Finding> {
    let BoardFacts { name, wall, clocks, .. } = facts;
    if facts.is_clock_unset {
        return Some(unset_clock(name, *wall));
    }

    let differing = || clocks.iter().filter(|(other, _)| other.abs_diff(*wall) > CLOCKS_DIFFER);
    let is_outvoted = facts.differs_from_worker
        || differing().any(|(_, is_synchronized)| *is_synchronized)
        || 2 * differing().count() > clocks.len();
    if !is_outvoted || facts.measurements.is_synchronized {
        return None;
    }

    let sentence = format!("The clock of {name} differs from the other boards' clocks");
    let finding = Finding::new(Kind::ClockWrong, sentence, &time_server_fix(name));
    Some(Finding { grace_period: CLOCK_GRACE_PERIOD, ..finding })
}

pub(crate) fn unset_clock(name: &str, wall: i64) -> Finding {
    let time = to_the_minute(wall);
    let day = time.split(' ').next().unwrap_or_default();
    let sentence = format!("The clock of {name} is not set: it shows {day}");
    Finding::new(Kind::ClockWrong, sentence, &time_server_fix(name))
}

/// Returns the fix for a wrong clock. Its command works with timesyncd, with chrony and without any
/// time service.
pub(crate) fn time_server_fix(name: &str) -> String {
    format!(
        "make sure that {name} runs a time service, and can reach a time server; `timedatectl` \
         there shows whether its clock is synchronized"
    )
}

fn renewal(BoardFacts { name, errors, .. }: &BoardFacts) -> Option<Finding> {
    let sentence = format!("{name} cannot renew the datastore's certificates");
    let remedy = "`journalctl -u k3s-server -p err` on that server names the file and the problem; free \
         space or correct the file's owner, and run `systemctl restart k3s-server` there";
    errors
        .contains(&EventId::CertificateProblem)
        .then(|| Finding::new(Kind::RenewalFailed, sentence, remedy))
}

/// Reports configuration errors by key name only, because the error text may quote a secret.
fn configuration(BoardFacts { name, errors, unread, .. }: &BoardFacts) -> Option<Finding> {
    if !unread.is_empty() {
        return Some(ignored_settings(name, &unread.join(", ")));
    }
    if !errors.contains(&EventId::ConfigurationError) {
        return None;
    }

    let sentence = format!("The configuration of {name} was changed and now has errors");
    Some(Finding::new(Kind::ConfigurationWrong, sentence, CONFIGURATION_REMEDY))
}

pub(crate) fn ignored_settings(name: &str, keys: &str) -> Finding {
    let sentence = format!("{name} is ignoring invalid settings: {keys}");
    Finding::new(Kind::ConfigurationWrong, sentence, CONFIGURATION_REMEDY)
}

fn address(BoardFacts { name, refuses_at, .. }: &BoardFacts) -> Option<Finding> {
    let sentence = format!(
        "{name} holds the cluster address, but its K3s refuses connections at {}",
        (*refuses_at)?
    );
    let remedy = "remove `bind-address` from the configuration of every server, then run `k3s-server restart`";
    Some(Finding::new(Kind::AddressUnusable, sentence, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::{WALL, minute_with};

    type Change = fn(&mut BoardFacts);

    /// Applies each change to a healthy server and runs the checks, `seconds` apart. Returns the
    /// conditions after each run.
    fn run_checks(seconds: u64, changes: &[Change]) -> Vec<String> {
        let mut tracker = FindingTracker::default();
        let mut now = Instant::now();
        let measurements =
            BoardMeasurements { total_bytes: Some(30 << 30), ..BoardMeasurements::default() };
        let mut facts = BoardFacts {
            name: "pi-1".to_owned(),
            wall: WALL,
            measurements,
            ..BoardFacts::default()
        };
        let run_check = |change: &Change| {
            change(&mut facts);
            now += Duration::from_secs(seconds);
            let found = evaluate(&facts, &tracker, now);
            let conditions = tracker.update(found, now, WALL);
            assert!(conditions.iter().all(|one| one.sentence.contains("pi-1")), "{conditions:?}");
            conditions.iter().map(|one| format!("{} {}", one.severity.word(), one.id)).collect()
        };
        changes.iter().map(run_check).collect()
    }

    #[test]
    fn value_hovering_around_a_threshold_is_one_condition() {
        let free_space: [Change; 5] = [
            |facts| facts.measurements.free_bytes = Some(3 << 30),
            |facts| facts.measurements.free_bytes = Some((3 << 30) - 1),
            |facts| facts.measurements.free_bytes = Some(3_500 << 20),
            |facts| facts.is_full = true,
            |facts| (facts.is_full, facts.measurements.free_bytes) = (false, Some(4 << 30)),
        ];
        let full = "warning card-full";
        assert_eq!(run_checks(1, &free_space), ["", full, full, "critical card-full", ""]);

        let heat: [Change; 4] = [
            |facts| facts.measurements.celsius = Some(79),
            |facts| facts.measurements.celsius = Some(80),
            |facts| facts.measurements.celsius = Some(75),
            |facts| facts.measurements.celsius = Some(74),
        ];
        assert_eq!(run_checks(1, &heat), ["", "warning too-hot", "warning too-hot", ""]);
    }

    #[test]
    fn occasional_stall_does_not_make_a_card_slow() {
        let latency: [Change; 8] = [
            |facts| facts.minutes = vec![minute_with(600, 5_000_000); 2],
            |facts| facts.minutes = vec![minute_with(600, 5_000_000); 3],
            |facts| facts.minutes.truncate(1),
            |facts| facts.minutes = vec![minute_with(600, 0)],
            |facts| facts.minutes = vec![minute_with(1, 1_000_000); 9],
            |facts| facts.minutes = vec![minute_with(1, 1_000_000); 10],
            |facts| facts.minutes.clear(),
            |facts| facts.stalled = STUCK_FSYNC,
        ];
        let slow = "warning card-slow";
        assert_eq!(run_checks(1, &latency), ["", slow, slow, "", "", slow, "", slow]);
    }

    #[test]
    fn k3s_has_a_startup_grace_period_and_its_warning_lasts_until_it_is_ready() {
        let down: Change = |facts| facts.k3s = Some(K3sState::Down);
        let starting: Change = |facts| facts.k3s = Some(K3sState::Starting);
        let ready: Change = |facts| facts.k3s = Some(K3sState::Ready);
        let absent: Change = |facts| facts.k3s = Some(K3sState::Absent);
        let notice = "notice k3s-not-ready";
        let warning = "warning k3s-not-ready";
        assert_eq!(run_checks(100, &[absent, down, starting, ready]), ["", notice, notice, ""]);
        assert_eq!(run_checks(150, &[starting; 3]), [notice, notice, warning]);
        assert_eq!(run_checks(30, &[down, down, starting, ready]), [notice, warning, warning, ""]);
    }

    #[test]
    fn only_the_server_with_the_wrong_clock_is_reported() {
        const OFF: i64 = WALL + 3_600;
        let cases: [(Change, bool); 7] = [
            (|facts| facts.differs_from_worker = true, true),
            (|facts| facts.is_clock_unset = true, true),
            (|facts| facts.clocks = vec![(WALL - 60, true)], false),
            (|facts| facts.clocks = vec![(OFF, false), (WALL, false)], false),
            (|facts| facts.clocks = vec![(OFF, true), (WALL, false)], true),
            (|facts| facts.clocks = vec![(OFF, false); 2], true),
            (
                |facts| {
                    (facts.clocks, facts.measurements.is_synchronized) = (vec![(OFF, false)], true)
                },
                false,
            ),
        ];
        for (at, (change, is_wrong)) in cases.into_iter().enumerate() {
            let expected = if is_wrong { "warning clock-wrong" } else { "" };
            assert_eq!(run_checks(30, &[change; 2])[1], expected, "case {at}");
        }
    }

    #[test]
    fn each_other_fault_has_its_condition() {
        let cases: [(Change, &str); 6] = [
            (|facts| facts.damage.locations = 2, "critical card-damaged"),
            (|facts| facts.worn = Some("used up".to_owned()), "warning card-damaged"),
            (|facts| facts.supply = Some(SupplyFault::Now), "warning under-voltage"),
            (|facts| facts.k3s_restarts = 2, ""),
            (|facts| facts.k3s_restarts = 3, "warning k3s-restarting"),
            (|facts| facts.link = Some(("pi-1 to pi-2".to_owned(), "")), "warning link-broken"),
        ];
        for (change, expected) in cases {
            assert_eq!(run_checks(1, &[change]), [expected]);
        }
    }

    #[test]
    fn every_persistent_error_event_has_a_condition() {
        use EventId as E;
        // The conditions for these events are derived from the server's state, not from the log.
        let by_state = [
            (E::DiskFull, Kind::CardFull),
            (E::StateDamaged, Kind::CardDamaged),
            (E::Quarantined, Kind::DataSetAside),
            (E::MajorityForgot, Kind::NoQuorum),
            (E::SplitCluster, Kind::SplitCluster),
        ];
        let lasting =
            E::ALL.iter().filter(|event| k3s_server_base::events::trouble::is_state(**event));
        for event in lasting.filter(|event| by_state.iter().all(|(known, _)| known != *event)) {
            let facts = BoardFacts { errors: vec![*event], ..BoardFacts::default() };
            assert!(renewal(&facts).or(configuration(&facts)).is_some(), "{event:?}");
        }
    }
}
