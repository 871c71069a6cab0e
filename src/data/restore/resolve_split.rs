//! Tells the servers of one side of a split to set their data aside and join the other side.

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::proto::node::{HelloReply, OtherSide};
use k3s_server_cluster::identity::{self, Identity};
use k3s_server_cluster::start_check::sides;
use k3s_server_raft::Member;

use super::backup::apart;
use super::error::RestoreError;
use super::here::Here;
use super::others::Others;

async fn with_others<T: Default>(
    env: &Env,
    dir: &Path,
    call: impl AsyncFnOnce(&Others) -> T,
) -> Result<T, RestoreError> {
    let Some(authority) = Here::glance(env, dir)?.authority else { return Ok(T::default()) };
    apart(env, async |scratch| {
        Ok(call(&Others::new(env, scratch, identity::random_node(env), &authority).await?).await)
    })
    .await
}

/// Takes out of `members` those that have gone to another side than the server in `dir`. Returns
/// the other sides that the rest hear, each once.
pub async fn other_sides(
    env: &Env,
    dir: &Path,
    members: &mut Vec<Member>,
) -> Result<Vec<OtherSide>, RestoreError> {
    let answers =
        with_others(env, dir, async |others| others.finder.answers(members).await).await?;
    let own = Identity::load(env, dir)?.map(|own| own.node);
    let side = |reply: &HelloReply| reply.resets.as_ref().map(|resets| sides::id(&resets.all));
    let own = answers.iter().find(|(who, _)| Some(*who) == own).and_then(|(_, reply)| side(reply));
    let (here, gone): (Vec<_>, Vec<_>) =
        answers.into_iter().partition(|(_, reply)| side(reply) == own);
    members.retain(|member| gone.iter().all(|(who, _)| *who != member.id));
    let mut sides: Vec<_> = here.into_iter().flat_map(|(_, reply)| reply.other_sides).collect();
    sides.sort_by_key(|side| side.id);
    sides.dedup_by_key(|side| side.id);
    Ok(sides)
}

/// Returns those that have not taken the order.
pub async fn order(
    env: &Env,
    dir: &Path,
    side: &[Member],
    to: &OtherSide,
) -> Result<Vec<Member>, RestoreError> {
    with_others(env, dir, async |others| {
        let tell = async |one: &Member| {
            let reply = others.finder.order_to_yield(one, to).await;
            reply.is_none_or(|reply| !reply.yields).then(|| one.clone())
        };
        futures_util::future::join_all(side.iter().map(tell)).await.into_iter().flatten().collect()
    })
    .await
}
