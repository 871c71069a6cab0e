//! Ends a split brain: orders the servers of one side to take the data of another side.
//!
//! Only the peer port is used, so this also works on and for servers that wait for a quorum.

use std::collections::{BTreeMap, BTreeSet};

use k3s_server_base::env::Env;
use k3s_server_base::proto::node::{Inventory, InventoryRequest};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::identity;
use k3s_server_cluster::split_brain::sides;
use k3s_server_cluster::start_check::CommandCredentials;
use k3s_server_cluster::token;
use k3s_server_raft::{self as raft, Member};
use k3s_server_settings::config::Config;

use super::backup::with_scratch_dir;
use super::error::RestoreError;
use super::local_data::LocalData;
use super::peer_client::{PeerClient, RespondingPeer, names};
use super::probing::PeerResponses;
use super::replaced_history::ReplacedHistory;

/// The operator's choice of the data to keep.
#[derive(Clone, Copy, Debug)]
pub struct DataToKeep<'a> {
    /// Whether this server's side keeps its data. Otherwise the other side does.
    pub keep_local: bool,
    /// The name of a server of the other side, to choose among several sides.
    pub other: Option<&'a str>,
}

/// The facts about one side that help the operator to choose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SideSummary {
    /// The names and addresses of the side's servers.
    pub servers: String,
    /// The time of the last write, in seconds since 1970, if a server has reported it.
    pub last_write: Option<u64>,
    /// The size of the state.
    pub bytes: u64,
}

/// The choice that the operator must confirm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolution {
    /// The side that keeps its data.
    pub kept: SideSummary,
    /// The sides whose data is replaced.
    pub replaced: Vec<SideSummary>,
}

/// Sends the orders if `confirm` accepts the choice. Returns the report for the operator, or
/// `None` if the operator declined.
pub async fn resolve(
    config: &Config,
    env: &Env,
    choice: DataToKeep<'_>,
    confirm: impl AsyncFnOnce(&Resolution) -> bool,
) -> Result<Option<String>, RestoreError> {
    let local = LocalData::from_small_files(env, &config.db_dir)?;
    let configured = config.token.as_ref().and_then(|source| token::peek(env, source));
    let credentials = local.command_credentials(env, &config.db_dir, configured);
    let LocalData { identity, authority, mut history, .. } = local;
    let (own, authority) = identity.zip(authority).ok_or(RestoreError::NotRunning)?;

    with_scratch_dir(env, async |scratch| {
        let others = PeerClient::new(env, scratch, identity::random_node(env), &authority).await?;
        // The contacts file of a newly restored server may lack that server's own addresses.
        others.add_addresses(own.node, config.peer_listen.addresses(&config.node_ips));
        let this = Member { id: own.node, name: config.node_name.clone(), ..Member::default() };
        history.add_own(&[this], Vec::new(), Vec::new());
        let responses = query_all_sides(&others, &mut history).await;

        // A copy of this card may respond under the same id.
        let local = responses.get(&own.node).filter(|reply| reply.epoch == own.epoch);
        let local = local.ok_or(RestoreError::NotRunning)?;
        let lists_split = !local.other_sides.is_empty();
        let responders = responding_members(&history, &responses);
        let (kept, replaced) = match divide(responders, sides::id(local), choice) {
            // This server lists the other side for a while after its last response.
            Err(RestoreError::SplitSeenElsewhere(_)) if lists_split => Err(RestoreError::NoSplit),
            divided => divided,
        }?;
        others.check_permission(&replaced, &credentials).await?;

        let servers = [members(&kept), members(&replaced)].concat();
        let wanted = InventoryRequest { last_write: true, ..InventoryRequest::default() };
        let inventories = others.inventories(&servers, wanted).await;
        let resolution = Resolution {
            kept: summaries(&kept, &inventories).remove(0),
            replaced: summaries(&replaced, &inventories),
        };
        if !confirm(&resolution).await {
            return Ok(None);
        }

        let sent = send_orders(&others, &servers, &kept, &replaced, &credentials).await;
        // A server that is still storing its order must not count as serving for another command.
        if !matches!(sent, Err(RestoreError::OrderUnconfirmed(_))) {
            others.release(&servers).await;
        }
        sent?;

        let replaced = names(&members(&replaced));
        Ok(Some(format!("Now resyncing: {replaced}. `k3s-server status` shows the progress.")))
    })
    .await
}

