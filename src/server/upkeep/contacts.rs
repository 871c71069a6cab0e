//! Writes the members and their last known addresses to a file beside the data: a server with a
//! damaged state has to find the peers that resynchronise it, and one that was switched off has to
//! find those that moved before the cluster could record it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::task_health;
use k3s_server_cluster::join;
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_raft::storage::stored;
use k3s_server_raft::{Member, Node};

/// How often is looked where the others are. It costs a look at a few addresses in memory.
const LOOK: Duration = Duration::from_secs(1);

/// Runs beside the node, and writes when something changes: a few times in a cluster's life.
pub(crate) async fn keep(node: Node, book: Arc<PeerRecords>, dir: PathBuf) {
    let mut status = node.watch_status();
    let mut kept: Option<(Arc<[Member]>, Vec<Member>)> = None;
    loop {
        let members = Arc::clone(&status.borrow_and_update().members);
        let moved = moved(&members, book.seen());
        let now = (members, moved);
        if !now.0.is_empty() && kept.as_ref() != Some(&now) {
            // A store that cannot be read is told by its own channel.
            let stored = node.store().read().ok().and_then(|view| stored::membership(&view).ok());
            if let Some(mut stored) = stored.filter(|stored| stored.log_id.is_some()) {
                add(&mut stored, &now.1);
                if let Err(error) = join::keep_contacts(node.env(), &dir, &stored).await {
                    tracing::debug!(%error, "the members were not written down");
                }
                kept = Some(now);
            }
        }
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            () = task_health::rest(&*node.env().clock, LOOK) => {}
        }
    }
}

/// Members that were heard at other addresses than the cluster knows, with those addresses only.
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
        let heard = moved.iter().filter(|one| one.id.get() == member.id);
        member.peer_urls.extend(heard.flat_map(|one| one.peer_urls.clone()));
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
