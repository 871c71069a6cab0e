//! Decides with which release K3s may start on a board. It does no I/O.
//!
//! # Invariants
//!
//! - No K3s starts on data that is two or more minor versions older. Otherwise the servers with the
//!   most common minor version always start, so a refusal cannot stop a running cluster.
//! - A binary is replaced only if k3s-server has installed it and the operator has not named its
//!   version, and on a server only before its first start on the cluster's data.
//! - A new board raises the cluster's minor version only if the operator has named that version.

use crate::k3s_version::{allowed_by_data, is_supported};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::release::K3sVersion;

/// The past of a board's K3s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum K3sPast {
    /// K3s has never joined a cluster on this card.
    New,
    /// K3s has run on this server, but only on data that was replaced since, as by a restore.
    OnOtherData,
    /// K3s has run in this cluster.
    InCluster,
}

/// The K3s that is about to start.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalK3s {
    pub(super) version: K3sVersion,
    pub(super) role: BoardRole,
    pub(super) past: K3sPast,
    /// Whether k3s-server has installed the binary without the operator naming its version.
    pub(super) is_default: bool,
    /// Whether the operator has named the version to k3s-server.
    pub(super) is_named: bool,
}

/// What a board knows of the cluster's release.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterReleases {
    /// The release that most servers have installed.
    pub(super) installed: Option<K3sVersion>,
    /// The releases in the servers' Nodes, which have written the data.
    pub(super) stored: Vec<K3sVersion>,
}

/// The reason why K3s is not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionRefusal {
    /// The release is outside the version skew policy.
    #[error(
        "K3s {own} is not started, because Kubernetes does not support it in a cluster that runs \
         {cluster}"
    )]
    Unsupported { own: K3sVersion, cluster: K3sVersion },
    /// The release would skip a minor version.
    #[error(
        "K3s {own} is not started, because the cluster's data is from {writer}, and Kubernetes \
         cannot skip a minor version"
    )]
    DataTooOld { own: K3sVersion, writer: K3sVersion },
    /// The release would begin an upgrade that the operator has not requested.
    #[error("K3s {own} is not started, because it would upgrade the cluster from {cluster}")]
    Unrequested { own: K3sVersion, cluster: K3sVersion },
    /// The release that has written the data cannot be read.
    #[error(
        "K3s is not started, because the datastore does not respond, so the release that has \
         written its data is unknown"
    )]
    DataUnknown,
}

impl VersionRefusal {
    /// Returns the advice for the operator.
    pub fn fix(&self) -> String {
        let install = |it: K3sVersion| {
            format!("run `{}`; without a network, add --file", it.install_command())
        };
        match *self {
            Self::Unsupported { cluster, .. } => install(cluster),
            Self::DataTooOld { writer, .. } => install(writer),
            Self::Unrequested { own, cluster } => format!(
                "{}. To upgrade instead, run `k3s-server k3s install --version {own}`",
                install(cluster)
            ),
            Self::DataUnknown => "see `k3s-server status`; K3s starts again by itself".to_owned(),
        }
    }
}

impl ClusterReleases {
    fn writer(&self) -> Option<K3sVersion> {
        self.stored.iter().copied().max()
    }

    /// Returns the release for a board that has none of its own. The installed one counts only if
    /// it has run on this data, which it has not after a restore on new cards.
    pub(super) fn for_new_binary(&self) -> Option<K3sVersion> {
        let has_run =
            |installed: &K3sVersion| self.stored.iter().any(|it| it.has_minor_of(*installed));
        self.installed.filter(has_run).or(self.writer()).or(self.installed)
    }
}

impl LocalK3s {
    /// Returns whether the binary is one that only this board has chosen for the cluster's data.
    pub(super) fn is_provisional(&self) -> bool {
        self.is_default && self.past != K3sPast::InCluster
    }

    /// Returns the release that this board installs before K3s starts, if any.
    pub(super) fn replacement(&self, cluster: &ClusterReleases) -> Option<K3sVersion> {
        let own = self.version;
        let wanted = cluster.for_new_binary()?;
        if !self.is_default || wanted == own {
            return None;
        }

        let is_needed = match self.past {
            // The first server after a restore keeps a newer patch release.
            K3sPast::New => {
                cluster.installed.is_some() || !own.has_minor_of(wanted) || own < wanted
            }
            // The operator may have gone back to an earlier patch release.
            K3sPast::OnOtherData => !own.has_minor_of(wanted),
            // A worker stores no data, so it can follow the servers to the release of a backup.
            K3sPast::InCluster => self.role.is_worker() && own.has_later_minor_than(wanted),
        };
        if is_needed { Some(wanted) } else { None }
    }

