//! Decides which cluster a restored server belongs to. Pure.
//!
//! | the backup comes from | cluster and authority |
//! |---|---|
//! | this cluster | stay |
//! | another one of ours, and other servers are to follow | stay: those trust no other authority |
//! | another one of ours | become the backup's |
//! | an etcd or K3s | stay; a new card makes its own |

use k3s_server_base::types::ClusterId;

/// Whose id and authority go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cluster {
    /// This server's, which are also the backup's.
    Both,
    /// This server's.
    Own,
    /// The backup's.
    OfBackup,
    /// Neither has any.
    New,
}

/// `own` and `of_backup` are the clusters whose authority is at hand.
pub(super) fn choose(
    own: Option<ClusterId>,
    of_backup: Option<ClusterId>,
    has_followers: bool,
) -> Cluster {
    match (own, of_backup) {
        (Some(own), Some(of_backup)) if own == of_backup => Cluster::Both,
        (Some(_), Some(_)) if has_followers => Cluster::Own,
        (_, Some(_)) => Cluster::OfBackup,
        (Some(_), None) => Cluster::Own,
        (None, None) => Cluster::New,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authority_stays_where_the_backup_has_none_or_other_servers_need_it() {
        for (own, of_backup, has_followers, expected) in [
            (Some(1), Some(1), true, Cluster::Both),
            (Some(1), Some(2), true, Cluster::Own),
            (Some(1), Some(2), false, Cluster::OfBackup),
            (None, Some(2), true, Cluster::OfBackup),
            (Some(1), None, false, Cluster::Own),
            (None, None, false, Cluster::New),
        ] {
            let found =
                choose(own.map(ClusterId::new), of_backup.map(ClusterId::new), has_followers);
            assert_eq!(found, expected, "{own:?} {of_backup:?} {has_followers}");
        }
    }
}
