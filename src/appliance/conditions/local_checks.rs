//! Decides what is wrong with this board. A limit that was crossed has to be left by a margin, so
//! a value that hovers around it is one condition and not many.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use k3s_server_base::events::EventId;
use k3s_server_base::hardware::THROTTLING_CELSIUS;

use super::condition::{Kind, Severity};
use super::formatting::{micros, size, span, to_the_minute};
use super::history::Usage;
use super::sections::BoardMeasurements;
use super::tracker::{Finding, Tracker};
use crate::boards::K3sState;
use k3s_server_host::undervoltage;

/// A card is nearly full below a tenth of its size, or below this if that is less. The kubelet
/// evicts pods at a twentieth.
const ROOM_BYTES: u64 = 4 << 30;

/// The minutes by which a card's pace is judged.
pub(super) const PACE_MINUTES: u64 = 10;
/// An average fsync of a slow card, and how many it takes to tell.
const SLOW_MICROS: u64 = 200_000;
const SLOW_FSYNCS_MIN: u64 = 20;
/// An fsync above this is a pause. One now and then is normal; so many minutes with one are not.
const PAUSE_MICROS: u64 = 2_048_000;
const PAUSED_MINUTES: usize = 3;
/// An fsync that has not returned after this hangs.
const HANGS: Duration = Duration::from_secs(10);

/// A hot processor has to cool by so many degrees.
const COOLING: f64 = 5.0;

/// Under-voltage is a condition for so many seconds after a dip: a weak supply dips under load.
const DIP_SECONDS: u64 = 3_600;

/// K3s may be down, and may start, for so long before that is a warning.
pub(super) const K3S_DOWN: Duration = Duration::from_secs(30);
pub(super) const K3S_STARTING: Duration = Duration::from_secs(300);
/// So many restarts within [`RESTARTS_WITHIN`] are a loop.
const RESTARTS: usize = 3;
/// See [`RESTARTS`].
pub(super) const RESTARTS_WITHIN: Duration = Duration::from_secs(900);

/// Clocks differ from so many seconds on. Well above the age of another board's [`BoardMeasurements`].
const CLOCKS_DIFFER: u64 = 120;
/// The others' reports may be old when this process has stood still.
const CLOCK_PATIENCE: Duration = Duration::from_secs(30);

pub(super) const K3S_REMEDY: &str = "run `journalctl -u 'k3s*' -e` on that board, which shows why";