    /// Checks that K3s may start with its present release. It may if the cluster's is unknown.
    pub(super) fn check(&self, releases: &ClusterReleases) -> Result<(), VersionRefusal> {
        let own = self.version;
        let writer = releases.writer();
        if let Some(writer) = writer
            && own.skips_minor_after(writer)
        {
            return Err(VersionRefusal::DataTooOld { own, writer });
        }

        let cluster = if self.is_provisional() {
            releases.for_new_binary()
        } else {
            releases.installed.map(|installed| allowed_by_data(installed, writer))
        };
        let Some(cluster) = cluster else { return Ok(()) };

        if !is_supported(own, cluster, self.role) {
            return Err(VersionRefusal::Unsupported { own, cluster });
        }
        // K3s' own installer also takes the current release, whatever the cluster runs.
        let is_unnamed_newcomer = self.past == K3sPast::New && !self.is_named;
        if (self.is_provisional() || is_unnamed_newcomer) && own.has_later_minor_than(cluster) {
            return Err(VersionRefusal::Unrequested { own, cluster });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::K3sPast::{InCluster, New, OnOtherData};
    use super::*;

    fn version(text: &str) -> K3sVersion {
        format!("1.{}+k3s1", text.trim_end_matches(['!', '?'])).parse().unwrap()
    }

    /// Returns the replacement, and the outcome if it cannot be downloaded. `!` marks a version
    /// that the operator has named, and `?` a binary from elsewhere.
    fn decide(role: BoardRole, past: K3sPast, own: &str, installed: &str, stored: &str) -> String {
        let is_default = !own.ends_with(['!', '?']);
        let is_named = own.ends_with('!');
        let local = LocalK3s { version: version(own), role, past, is_default, is_named };
        let cluster = ClusterReleases {
            installed: installed.split_whitespace().map(version).next(),
            stored: stored.split_whitespace().map(version).collect(),
        };

        let outcome = match local.check(&cluster) {
            Ok(()) => "starts",
            Err(VersionRefusal::Unsupported { .. }) => "unsupported",
            Err(VersionRefusal::DataTooOld { .. }) => "too old",
            Err(VersionRefusal::Unrequested { .. }) => "unrequested",
            Err(VersionRefusal::DataUnknown) => "unknown",
        };
        match local.replacement(&cluster) {
            Some(wanted) => format!("{wanted}, or {outcome}"),
            None => outcome.to_owned(),
        }
    }

    #[test]
    fn server_starts_only_with_a_release_that_suits_the_cluster_and_its_data() {
        for (past, own, installed, stored, expected) in [
            // A new cluster, from cards of one image.
            (New, "37.4", "", "", "starts"),
            (New, "37.4", "37.4", "", "starts"),
            // A new card joins, also while one server has a newer release.
            (New, "37.4", "36.8", "36.8", "v1.36.8+k3s1, or unrequested"),
            (New, "36.3", "37.4", "37.4", "v1.37.4+k3s1, or starts"),
            (New, "36.8", "36.3", "36.3", "v1.36.3+k3s1, or starts"),
            (New, "37.4", "36.8", "36.8 37.4", "v1.36.8+k3s1, or unrequested"),
            (New, "37.4!", "36.8", "36.8", "starts"),
            (New, "37.4?", "36.8", "36.8", "unrequested"),
            // A restore on new cards, before and after they have formed an empty cluster.
            (New, "39.0", "", "36.3", "v1.36.3+k3s1, or too old"),
            (New, "36.8", "", "36.3", "starts"),
            (New, "36.3", "", "36.8", "v1.36.8+k3s1, or starts"),
            (OnOtherData, "39.0", "39.0", "36.3", "v1.36.3+k3s1, or too old"),
            (OnOtherData, "37.4", "37.4", "36.3", "v1.36.3+k3s1, or unrequested"),
            (OnOtherData, "36.3", "36.3", "38.0", "v1.38.0+k3s1, or unsupported"),
            (OnOtherData, "36.3", "36.3", "36.8", "starts"),
            (OnOtherData, "38.0!", "38.0", "36.3", "too old"),
            (OnOtherData, "37.4!", "37.4", "36.3", "starts"),
            // The first of these servers has been corrected.
            (OnOtherData, "36.3!", "39.0", "36.3", "starts"),
            // The operator upgrades a running cluster by hand.
            (InCluster, "37.4", "36.8", "36.8", "starts"),
            (InCluster, "38.0", "38.0", "36.8", "too old"),
            (InCluster, "38.0", "37.4", "36.8", "too old"),
            (InCluster, "38.0", "38.0", "36.8 37.4", "starts"),
            (InCluster, "35.9", "37.4", "37.4", "unsupported"),
        ] {
            let found = decide(BoardRole::Server, past, own, installed, stored);
            assert_eq!(found, expected, "{past:?}, {own}, {installed:?}, {stored:?}");
        }
    }

    #[test]
    fn worker_follows_the_servers_to_an_earlier_release_unless_its_own_was_named() {
        for (past, own, installed, expected) in [
            (New, "37.4", "", "starts"),
            (New, "36.3", "37.4", "v1.37.4+k3s1, or starts"),
            (InCluster, "39.0", "36.3", "v1.36.3+k3s1, or unsupported"),
            (InCluster, "39.0!", "36.3", "unsupported"),
            (InCluster, "36.8", "36.3", "starts"),
            (InCluster, "36.3", "37.4", "starts"),
        ] {
            let found = decide(BoardRole::Worker, past, own, installed, "");
            assert_eq!(found, expected, "{past:?}, {own}, {installed:?}");
        }
    }
}
