//! Finds boards whose K3s has another minor version than the cluster.

use std::time::Duration;

use super::kubernetes::board_of;
use crate::boards::{K3sHealth, K3sState, ReportedBoard};
use crate::conditions::condition::Kind;
use crate::conditions::tracker::Finding;
use crate::k3s_version;
use crate::node_failure::{NodeSeen, NodesSeen};
use crate::rollout::{Rollout, RolloutView};
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::release::K3sVersion;

/// The time in which a new board normally installs the cluster's release.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Returns a finding for each such board, unless a running rollout explains the difference.
pub(crate) fn evaluate(reports: &[ReportedBoard], view: &RolloutView) -> Vec<Finding> {
    let mut found = Vec::new();
    let own_report = reports.iter().find(|report| report.is_own);
    let nodes: NodesSeen = own_report.and_then(ReportedBoard::section).unwrap_or_default();
    let Some(cluster) = cluster_version(reports, &nodes) else { return found };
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

    for (name, node) in &nodes.0 {
        let board = board_of(&view.boards, name).map_or(name, |board| &board.name);
        if !node.is_server && view.worker_version(board).is_none() {
            found.extend(unsupported_kubelet(&one_line(name), node, cluster));
        }
    }
    found
}

/// Returns the release that most servers have, unless it is refused on the restored data.
fn cluster_version(reports: &[ReportedBoard], nodes: &NodesSeen) -> Option<K3sVersion> {
    let installed = k3s_version::of_servers(reports)?;
    let is_running = |server: &ReportedBoard| {
        k3s_version::installed(server).is_some_and(|it| it.has_minor_of(installed))
            && server.section::<K3sHealth>().is_some_and(|k3s| k3s.state == K3sState::Ready)
    };
    // Servers with `disable-agent` leave their earlier Nodes as they are.
    if reports.iter().any(is_running) {
        return Some(installed);
    }

    let servers = nodes.0.values().filter(|node| node.is_server);
    Some(k3s_version::allowed_by_data(installed, servers.filter_map(|node| node.k3s).max()))
}

/// Returns the finding for a worker that sends no reports, such as one with plain K3s. Nothing
/// keeps its K3s from starting.
fn unsupported_kubelet(name: &str, node: &NodeSeen, cluster: K3sVersion) -> Option<Finding> {
    let own = node.k3s?;
    if k3s_version::is_supported(own, cluster, BoardRole::Worker) {
        return None;
    }

    let sentence = format!(
        "{name} has K3s {own}, but the cluster runs {cluster}; Kubernetes does not support that"
    );
    let fix = if node.must_report || node.has_agent_token {
        format!("run `{}` on {name}", cluster.install_command())
    } else {
        format!(
            "run K3s' installer on {name} again, with the same arguments and with \
             INSTALL_K3S_VERSION={cluster}\nor, if that host is gone, run `kubectl delete node {name}`"
        )
    };
    Some(finding(name, sentence, &fix))
}

fn finding(name: &str, sentence: String, fix: &str) -> Finding {
    let grace_period = Timings::of_process().pause(GRACE_PERIOD);
    Finding { grace_period, ..Finding::new(Kind::K3sVersionsMixed, sentence, fix) }.on(name)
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
        format!("run `{}` on {name}", cluster.install_command())
    };
    finding(name, sentence, &remedy)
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

    /// Returns the findings for one server with this K3s, and for Nodes with these releases.
    fn found_with_nodes(installed: &str, state: K3sState, nodes: &[(&str, &str)]) -> String {
        let version = |text: &str| format!("1.{text}+k3s1").parse().ok();
        let node = |&(name, release): &(&str, &str)| {
            let is_server = name == "pi-1";
            (name.to_owned(), NodeSeen { is_server, k3s: version(release), ..NodeSeen::default() })
        };
        let mut server = board(1)
            .with(&k3s_version::InstalledK3s { k3s: version(installed) })
            .with(&K3sHealth { state, ..K3sHealth::default() })
            .with(&NodesSeen(nodes.iter().map(node).collect()));
        server.is_own = true;

        let reports = [server];
        let findings = evaluate(&reports, &RolloutView::of(&reports));
        findings.iter().map(|it| format!("{}\n  {}\n", it.sentence, it.remedy)).collect()
    }

    #[test]
    fn worker_with_plain_k3s_is_reported_outside_the_version_skew() {
        let nodes = [("pi-1", "36.3"), ("newer", "37.4"), ("patched", "36.8"), ("older", "33.1")];
        expect![[r#"
            newer has K3s v1.37.4+k3s1, but the cluster runs v1.36.3+k3s1; Kubernetes does not support that
              run K3s' installer on newer again, with the same arguments and with INSTALL_K3S_VERSION=v1.36.3+k3s1
            or, if that host is gone, run `kubectl delete node newer`
        "#]].assert_eq(&found_with_nodes("36.3", K3sState::Ready, &nodes));
    }

    #[test]
    fn server_that_is_too_new_for_the_restored_data_is_reported() {
        let restored = [("pi-1", "36.3")];
        assert_eq!(found_with_nodes("37.0", K3sState::Down, &restored), "");
        assert_eq!(found_with_nodes("38.0", K3sState::Ready, &restored), "");
        expect![[r#"
            pi-1 has K3s v1.38.0+k3s1, but the cluster runs v1.36.3+k3s1; Kubernetes does not support that, so K3s does not start there
              run `k3s-server k3s install --version v1.36.3+k3s1 --replace` on pi-1
        "#]].assert_eq(&found_with_nodes("38.0", K3sState::Down, &restored));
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
