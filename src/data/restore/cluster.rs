//! Decides which cluster id and CA a restored server gets. This module does no I/O.
//!
//! | origin of the backup | cluster id and CA |
//! |---|---|
//! | this cluster | unchanged |
//! | another k3s-server cluster, and this server has peers | unchanged, because the peers trust no other CA |
//! | another k3s-server cluster | those of the backup |
//! | etcd or K3s | unchanged; a new card creates its own |

use k3s_server_base::types::ClusterId;

/// The source of the cluster id and CA after a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterIdentitySource {
    /// This server and the backup have the same ones.
    Both,
    /// This server's are kept.
    Own,
    /// The backup's are used.
    OfBackup,
    /// Neither has any, so new ones are created.
    New,
}

/// Chooses between `own` and `of_backup`, the clusters whose CA is available.
pub(super) fn choose(
    own: Option<ClusterId>,
    of_backup: Option<ClusterId>,
    has_followers: bool,
) -> ClusterIdentitySource {
    match (own, of_backup) {
        (Some(own), Some(of_backup)) if own == of_backup => ClusterIdentitySource::Both,
        (Some(_), Some(_)) if has_followers => ClusterIdentitySource::Own,
        (_, Some(_)) => ClusterIdentitySource::OfBackup,
        (Some(_), None) => ClusterIdentitySource::Own,
        (None, None) => ClusterIdentitySource::New,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authority_stays_where_the_backup_has_none_or_other_servers_need_it() {
        for (own, of_backup, has_followers, expected) in [
            (Some(1), Some(1), true, ClusterIdentitySource::Both),
            (Some(1), Some(2), true, ClusterIdentitySource::Own),
            (Some(1), Some(2), false, ClusterIdentitySource::OfBackup),
            (None, Some(2), true, ClusterIdentitySource::OfBackup),
            (Some(1), None, false, ClusterIdentitySource::Own),
            (None, None, false, ClusterIdentitySource::New),
        ] {
            let found =
                choose(own.map(ClusterId::new), of_backup.map(ClusterId::new), has_followers);
            assert_eq!(found, expected, "{own:?} {of_backup:?} {has_followers}");
        }
    }
}
