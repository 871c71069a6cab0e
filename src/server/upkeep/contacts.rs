//! Saves the members and their last known addresses to a file in the data directory.
//!
//! A server with a damaged state needs the file to find the peers to resync from. A server that was
//! off needs it to find peers whose new addresses the cluster has not recorded yet.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::task_health;
use k3s_server_cluster::join;
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_raft::storage::stored;
use k3s_server_raft::{Member, Node, Status};

/// The interval at which the peers' addresses are checked, which only reads memory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state from which the file was written.
#[derive(PartialEq)]
struct ContactInputs {
    members: Arc<[Member]>,
    moved: Vec<Member>,
    /// Whether the store has the newest members. Raft lists them before they are applied.
    is_applied: bool,
}

/// Rewrites the file whenever the members or their addresses change, which is rare.
pub(crate) async fn keep(node: Node, peer_records: Arc<PeerRecords>, dir: PathBuf) {
    let mut status = node.watch_status();
    let mut kept: Option<ContactInputs> = None;
    loop {
        let Status { members, settled, .. } = status.borrow_and_update().clone();
        let moved = moved(&members, peer_records.seen());
        let now = ContactInputs { members, moved, is_applied: settled };
        if !now.members.is_empty() && kept.as_ref() != Some(&now) {
            // A store read failure is reported through the store's own failure channel.
            let stored = node.store().read().ok().and_then(|view| stored::membership(&view).ok());
            if let Some(mut stored) = stored.filter(|stored| stored.log_id.is_some()) {
                add(&mut stored, &now.moved);
                match join::store_contacts(node.env(), &dir, &stored).await {
                    Ok(()) => kept = Some(now),
                    Err(error) => task_health::failed(error),
                }
            }
        }
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            () = task_health::rest(&*node.env().clock, POLL_INTERVAL) => {}
        }
    }
}

/// Returns the members that were seen at addresses which the cluster has not recorded, with only
/// those addresses.
fn moved(members: &[Member], seen: Vec<Member>) -> Vec<Member> {
    let is_new = |mut seen: Member| {
        let known = members.iter().find(|member| member.id == seen.id)?;
        seen.peer_urls.retain(|url| !known.peer_urls.contains(url));
        (!seen.peer_urls.is_empty()).then_some(seen)
    };
    seen.into_iter().filter_map(is_new).collect()
}

fn add(stored: &mut StoredMembership, moved: &[Member]) {
    let members = stored.membership.iter_mut().flat_map(|membership| &mut membership.members);
    for member in members {
        let seen_at = moved.iter().filter(|one| one.id.get() == member.id);
        member.peer_urls.extend(seen_at.flat_map(|one| one.peer_urls.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::NodeId;

    #[test]
    fn only_addresses_that_the_cluster_does_not_know_are_added() {
        let at = |id, urls: &[&str]| Member {
            id: NodeId::new(id),
            peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..Member::default()
        };
        let members = [at(1, &["https://a"]), at(2, &["https://b"])];
        let seen = vec![at(1, &["https://a"]), at(2, &["https://b", "https://c"]), at(9, &["x"])];
        assert_eq!(moved(&members, seen), [at(2, &["https://c"])]);
    }
}
