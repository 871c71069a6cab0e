//! Finds boards whose K3s has another minor version than the cluster.

use std::time::Duration;

use super::condition::Kind;
use super::formatting::one_line;
use super::tracker::Finding;
use crate::boards::ReportedBoard;
use crate::k3s_version;
use crate::rollout::{Rollout, RolloutView};
use k3s_server_base::timings::Timings;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::release::K3sVersion;

/// The time in which a new board normally installs the cluster's release.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Returns a finding for each such board, unless a running rollout explains the difference.
pub(crate) fn evaluate(reports: &[ReportedBoard], view: &RolloutView) -> Vec<Finding> {
    let mut found = Vec::new();
    let Some(cluster) = k3s_version::of_servers(reports) else { return found };
    let has_rollout = view.rollout.as_ref().is_some_and(Rollout::is_active);

    for server in reports {
        if let Some(own) = k3s_version::installed(server)
            && !own.has_minor_of(cluster)
            && !has_rollout
        {
            found.push(mixed(&one_line(&server.member.name), own, cluster, BoardRole::Server));
        }
    }

    for worker in view.boards.iter().filter(|board| board.is_worker) {
        let Some(own) = view.worker_version(&worker.name) else { continue };
        // A worker that is off catches up by itself, as long as its K3s can still start.
        let is_expected = has_rollout || worker.state.is_none();
        let is_tolerated =
            is_expected && k3s_version::is_supported(own, cluster, BoardRole::Worker);
        if !own.has_minor_of(cluster) && !is_tolerated {
            found.push(mixed(&one_line(&worker.name), own, cluster, BoardRole::Worker));
        }
    }
    found
}

fn mixed(name: &str, own: K3sVersion, cluster: K3sVersion, role: BoardRole) -> Finding {
    let mut sentence = format!("{name} has K3s {own}, but the cluster runs {cluster}");
    let is_supported = k3s_version::is_supported(own, cluster, role);
    if !is_supported {
        sentence += "; Kubernetes does not support that, so K3s does not start there";
    }
    // A newer server may already have stored objects that the others cannot read.
    let remedy = if is_supported && cluster < own {
        format!("finish the upgrade with `k3s-server upgrade --k3s {own}`")
    } else {
        format!("run `{}` on {name}", k3s_version::install_command(cluster))
    };
    let grace_period = Timings::of_process().pause(GRACE_PERIOD);
    Finding { grace_period, ..Finding::new(Kind::K3sVersionsMixed, sentence, &remedy) }.on(name)
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::conditions::examples::{board, rollout};
    use crate::rollout::{BoardState, RolloutReport, RolloutState};

    fn found(servers: [&str; 3], worker: &str, state: Option<RolloutState>) -> String {
        let version = |text: &str| format!("1.{text}+k3s1").parse().ok();
        let mut of_worker = BoardState::default();
        of_worker.facts.k3s = version(worker);
        let workers = [("pi-4".to_owned(), Some(of_worker))].into();
        let report = RolloutReport { workers, rollout: state.map(rollout), ..Default::default() };
        let server = |(number, text)| {
            board(number).with(&k3s_version::InstalledK3s { k3s: version(text) }).with(&report)
        };
        let reports: Vec<_> = (1..).zip(servers).map(server).collect();
        let findings = evaluate(&reports, &RolloutView::of(&reports));
        findings.iter().map(|it| format!("{}\n  {}\n", it.sentence, it.remedy)).collect()
    }

    #[test]
    fn worker_that_is_off_is_reported_once_it_is_outside_the_version_skew() {
        for (version, expected) in [("1.37.0+k3s1", 0), ("1.36.9+k3s1", 1)] {
            let report = RolloutReport {
                workers: [("pi-4".to_owned(), None)].into(),
                worker_versions: [("pi-4".to_owned(), version.parse().unwrap())].into(),
                ..RolloutReport::default()
            };
            let installed = k3s_version::InstalledK3s { k3s: "1.40.0+k3s1".parse().ok() };
            let reports = [board(1).with(&installed).with(&report)];

            assert_eq!(evaluate(&reports, &RolloutView::of(&reports)).len(), expected, "{version}");
        }
    }

    #[test]
    fn other_minor_versions_are_reported_outside_a_rollout() {
        assert_eq!(found(["36.3", "36.4", ""], "36.1", None), "");
        assert_eq!(found(["37.0", "36.3", "36.3"], "36.3", Some(RolloutState::Running)), "");
        let mixed = found(["37.0", "37.0", "36.3"], "38.0", None)
            + &found(["37.0", "36.3", "36.3"], "", None);
        expect![[r#"
            pi-3 has K3s v1.36.3+k3s1, but the cluster runs v1.37.0+k3s1
              run `k3s-server k3s install --version v1.37.0+k3s1 --replace` on pi-3
            pi-4 has K3s v1.38.0+k3s1, but the cluster runs v1.37.0+k3s1; Kubernetes does not support that, so K3s does not start there
              run `k3s-server k3s install --version v1.37.0+k3s1 --replace` on pi-4
            pi-1 has K3s v1.37.0+k3s1, but the cluster runs v1.36.3+k3s1
              finish the upgrade with `k3s-server upgrade --k3s v1.37.0+k3s1`
        "#]]
        .assert_eq(&mixed);
    }
}