/// What is known of this board at one look.
#[derive(Clone, Debug, Default)]
pub(super) struct BoardFacts {
    pub(super) name: String,
    pub(super) wall: i64,
    pub(super) vitals: BoardMeasurements,
    /// The card has room for deletes only.
    pub(super) is_full: bool,
    /// How long the running fsync has taken.
    pub(super) stalled: Duration,
    /// The last [`PACE_MINUTES`].
    pub(super) minutes: Vec<Usage>,
    /// Places that the last check of the card found damaged.
    pub(super) damaged: u64,
    /// What the card says of the end of its life.
    pub(super) worn: Option<String>,
    pub(super) is_voltage_low: bool,
    pub(super) last_dip: Option<i64>,
    pub(super) k3s: Option<K3sState>,
    /// Within [`RESTARTS_WITHIN`].
    pub(super) k3s_restarts: usize,
    pub(super) is_clock_unset: bool,
    /// Of the other boards that answer: the time, and whether it is a time server's.
    pub(super) clocks: Vec<(i64, bool)>,
    pub(super) backup_trouble: Option<String>,
    /// A broken link in words, and its remedy.
    pub(super) link: Option<(String, &'static str)>,
    /// The errors of the journal that still hold.
    pub(super) errors: Vec<EventId>,
    /// The keys of its configuration that it runs without.
    pub(super) unread: Vec<&'static str>,
    /// See [`super::io_checks::SlowFacts::refuses_at`].
    pub(super) refuses_at: Option<SocketAddr>,
}

/// What is wrong, given what was at the last look.
pub(super) fn judge(facts: &BoardFacts, before: &Tracker, now: Instant) -> Vec<Finding> {
    let was = |kind| before.open(kind).is_some();
    let link = facts.link.clone();
    let found = [
        room(facts, was(Kind::CardFull)),
        pace(facts, was(Kind::CardSlow)),
        damage(facts),
        voltage(facts),
        heat(facts, was(Kind::TooHot)),
        k3s(facts, before, now),
        k3s_restarts(facts),
        clock(facts),
        backup(facts),
        renewal(facts),
        configuration(facts),
        address(facts),
        link.map(|(sentence, remedy)| Finding::new(Kind::LinkBroken, sentence, remedy)),
    ];
    let here = |finding| Finding { board: Some(facts.name.clone()), ..finding };
    found.into_iter().flatten().map(here).collect()
}

fn room(BoardFacts { name, vitals, is_full, .. }: &BoardFacts, was: bool) -> Option<Finding> {
    let remedy = super::resets::ROOM_REMEDY;
    if *is_full {
        let sentence = format!("The card of {name} is full");
        return Some(Finding::new(Kind::CardFull, sentence, remedy).with(Severity::Critical));
    }
    let (free, total) = vitals.free_bytes.zip(vitals.total_bytes)?;
    let limit = (total / 10).min(ROOM_BYTES);
    (free < if was { limit + limit / 4 } else { limit }).then(|| {
        let (free, total) = (size(free), size(total));
        let sentence = format!("The card of {name} is nearly full: {free} of {total} are free");
        Finding::new(Kind::CardFull, sentence, remedy)
    })
}

fn pace(BoardFacts { name, stalled, minutes, .. }: &BoardFacts, was: bool) -> Option<Finding> {
    let all = Usage::sum(minutes);
    let paused = minutes.iter().filter(|minute| PAUSE_MICROS < minute.slowest_micros).count();
    let (slow, pauses) = if was { (SLOW_MICROS / 2, 1) } else { (SLOW_MICROS, PAUSED_MINUTES) };
    let how = if HANGS <= *stalled {
        format!("an fsync has not returned for over {}", span(HANGS.as_secs()))
    } else if SLOW_FSYNCS_MIN <= all.fsyncs && slow <= all.average_micros() {
        format!("an fsync takes {} on average", micros(all.average_micros()))
    } else if pauses <= paused {
        format!("it paused for seconds in {paused} of the last {PACE_MINUTES} minutes")
    } else {
        return None;
    };
    let remedy = "look for a pod that writes much, and for `mmc` errors in `journalctl -k`; if \
                  there is neither, replace the card with one of class A2, or with an SSD";
    Some(Finding::new(Kind::CardSlow, format!("The card of {name} is slow: {how}"), remedy))
}

fn damage(BoardFacts { name, damaged, worn, .. }: &BoardFacts) -> Option<Finding> {
    let remedy = "make a backup with `k3s-server etcd-snapshot save`, then replace that card";
    let (sentence, severity) = match (damaged, worn) {
        (0, None) => return None,
        (0, Some(worn)) => (format!("The card of {name} is worn out: {worn}"), Severity::Warning),
        (1, _) => (format!("The card of {name} is damaged in 1 place"), Severity::Critical),
        _ => (format!("The card of {name} is damaged in {damaged} places"), Severity::Critical),
    };
    Some(Finding::new(Kind::CardDamaged, sentence, remedy).with(severity))
}

fn voltage(
    BoardFacts { name, wall, is_voltage_low, last_dip, .. }: &BoardFacts,
) -> Option<Finding> {
    let when = if *is_voltage_low {
        "is too low"
    } else if last_dip.is_some_and(|dip| dip.abs_diff(*wall) < DIP_SECONDS) {
        "was too low within the last hour"
    } else {
        return None;
    };
    let sentence = format!("The supply voltage of {name} {when}");
    Some(Finding::new(Kind::UnderVoltage, sentence, undervoltage::REMEDY))
}

fn heat(BoardFacts { name, vitals, .. }: &BoardFacts, was: bool) -> Option<Finding> {
    let limit = if was { THROTTLING_CELSIUS - COOLING } else { THROTTLING_CELSIUS };
    let celsius = vitals.celsius.filter(|celsius| limit <= f64::from(*celsius))?;
    let sentence = format!("{name} is too hot for its full speed: {celsius} °C");
    let remedy = "give that board a heat sink or a fan, and room for air";
    Some(Finding::new(Kind::TooHot, sentence, remedy))
}

fn k3s(
    BoardFacts { name, k3s, .. }: &BoardFacts,
    before: &Tracker,
    now: Instant,
) -> Option<Finding> {
    let (how, allowed) = match (*k3s)? {
        K3sState::Absent | K3sState::Ready => return None,
        K3sState::Down => ("does not run", K3S_DOWN),
        K3sState::Starting => ("has started, and is not ready", K3S_STARTING),
    };
    let is_late = before.open(Kind::K3sNotReady).is_some_and(|open| {
        open.severity != Severity::Notice || allowed <= now.saturating_duration_since(open.began)
    });
    let finding = Finding::new(Kind::K3sNotReady, format!("K3s on {name} {how}"), K3S_REMEDY);
    Some(finding.with(if is_late { Severity::Warning } else { Severity::Notice }))
}

fn k3s_restarts(BoardFacts { name, k3s_restarts, .. }: &BoardFacts) -> Option<Finding> {
    (RESTARTS <= *k3s_restarts).then(|| {
        let within = span(RESTARTS_WITHIN.as_secs());
        let sentence = format!("K3s on {name} has restarted {k3s_restarts} times in {within}");
        Finding::new(Kind::K3sRestarting, sentence, K3S_REMEDY)
    })
}

/// A clock that follows a time server is right. Another one is wrong if it differs from such a
/// clock, or from most of the others.
fn clock(
    BoardFacts { name, wall, vitals, is_clock_unset, clocks, .. }: &BoardFacts,
) -> Option<Finding> {
    let differing = || clocks.iter().filter(|(other, _)| CLOCKS_DIFFER < other.abs_diff(*wall));
    let is_outvoted = differing().any(|(_, is_synchronized)| *is_synchronized)
        || clocks.len() < 2 * differing().count();
    let (sentence, patience) = if *is_clock_unset {
        let day = to_the_minute(wall - wall.rem_euclid(86_400));
        let day = day.split(' ').next().unwrap_or_default();
        (format!("The clock of {name} is not set: it shows {day}"), Duration::ZERO)
    } else if is_outvoted && !vitals.is_synchronized {
        (format!("The clock of {name} differs from those of the other boards"), CLOCK_PATIENCE)
    } else {
        return None;
    };
    let remedy = "let that board reach a time server; `timedatectl timesync-status` shows which \
                  one it asks";
    Some(Finding { patience, ..Finding::new(Kind::ClockWrong, sentence, remedy) })
}

fn renewal(BoardFacts { name, errors, .. }: &BoardFacts) -> Option<Finding> {
    let sentence = format!("{name} cannot renew the datastore's certificates");
    let remedy = EventId::CertificateProblem.remedy().unwrap_or_default();
    errors
        .contains(&EventId::CertificateProblem)
        .then(|| Finding::new(Kind::RenewalFailed, sentence, remedy))
}

/// The mistakes themselves may quote a secret.
fn configuration(BoardFacts { name, errors, unread, .. }: &BoardFacts) -> Option<Finding> {
    let sentence = if !unread.is_empty() {
        format!("{name} runs without {}, which it cannot read", unread.join(", "))
    } else if errors.contains(&EventId::ConfigurationError) {
        format!("The configuration of {name} has errors since it was changed")
    } else {
        return None;
    };
    let remedy = "correct what `k3s-server check` names on that board, then run `systemctl restart k3s-server` there";
    Some(Finding::new(Kind::ConfigurationWrong, sentence, remedy))
}

fn address(BoardFacts { name, refuses_at, .. }: &BoardFacts) -> Option<Finding> {
    let sentence =
        format!("{name} holds the cluster's address, and its K3s refuses at {}", (*refuses_at)?);
    let remedy = "remove `bind-address` from the configuration of every server, then run `k3s-server restart`";
    Some(Finding::new(Kind::AddressUnusable, sentence, remedy))
}

fn backup(BoardFacts { name, backup_trouble, .. }: &BoardFacts) -> Option<Finding> {
    let sentence = format!("The last backup on {name} failed: {}", backup_trouble.as_ref()?);
    let remedy =
        "remove the cause that is named; `k3s-server etcd-snapshot save` tries again at once";
    Some(Finding::new(Kind::BackupFailed, sentence, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::{WALL, minute_with};

    type Change = fn(&mut BoardFacts);

    /// Looks at a healthy board after each change, `seconds` apart. What each look found.
    fn looks(seconds: u64, changes: &[Change]) -> Vec<String> {
        let (mut tracker, mut now) = (Tracker::default(), Instant::now());
        let vitals =
            BoardMeasurements { total_bytes: Some(30 << 30), ..BoardMeasurements::default() };
        let mut facts =
            BoardFacts { name: "pi-1".to_owned(), wall: WALL, vitals, ..BoardFacts::default() };
        let look = |change: &Change| {
            change(&mut facts);
            now += Duration::from_secs(seconds);
            let found = judge(&facts, &tracker, now);
            let conditions = tracker.update(found, now, WALL);
            assert!(conditions.iter().all(|one| one.sentence.contains("pi-1")), "{conditions:?}");
            conditions.iter().map(|one| format!("{} {}", one.severity.word(), one.id)).collect()
        };
        changes.iter().map(look).collect()
    }

    #[test]
    fn values_around_a_limit_are_one_condition() {
        let room: [Change; 5] = [
            |facts| facts.vitals.free_bytes = Some(3 << 30),
            |facts| facts.vitals.free_bytes = Some((3 << 30) - 1),
            |facts| facts.vitals.free_bytes = Some(3_500 << 20),
            |facts| facts.is_full = true,
            |facts| (facts.is_full, facts.vitals.free_bytes) = (false, Some(4 << 30)),
        ];
        let full = "warning card-full";
        assert_eq!(looks(1, &room), ["", full, full, "critical card-full", ""]);

        let heat: [Change; 4] = [
            |facts| facts.vitals.celsius = Some(79),
            |facts| facts.vitals.celsius = Some(80),
            |facts| facts.vitals.celsius = Some(75),
            |facts| facts.vitals.celsius = Some(74),
        ];
        assert_eq!(looks(1, &heat), ["", "warning too-hot", "warning too-hot", ""]);
    }

    #[test]
    fn a_pause_now_and_then_is_no_slow_card() {
        let pace: [Change; 8] = [
            |facts| facts.minutes = vec![minute_with(600, 5_000_000); 2],
            |facts| facts.minutes = vec![minute_with(600, 5_000_000); 3],
            |facts| facts.minutes.truncate(1),
            |facts| facts.minutes = vec![minute_with(600, 0)],
            |facts| facts.minutes = vec![minute_with(1, 1_000_000); 9],
            |facts| facts.minutes = vec![minute_with(1, 1_000_000); 10],
            |facts| facts.minutes.clear(),
            |facts| facts.stalled = HANGS,
        ];
        let slow = "warning card-slow";
        assert_eq!(looks(1, &pace), ["", slow, slow, "", "", slow, "", slow]);
    }

    #[test]
    fn k3s_has_time_to_start_and_a_warning_stays_one_until_it_is_ready() {
        let down: Change = |facts| facts.k3s = Some(K3sState::Down);
        let starting: Change = |facts| facts.k3s = Some(K3sState::Starting);
        let ready: Change = |facts| facts.k3s = Some(K3sState::Ready);
        let absent: Change = |facts| facts.k3s = Some(K3sState::Absent);
        let (notice, warning) = ("notice k3s-not-ready", "warning k3s-not-ready");
        assert_eq!(looks(100, &[absent, down, starting, ready]), ["", notice, notice, ""]);
        assert_eq!(looks(150, &[starting; 3]), [notice, notice, warning]);
        assert_eq!(looks(30, &[down, down, starting, ready]), [notice, warning, warning, ""]);
    }

    #[test]
    fn the_clock_that_is_wrong_is_the_one_that_is_named() {
        const OFF: i64 = WALL + 3_600;
        let cases: [(Change, bool); 6] = [
            (|facts| facts.is_clock_unset = true, true),
            (|facts| facts.clocks = vec![(WALL - 60, true)], false),
            (|facts| facts.clocks = vec![(OFF, false), (WALL, false)], false),
            (|facts| facts.clocks = vec![(OFF, true), (WALL, false)], true),
            (|facts| facts.clocks = vec![(OFF, false); 2], true),
            (
                |facts| (facts.clocks, facts.vitals.is_synchronized) = (vec![(OFF, false)], true),
                false,
            ),
        ];
        for (at, (change, is_wrong)) in cases.into_iter().enumerate() {
            let expected = if is_wrong { "warning clock-wrong" } else { "" };
            assert_eq!(looks(30, &[change; 2])[1], expected, "case {at}");
        }
    }

    #[test]
    fn each_other_fault_has_its_condition() {
        let cases: [(Change, &str); 9] = [
            (|facts| facts.damaged = 2, "critical card-damaged"),
            (|facts| facts.worn = Some("used up".to_owned()), "warning card-damaged"),
            (|facts| facts.is_voltage_low = true, "warning under-voltage"),
            (|facts| facts.last_dip = Some(WALL - 3_599), "warning under-voltage"),
            (|facts| facts.last_dip = Some(WALL - 3_600), ""),
            (|facts| facts.k3s_restarts = 2, ""),
            (|facts| facts.k3s_restarts = 3, "warning k3s-restarting"),
            (|facts| facts.backup_trouble = Some("no room".to_owned()), "warning backup-failed"),
            (|facts| facts.link = Some(("pi-1 to pi-2".to_owned(), "")), "warning link-broken"),
        ];
        for (change, expected) in cases {
            assert_eq!(looks(1, &[change]), [expected]);
        }
    }

    #[test]
    fn every_lasting_error_of_the_journal_is_a_condition() {
        use EventId as E;
        // These have a condition that is found from the state itself.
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
