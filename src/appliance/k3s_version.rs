//! Determines the release of K3s that the cluster runs, and which others may run beside it.

use serde::{Deserialize, Serialize};

use crate::boards::{K3sHealth, K3sState, ReportSection, ReportedBoard};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::release::K3sVersion;

/// The number of minor versions by which Kubernetes lets a kubelet lag behind the API servers.
const KUBELET_SKEW_MAX: i64 = 3;

/// The part of a server's report section `installed` that concerns K3s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct InstalledK3s {
    pub(crate) k3s: Option<K3sVersion>,
}

impl ReportSection for InstalledK3s {
    const NAME: &'static str = "installed";
}

/// Returns the release of a server's K3s binary, if the server has reported one.
pub fn installed(server: &ReportedBoard) -> Option<K3sVersion> {
    server.section::<InstalledK3s>()?.k3s
}

/// Returns the newest release of the minor version that most servers have. If two are equally
/// common, one whose K3s is ready wins, and otherwise the newer one.
pub fn of_servers<'a>(servers: impl IntoIterator<Item = &'a ReportedBoard>) -> Option<K3sVersion> {
    let mut versions = Vec::new();
    let mut ready_versions = Vec::new();
    for server in servers {
        let Some(version) = installed(server) else { continue };
        versions.push(version);
        if server.section::<K3sHealth>().is_some_and(|k3s| k3s.state == K3sState::Ready) {
            ready_versions.push(version);
        }
    }

    versions.iter().copied().max_by_key(|&version| {
        let count = versions.iter().filter(|other| other.has_minor_of(version)).count();
        let is_any_ready = ready_versions.iter().any(|other| other.has_minor_of(version));
        (count, is_any_ready, version)
    })
}

/// Returns whether Kubernetes' version skew policy allows `own` in a cluster that runs `cluster`.
pub fn is_supported(own: K3sVersion, cluster: K3sVersion, role: BoardRole) -> bool {
    let allowed = if role.is_worker() { -KUBELET_SKEW_MAX..=0 } else { -1..=1 };
    own.minors_ahead_of(cluster).is_some_and(|ahead| allowed.contains(&ahead))
}

/// Returns the release that the servers should run: `installed`, or else `writer` if `installed`
/// would skip a minor version on the data that `writer` has stored, as after a restore.
pub fn allowed_by_data(installed: K3sVersion, writer: Option<K3sVersion>) -> K3sVersion {
    writer.filter(|writer| installed.skips_minor_after(*writer)).unwrap_or(installed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn board() -> ReportedBoard {
        ReportedBoard::new(Default::default(), false)
    }

    fn version(text: &str) -> K3sVersion {
        format!("1.{}+k3s1", text.trim_end_matches('*')).parse().unwrap()
    }

    #[test]
    fn cluster_runs_the_minor_version_of_most_servers() {
        // A star marks a K3s that is ready.
        for (servers, expected) in [
            ("37.0 37.1 36.3*", "37.1"),
            ("36.3 36.3 38.0*", "36.3"),
            ("36.3* 38.0", "36.3"),
            ("36.3 38.0", "38.0"),
            ("36.3* 37.0*", "37.0"),
        ] {
            let report = |text: &str| {
                let state = if text.ends_with('*') { K3sState::Ready } else { K3sState::Down };
                board()
                    .with(&InstalledK3s { k3s: Some(version(text)) })
                    .with(&K3sHealth { state, ..K3sHealth::default() })
            };
            let reports: Vec<_> = servers.split(' ').map(report).chain([board()]).collect();
            assert_eq!(of_servers(&reports), Some(version(expected)), "{servers}");
        }
        assert_eq!(of_servers(&[board()]), None);
    }

    #[test]
    fn servers_may_differ_by_one_minor_version_and_workers_may_lag_by_three() {
        let supported = |role| -> Vec<u32> {
            let own = |minor: &u32| version(&format!("{minor}.9"));
            (30..42).filter(|it| is_supported(own(it), version("36.3"), role)).collect()
        };
        assert_eq!(supported(BoardRole::Server), [35, 36, 37]);
        assert_eq!(supported(BoardRole::Worker), [33, 34, 35, 36]);
    }
}
