//! Ends a split brain: orders the servers of one side to take the data of another side.
//!
//! Only the peer port is used, so this also works on and for servers that wait for a quorum.

use std::collections::BTreeSet;

use k3s_server_base::env::Env;
use k3s_server_cluster::identity;
use k3s_server_cluster::split_brain::sides;
use k3s_server_raft::{self as raft, Member};
use k3s_server_settings::config::Config;

use super::backup::with_scratch_dir;
use super::error::RestoreError;
use super::local_data::LocalData;
use super::peer_client::{OrderTarget, PeerClient, RespondingPeer, SideId, names};

/// The operator's choice of the data to keep.
#[derive(Clone, Copy, Debug)]
pub struct DataToKeep<'a> {
    /// Whether this server's side keeps its data. Otherwise the other side does.
    pub keep_local: bool,
    /// The name of a server of the other side, to choose among several sides.
    pub other: Option<&'a str>,
}

/// Sends the orders if `confirm` accepts the warning. Returns the report for the operator, or
/// `None` if the operator declined.
pub async fn resolve(
    config: &Config,
    env: &Env,
    choice: DataToKeep<'_>,
    confirm: impl FnOnce(&str) -> bool,
) -> Result<Option<String>, RestoreError> {
    let LocalData { identity, authority, mut history, .. } =
        LocalData::from_small_files(env, &config.db_dir)?;
    let (own, authority) = identity.zip(authority).ok_or(RestoreError::NotRunning)?;
    with_scratch_dir(env, async |scratch| {
        let others = PeerClient::new(env, scratch, identity::random_node(env), &authority).await?;
        // The contacts file of a newly restored server may lack that server's own addresses.
        others.add_addresses(own.node, config.peer_listen.addresses(&config.node_ips));
        let this = Member { id: own.node, name: config.node_name.clone(), ..Member::default() };
        history.add_own(&[this], Vec::new(), Vec::new());
        let responses = others.query(&mut history).await;
        let reported = responses.into_values().flat_map(|reply| reply.other_sides);
        let reported = reported.flat_map(|side| side.servers).map(raft::member_from_wire);
        history.add_own(&reported.collect::<Vec<_>>(), Vec::new(), Vec::new());
        let responses = others.query(&mut history).await;
        // A copy of this card may respond under the same id.
        let local = responses.get(&own.node).filter(|reply| reply.epoch == own.epoch);
        let local = sides::id(local.ok_or(RestoreError::NotRunning)?);
        let all = history.members().filter_map(|one| {
            let reply = responses.get(&one.id)?.clone();
            let current = reply.self_.clone().filter(|current| !current.peer_urls.is_empty());
            Some((current.map_or_else(|| one.clone(), raft::member_from_wire), reply))
        });
        let (kept, replaced) = divide(all.collect(), local, choice)?;
        let (target, kept) = (sides::id(&kept[0].1), members(&kept));
        let warning = format!(
            "WARNING: This replaces the data on {} with the data from {}, and restarts K3s there.\n{}",
            names(&members(&replaced)),
            names(&kept),
            super::report::UNDO
        );
        if !confirm(&warning) {
            return Ok(None);
        }
        match others.order(&replaced, OrderTarget::Side(SideId(target)), &kept).await {
            refused if refused.is_empty() => Ok(Some(format!(
                "Now resyncing: {}. `k3s-server status` shows the progress.",
                names(&members(&replaced))
            ))),
            refused => Err(RestoreError::OrderRefused(names(&refused))),
        }
    })
    .await
}

fn members(responders: &[RespondingPeer]) -> Vec<Member> {
    responders.iter().map(|(member, _)| member.clone()).collect()
}

/// Returns the servers that keep their data and the servers that replace theirs. Neither is empty.
fn divide(
    mut all: Vec<RespondingPeer>,
    local: u64,
    DataToKeep { keep_local, other }: DataToKeep<'_>,
) -> Result<(Vec<RespondingPeer>, Vec<RespondingPeer>), RestoreError> {
    all.retain(|(_, reply)| sides::has_side(reply));
    let (here, mut there): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, reply)| sides::id(reply) == local);
    let named = there.iter().filter(|(one, _)| other.is_none_or(|name| one.name == name));
    let chosen: BTreeSet<u64> = named.map(|(_, reply)| sides::id(reply)).collect();
    if there.is_empty() {
        return Err(RestoreError::NoSplit);
    } else if chosen.is_empty() || 1 < chosen.len() && !keep_local {
        return Err(RestoreError::WhichSide(names(&members(&there))));
    }
    there.retain(|(_, reply)| chosen.contains(&sides::id(reply)));
    let (kept, mut replaced) = if keep_local { (here, there) } else { (there, here) };
    // Otherwise the orders would leave no side that serves.
    if !kept.iter().any(|(_, reply)| sides::serves(reply)) {
        return Err(RestoreError::NoQuorum(names(&members(&kept))));
    }
    // The cluster would not admit a second server under the name of a running one.
    let duplicates = names(&members(&replaced));
    replaced.retain(|(one, _)| kept.iter().all(|(member, _)| member.name != one.name));
    if replaced.is_empty() {
        Err(RestoreError::DuplicateNames(duplicates))
    } else {
        Ok((kept, replaced))
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::proto::node::{HelloReply, LogId, Reset, Resets};

    use super::*;

    fn server(name: &str, restore: u64, serves: bool) -> RespondingPeer {
        let resets = Some(Resets { all: vec![Reset { id: restore, ..Reset::default() }] });
        let reply =
            HelloReply { resets, serves, last: Some(LogId::default()), ..HelloReply::default() };
        (Member { name: name.to_owned(), ..Member::default() }, reply)
    }

    /// The first server is the local one. Returns the names whose data is replaced, or the error.
    fn replaced(all: &[RespondingPeer], keep_local: bool, other: Option<&str>) -> String {
        match divide(all.to_vec(), sides::id(&all[0].1), DataToKeep { keep_local, other }) {
            Ok((_, replaced)) => replaced.into_iter().map(|(one, _)| one.name).collect(),
            Err(error) => format!("{error:?}").split('(').take(1).collect(),
        }
    }

    #[test]
    fn only_a_side_that_serves_and_is_named_unambiguously_is_kept() {
        let all = [server("a", 1, true), server("b", 1, true), server("c", 2, false)];
        let three_sides = [&all[..], &[server("d", 3, true)]].concat();
        let copies = [server("a", 1, true), server("a", 2, true), server("b", 2, true)];
        for (all, keep_local, other, expected) in [
            (&all[..], true, None, "c"),
            (&all, false, None, "NoQuorum"),
            (&all, true, Some("b"), "WhichSide"),
            (&all[..2], true, None, "NoSplit"),
            (&three_sides, true, None, "cd"),
            (&three_sides, true, Some("d"), "d"),
            (&three_sides, false, None, "WhichSide"),
            (&three_sides, false, Some("d"), "ab"),
            (&copies, true, None, "b"),
            (&copies, false, None, "DuplicateNames"),
        ] {
            assert_eq!(replaced(all, keep_local, other), expected, "{keep_local} {other:?}");
        }
    }
}
