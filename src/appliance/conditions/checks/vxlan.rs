//! Compares the servers' variables for flannel's VXLAN. With different ports or VNIs, pods on
//! different boards cannot reach each other.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::boards::{K3sHealth, K3sState, ReportSection, ReportedBoard};
use crate::conditions::condition::Kind;
use crate::conditions::tracker::Finding;
use k3s_server_base::formatting::one_line;
use k3s_server_base::run_dir;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::generated_config::vxlan::{ENVIRONMENT_FILE, VxlanVariables};

/// The time in which a server reports the variables of its latest handover.
const GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The section of a server's report with the variables of its K3s.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VxlanSection {
    /// The variables, or `None` before the first handover since the boot.
    variables: Option<VxlanVariables>,
}

impl ReportSection for VxlanSection {
    const NAME: &'static str = "vxlan";
}

impl VxlanSection {
    pub(crate) fn read() -> Self {
        Self { variables: run_dir::of_handover().and_then(|it| VxlanVariables::published(&it)) }
    }
}

/// A server whose variables differ from those with which another server runs K3s.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("found {}, expected {} as on {other}", own.join(" "), expected.join(" "))]
pub struct VxlanMismatch {
    own: Vec<String>,
    expected: Vec<String>,
    other: String,
}

impl VxlanMismatch {
    /// Compares the variables of a server with those of the `servers` whose K3s is ready. It may
    /// agree with any of them, because a change reaches one server after the other.
    pub fn find<'a>(
        own: &VxlanVariables,
        servers: impl IntoIterator<Item = &'a ReportedBoard>,
    ) -> Option<Self> {
        let running: Vec<_> = servers.into_iter().filter_map(running_with).collect();
        if running.iter().any(|(_, variables)| variables == own) {
            return None;
        }
        let (other, expected) = running.first()?;
        Some(Self::between(own, other, expected))
    }

    fn between(own: &VxlanVariables, other: &str, expected: &VxlanVariables) -> Self {
        Self {
            own: own.assignments_against(expected),
            expected: expected.assignments_against(own),
            other: one_line(other),
        }
    }

    /// Returns the fix, which applies to the server that differs.
    pub fn fix(&self) -> String {
        format!(
            "set {} in {ENVIRONMENT_FILE}, with one variable per line, and run `systemctl restart k3s`",
            self.expected.join(" and ")
        )
    }
}

fn variables_of(server: &ReportedBoard) -> Option<VxlanVariables> {
    server.section::<VxlanSection>()?.variables
}

/// Returns the name and the variables of a server whose K3s is ready.
fn running_with(server: &ReportedBoard) -> Option<(&str, VxlanVariables)> {
    if server.section::<K3sHealth>()?.state != K3sState::Ready {
        return None;
    }
    Some((&server.member.name, variables_of(server)?))
}

/// Returns a finding for each server that differs from most of those whose K3s is ready.
pub(crate) fn evaluate(reports: &[ReportedBoard]) -> Vec<Finding> {
    let running: Vec<_> = reports.iter().filter_map(running_with).collect();
    let count = |variables: &VxlanVariables| running.iter().filter(|it| it.1 == *variables).count();
    // The name breaks a tie, so that all servers report the same board.
    let reference = running.iter().max_by_key(|(name, variables)| (count(variables), *name));
    let Some((other, expected)) = reference else { return Vec::new() };

    let mut findings = Vec::new();
    for server in reports {
        if let Some(own) = variables_of(server)
            && own != *expected
        {
            let mismatch = VxlanMismatch::between(&own, other, expected);
            findings.push(finding(&one_line(&server.member.name), &mismatch));
        }
    }
    findings
}

fn finding(name: &str, mismatch: &VxlanMismatch) -> Finding {
    let VxlanMismatch { own, expected, other } = mismatch;
    let sentence = one_line(&format!(
        "The servers' settings for flannel differ: {name} has {}, and {other} has {}",
        own.join(" "),
        expected.join(" ")
    ));
    let fix = one_line(&format!("on {name}, {}", mismatch.fix()));

    let grace_period = Timings::of_process().pause(GRACE_PERIOD);
    Finding { grace_period, ..Finding::new(Kind::SettingsDiffer, sentence, &fix) }.on(name)
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::conditions::examples::board;

    fn with_port(port: &str) -> VxlanVariables {
        VxlanVariables::from_values(|name| name.ends_with("_PORT").then_some(port))
    }

    fn server(number: u64, state: K3sState, port: &str) -> ReportedBoard {
        board(number)
            .with(&K3sHealth { state, ..K3sHealth::default() })
            .with(&VxlanSection { variables: Some(with_port(port)) })
    }

    #[test]
    fn new_server_must_agree_with_a_server_whose_k3s_is_ready() {
        let default = VxlanVariables::default();
        let ready = |number, port| server(number, K3sState::Ready, port);
        let not_comparable = [server(1, K3sState::Down, "4789"), board(2)];

        assert_eq!(VxlanMismatch::find(&default, &not_comparable), None);
        assert_eq!(VxlanMismatch::find(&default, &[ready(1, "4789"), ready(2, "8472")]), None);
        assert!(VxlanMismatch::find(&default, &[ready(1, "4789")]).is_some());
    }

    #[test]
    fn server_that_differs_from_the_majority_is_named_with_both_values() {
        let ports = [(1, "4789"), (2, "4789"), (3, "")];
        let reports = ports.map(|(number, port)| server(number, K3sState::Ready, port));
        assert_eq!(evaluate(&reports[..2]).len(), 0);

        let findings = evaluate(&reports);

        let text: String =
            findings.iter().map(|it| format!("{}\n  {}\n", it.sentence, it.remedy)).collect();
        expect![[r#"
            The servers' settings for flannel differ: pi-3 has K3S_FLANNEL_VXLAN_PORT=8472, and pi-2 has K3S_FLANNEL_VXLAN_PORT=4789
              on pi-3, set K3S_FLANNEL_VXLAN_PORT=4789 in /etc/systemd/system/k3s.service.env, with one variable per line, and run `systemctl restart k3s`
        "#]].assert_eq(&text);
    }
}
