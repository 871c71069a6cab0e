//! Tells the servers of one side of a split to set their data aside and join the other side.

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::proto::node::OtherSide;
use k3s_server_cluster::identity;
use k3s_server_cluster::raft::Member;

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

/// The other sides that these servers hear, each once. `dir` is the data directory of one of them.
pub async fn other_sides(
    env: &Env,
    dir: &Path,
    side: &[Member],
) -> Result<Vec<OtherSide>, RestoreError> {
    let answers = with_others(env, dir, async |others| others.finder.answers(side).await).await?;
    let mut sides: Vec<_> = answers.into_iter().flat_map(|(_, reply)| reply.other_sides).collect();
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
