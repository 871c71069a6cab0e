//! Reports pods that were killed for lack of memory, and boards without a memory reserve.

use std::time::Duration;

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutBoard;
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;
use k3s_server_k3s::pod_memory::report::{MemoryReport, PodGrowth, ReserveState, Shortage};

/// The time that the unit of the reserve gets for a restart.
const RESTART_TIME: Duration = Duration::from_secs(30);

/// Returns the findings for all servers and workers.
pub(crate) fn evaluate(boards: &[RolloutBoard]) -> Vec<Finding> {
    let of_board = |board: &RolloutBoard| {
        let report = board.state.as_ref()?.memory.as_ref()?;
        let name = one_line(&board.name);
        Some(killed(&name, report).into_iter().chain(unreserved(&name, report.reserve)))
    };
    boards.iter().filter_map(of_board).flatten().collect()
}

fn killed(name: &str, report: &MemoryReport) -> Option<Finding> {
    let noun = match report.killed[..] {
        [] => return None,
        [_] => "pod",
        _ => "pods",
    };
    let Shortage { limit_and_reserve, largest_growth } =
        report.shortage.clone().unwrap_or_default();

    let event = match limit_and_reserve {
        Some((limit, reserve)) => format!(
            "The pods on {name} reached their limit of {limit} MiB (memory-reserve: {reserve})"
        ),
        None => format!("{name} ran out of memory"),
    };
    let pods = one_line(&report.killed.join(", "));
    let cause = cause(largest_growth.as_ref());
    let sentence = format!("{event}, and the kernel killed the {noun} {pods}. {cause}");

    let mut choices = Vec::new();
    if let Some(leak) = largest_growth.filter(|growth| growth.is_leak) {
        choices.push(format!("set `resources.limits.memory` for {}", one_line(&leak.pod)));
    } else {
        choices.push("move an app to another board".to_owned());
        choices.push("or set `resources.limits.memory` for an app that takes too much".to_owned());
        if limit_and_reserve.is_some() {
            choices.push("or lower `memory-reserve`, at the risk that K3s stalls".to_owned());
        }
    }

    let fix = fix_steps::numbered(choices) + "; this warning ends an hour after the last kill";
    Some(Finding::new(Kind::OutOfMemory, sentence, &fix).on(name))
}

fn cause(growth: Option<&PodGrowth>) -> String {
    let Some(PodGrowth { pod, from_mib, to_mib, is_leak }) = growth else {
        return "The board is full: no pod has grown since its start".to_owned();
    };
    let verdict = if *is_leak { "This looks like a leak" } else { "The board is full" };
    let extent = match from_mib {
        0 => format!("to {to_mib} MiB while it started"),
        _ => format!("from {from_mib} to {to_mib} MiB"),
    };
    format!("{verdict}: the pod {} grew most, {extent}", one_line(pod))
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

    #[test]
    fn leak_and_full_board_have_their_own_description_and_fix() {
        let describe = |(from_mib, is_leak)| {
            let growth = PodGrowth { pod: "home/new".into(), from_mib, to_mib: 250, is_leak };
            let shortage = Some(Shortage {
                limit_and_reserve: Some((1400, 128)),
                largest_growth: Some(growth),
            });
            let report =
                MemoryReport { killed: vec!["home/photos".into()], shortage, ..Default::default() };
            let finding = killed("pi-1", &report).unwrap();
            format!("{}\n{}\n", finding.sentence, finding.remedy)
        };
        expect_test::expect![[r#"
            The pods on pi-1 reached their limit of 1400 MiB (memory-reserve: 128), and the kernel killed the pod home/photos. This looks like a leak: the pod home/new grew most, from 10 to 250 MiB
            set `resources.limits.memory` for home/new; this warning ends an hour after the last kill
            The pods on pi-1 reached their limit of 1400 MiB (memory-reserve: 128), and the kernel killed the pod home/photos. The board is full: the pod home/new grew most, to 250 MiB while it started
            move an app to another board
            or set `resources.limits.memory` for an app that takes too much
            or lower `memory-reserve`, at the risk that K3s stalls; this warning ends an hour after the last kill
        "#]].assert_eq(&[(10, true), (0, false)].map(describe).concat());
    }
}
