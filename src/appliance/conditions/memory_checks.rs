//! Reports pods that were killed for lack of memory, and boards without a memory reserve.

use std::time::Duration;

use super::condition::{Kind, Severity};
use super::formatting::one_line;
use super::tracker::Finding;
use crate::rollout::RolloutBoard;
use k3s_server_k3s::pod_memory::report::ReserveState;

/// The time that the unit of the reserve gets for a restart.
const RESTART_TIME: Duration = Duration::from_secs(30);

/// Returns the findings for all servers and workers.
pub(super) fn evaluate(boards: &[RolloutBoard]) -> Vec<Finding> {
    let of_board = |board: &RolloutBoard| {
        let report = board.state.as_ref()?.memory.as_ref()?;
        let name = one_line(&board.name);
        Some(killed(&name, &report.killed).into_iter().chain(unreserved(&name, report.reserve)))
    };
    boards.iter().filter_map(of_board).flatten().collect()
}

fn killed(name: &str, pods: &[String]) -> Option<Finding> {
    let noun = match pods {
        [] => return None,
        [_] => "pod",
        _ => "pods",
    };
    let pods = one_line(&pods.join(", "));
    let sentence = format!("{name} ran out of memory, and the kernel killed the {noun} {pods}");
    let fix = "set `resources.limits.memory` for the app that grows, or move an app to another \
               board; this warning ends an hour after the last kill";
    Some(Finding::new(Kind::OutOfMemory, sentence, fix).on(name))
}

fn unreserved(name: &str, state: ReserveState) -> Option<Finding> {
    let sentence = format!("{name} {state}; a pod that leaks memory can stall it");
    let finding = Finding::new(Kind::MemoryUnreserved, sentence, &state.fix()?).on(name);
    let grace_period = if state == ReserveState::Stopped { RESTART_TIME } else { Duration::ZERO };
    Some(Finding { grace_period, ..finding.with(Severity::Notice) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_and_a_reserve_that_is_off_against_the_operators_will_are_conditions() {
        for (report, expected) in [
            ("{}", None),
            (r#"{"memory":{"reserve":"kept"}}"#, None),
            (r#"{"memory":{"reserve":"turned-off"}}"#, None),
            (r#"{"memory":{"reserve":"of-a-later-release"}}"#, None),
            (r#"{"memory":{"reserve":"too-full"}}"#, Some(Kind::MemoryUnreserved)),
            (r#"{"memory":{"reserve":"stopped"}}"#, Some(Kind::MemoryUnreserved)),
            (r#"{"memory":{"killed":["home/photos"]}}"#, Some(Kind::OutOfMemory)),
        ] {
            let state = serde_json::from_str(report).unwrap();
            let board = RolloutBoard { name: "pi-4".into(), state, ..RolloutBoard::default() };
            let found = evaluate(&[board]).pop().map(|it| (it.kind, it.board.unwrap()));
            assert_eq!(found, expected.map(|kind| (kind, "pi-4".to_owned())), "{report}");
        }
    }
}