/// Queries the known servers, and then also the servers that they report on other sides.
async fn query_all_sides(client: &PeerClient, history: &mut ReplacedHistory) -> PeerResponses {
    let responses = client.query(history).await;
    let on_other_sides: Vec<Member> = responses
        .into_values()
        .flat_map(|reply| reply.other_sides)
        .flat_map(|side| side.servers)
        .map(raft::member_from_wire)
        .collect();

    history.add_own(&on_other_sides, Vec::new(), Vec::new());
    client.query(history).await
}

/// Pairs each response with its member. The addresses in a response replace the recorded ones.
fn responding_members(history: &ReplacedHistory, responses: &PeerResponses) -> Vec<RespondingPeer> {
    let mut responders = Vec::new();
    for recorded in history.members() {
        let Some(reply) = responses.get(&recorded.id) else { continue };
        let member = match &reply.self_ {
            Some(current) if !current.peer_urls.is_empty() => {
                raft::member_from_wire(current.clone())
            }
            _ => recorded.clone(),
        };
        responders.push((member, reply.clone()));
    }
    responders
}

/// Sends the orders, unless another command is doing so or has done so since the question. Two
/// opposite commands would otherwise leave no server that serves.
async fn send_orders(
    others: &PeerClient,
    servers: &[Member],
    kept: &[RespondingPeer],
    replaced: &[RespondingPeer],
    credentials: &CommandCredentials,
) -> Result<(), RestoreError> {
    if !still_serves(kept, &others.reserve_for_split(servers).await?) {
        return Err(RestoreError::KeptSideChanged(names(&members(kept))));
    }
    let target = sides::id(&kept[0].1);
    let failed = others.order(replaced, target, &members(kept), credentials).await;
    if !failed.unknown.is_empty() {
        let all = failed.unknown.iter().chain(&failed.not_accepted);
        Err(RestoreError::OrderUnconfirmed(names(all)))
    } else if !failed.not_accepted.is_empty() {
        Err(RestoreError::OrderRefused(names(&failed.not_accepted)))
    } else {
        Ok(())
    }
}

/// Returns whether a server of the kept side still serves, and none has received a new order.
fn still_serves(kept: &[RespondingPeer], responses: &PeerResponses) -> bool {
    let mut serves = false;
    for (member, before) in kept {
        let Some(now) = responses.get(&member.id) else { continue };
        if now.yields && now.ordered_to != before.ordered_to {
            return false;
        }
        serves |= sides::serves(now);
    }
    serves
}

/// Describes each side among these servers.
fn summaries(
    servers: &[RespondingPeer],
    inventories: &BTreeMap<NodeId, Inventory>,
) -> Vec<SideSummary> {
    let ids: BTreeSet<u64> = servers.iter().map(|(_, reply)| sides::id(reply)).collect();

    let mut summaries = Vec::new();
    for id in ids {
        let side: Vec<_> = servers.iter().filter(|(_, reply)| sides::id(reply) == id).collect();
        let last_write = side
            .iter()
            .filter_map(|(member, _)| inventories.get(&member.id))
            .map(|inventory| inventory.last_write)
            .max();
        summaries.push(SideSummary {
            servers: names(side.iter().map(|(member, _)| member)),
            last_write: last_write.filter(|time| *time > 0),
            bytes: side.iter().map(|(_, reply)| reply.state_bytes).max().unwrap_or_default(),
        });
    }
    summaries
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
    if there.is_empty() {
        let in_contact = here.iter().filter(|(_, reply)| !reply.other_sides.is_empty());
        let in_contact: Vec<&str> = in_contact.map(|(one, _)| &*one.name).collect();
        return Err(match in_contact.join(" or ") {
            names if names.is_empty() => RestoreError::NoSplit,
            names => RestoreError::SplitSeenElsewhere(names),
        });
    }

    let named = there.iter().filter(|(one, _)| other.is_none_or(|name| one.name == name));
    let chosen: BTreeSet<u64> = named.map(|(_, reply)| sides::id(reply)).collect();
    let is_ambiguous = chosen.len() > 1 && !keep_local;
    if chosen.is_empty() || is_ambiguous {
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
