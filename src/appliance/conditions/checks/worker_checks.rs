//! Raises for workers the conditions that a server raises about its own hardware and system.

use std::net::SocketAddr;
use std::time::Duration;

use super::local_checks::{
    crash_loop, ignored_settings, time_server_fix, too_hot, under_voltage, unset_clock, worn_card,
};
use crate::boards::faults::{ClockDifference, WorkerFaults};
use crate::boards::volume_jobs::unreachable_store_fix;
use crate::conditions::condition::{Condition, Kind};
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutBoard;
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;

/// The grace period for a worker's clock. It is longer than a server's, so that a server with the
/// wrong time is known first.
const CLOCK_GRACE_PERIOD: Duration = Duration::from_secs(45);

/// The grace period for a worker that reaches no volume store. A store may be starting, and the
/// agent pauses for 30 s after it has given up.
const STORE_GRACE_PERIOD: Duration = Duration::from_secs(45);

/// Returns the findings for the faults that the workers report. `active` are the current
/// conditions.
pub(crate) fn evaluate(boards: &[RolloutBoard], active: &[Condition]) -> Vec<Finding> {
    let mut findings = Vec::new();

    for board in boards {
        let Some(state) = &board.state else { continue };
        if state.faults.is_empty() {
            continue;
        }

        let name = one_line(&board.name);
        let of_worker = of_worker(&name, &state.faults, active);
        findings.extend(of_worker.into_iter().map(|finding| finding.on(&name)));
    }

    findings
}

/// Returns whether the synchronized clock of a worker shows that the clock of `server` is wrong.
pub(crate) fn contradict_clock_of(server: &str, boards: &[RolloutBoard]) -> bool {
    boards
        .iter()
        .filter_map(|board| board.state.as_ref()?.faults.clock_difference.as_ref())
        .any(|difference| difference.server == server && difference.is_fault_of_server())
}

fn of_worker(name: &str, faults: &WorkerFaults, active: &[Condition]) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(faults.supply.map(|fault| under_voltage(name, fault)));
    findings.extend(faults.hot_celsius.map(|celsius| too_hot(name, celsius)));
    findings.extend(faults.card_wear.as_ref().map(|wear| worn_card(name, &one_line(wear))));
    findings.extend(faults.k3s_restarts.map(|count| crash_loop(name, count)));
    findings.extend(unreachable_stores(name, &faults.unreachable_stores));

    if !faults.ignored_keys.is_empty() {
        findings.push(ignored_settings(name, &one_line(&faults.ignored_keys.join(", "))));
    }

    if let Some(day) = faults.unset_clock_day {
        findings.push(unset_clock(name, day));
    } else if let Some(difference) = &faults.clock_difference {
        findings.extend(differing_clock(name, difference, active));
    }
    findings
}

fn unreachable_stores(name: &str, stores: &[SocketAddr]) -> Option<Finding> {
    let fix = unreachable_store_fix(*stores.first()?);
    let addresses: Vec<_> = stores.iter().map(SocketAddr::to_string).collect();
    let sentence = format!(
        "The volumes on {name} get no copies, because it reaches no volume store at {}",
        addresses.join(", ")
    );

    let grace_period = Timings::of_process().pause(STORE_GRACE_PERIOD);
    Some(Finding { grace_period, ..Finding::new(Kind::VolumeBackupFailed, sentence, &fix) })
}

fn differing_clock(
    name: &str,
    difference: &ClockDifference,
    active: &[Condition],
) -> Option<Finding> {
    let mut of_server = active.iter().filter(|it| it.board.as_ref() == Some(&difference.server));
    if difference.is_fault_of_server() || of_server.any(|it| it.is(Kind::ClockWrong)) {
        return None;
    }

    let server = one_line(&difference.server);
    let sentence = format!("The clock of {name} differs from that of the server {server}");
    let fix = if difference.is_worker_synchronized {
        format!("give {name} and {server} the same time server; `timedatectl` shows a board's time")
    } else {
        time_server_fix(name)
    };
    let grace_period = Timings::of_process().pause(CLOCK_GRACE_PERIOD);
    Some(Finding { grace_period, ..Finding::new(Kind::ClockWrong, sentence, &fix) })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::conditions::Severity;
    use crate::conditions::examples::condition;
    use crate::rollout::BoardState;

    fn worker(state: Value) -> [RolloutBoard; 1] {
        let state = serde_json::from_value(state).unwrap();
        [RolloutBoard { name: "w-1".to_owned(), is_worker: true, state, ..RolloutBoard::default() }]
    }

    #[test]
    fn each_fault_in_a_report_has_its_condition() {
        for (faults, expected) in [
            (json!({ "supply": "now" }), Kind::UnderVoltage),
            (json!({ "supply": "of-a-later-release" }), Kind::UnderVoltage),
            (json!({ "hot_celsius": 86 }), Kind::TooHot),
            (json!({ "card_wear": "used\n\u{1b}[2Jup" }), Kind::CardDamaged),
            (json!({ "unreachable_stores": ["10.0.0.1:2382"] }), Kind::VolumeBackupFailed),
            (json!({ "k3s_restarts": 3 }), Kind::K3sRestarting),
            (json!({ "ignored_keys": ["memory-reserve"] }), Kind::ConfigurationWrong),
            (json!({ "unset_clock_day": 0, "clock_difference": {} }), Kind::ClockWrong),
            (json!({ "unset_clock_day": i64::MIN }), Kind::ClockWrong),
        ] {
            let found = evaluate(&worker(json!({ "faults": faults })), &[]);

            let [finding] = &found[..] else { panic!("{faults}: {found:?}") };
            assert_eq!((finding.kind, finding.board.as_deref()), (expected, Some("w-1")));
            assert!(!finding.sentence.contains(char::is_control), "{finding:?}");
        }
    }

    #[test]
    fn healthy_worker_sends_no_faults() {
        let state = serde_json::to_value(BoardState::default()).unwrap();
        assert_eq!(state.get("faults"), None);
        assert_eq!(evaluate(&worker(state), &[]), []);
    }

    #[test]
    fn difference_of_clocks_is_reported_for_one_of_the_two_boards() {
        let server_is_wrong = [condition(Kind::ClockWrong, Some("pi-1"), Severity::Warning, 0)];
        for (is_server_synchronized, is_worker_synchronized, is_of_worker) in
            [(true, false, true), (false, false, true), (true, true, true), (false, true, false)]
        {
            let server = "pi-1".to_owned();
            let difference =
                ClockDifference { server, is_server_synchronized, is_worker_synchronized };
            let boards = worker(json!({ "faults": { "clock_difference": difference } }));

            assert_eq!(evaluate(&boards, &[]).len(), usize::from(is_of_worker), "{difference:?}");
            assert_eq!(contradict_clock_of("pi-1", &boards), !is_of_worker, "{difference:?}");
            assert!(!contradict_clock_of("pi-2", &boards));
            assert_eq!(evaluate(&boards, &server_is_wrong), []);
        }
    }
}
