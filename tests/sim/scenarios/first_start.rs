//! A bootstrap and a join, with a power cut at every write.

use std::time::Duration;

use k3s_server::testkit::disk::Fault;

use super::WRITES_MAX;
use crate::cluster::Cluster;
use crate::machine::{Machine, raft_options};
use crate::world::World;

/// Cuts the power at each write of a bootstrap in turn. The next start must always complete the
/// bootstrap.
pub(super) async fn bootstrap_with_power_cuts(world: &World) -> Result<(), String> {
    for nth in 1..WRITES_MAX {
        let cluster = Cluster::new(world.clone(), raft_options(), Duration::from_millis(5));
        let machine = cluster.add_machine();
        if !cut_at(&cluster, &machine, nth, Duration::from_secs(20)).await? {
            return if nth < 10 {
                Err(format!("vacuous test: the bootstrap took only {nth} writes"))
            } else {
                Ok(())
            };
        }
        machine.retire();
    }
    Err("the bootstrap did not finish within the limit of writes".to_owned())
}

/// Cuts the power at each write of a joining server in turn. The server must always become a voter
/// in the end.
pub(super) async fn join_with_power_cuts(world: &World) -> Result<(), String> {
    for nth in 1..WRITES_MAX {
        let cluster = Cluster::new(world.clone(), raft_options(), Duration::from_millis(5));
        if !cluster.form(1).await {
            return Err("the cluster did not form".to_owned());
        }
        let joiner = cluster.add_machine();
        let admitted = {
            let (cluster, joiner) = (cluster.clone(), joiner.clone());
            tokio::spawn(async move { cluster.admit(&joiner, Duration::from_secs(60)).await })
        };
        let lost_power = cut_at(&cluster, &joiner, nth, Duration::from_secs(20)).await?;
        if !admitted.await.unwrap_or(false) {
            return Err(format!(
                "power cut at write {nth}: the server was not admitted: {:?}",
                cluster.statuses()
            ));
        }
        cluster.machines().iter().for_each(Machine::retire);
        if !lost_power {
            return if nth < 10 {
                Err(format!("vacuous test: the join took only {nth} writes"))
            } else {
                Ok(())
            };
        }
    }
    Err("the join did not finish within the limit of writes".to_owned())
}

/// Starts a machine, cuts its power at its `nth` write, and starts it again. Returns false if the
/// first start needed fewer writes.
async fn cut_at(
    cluster: &Cluster,
    machine: &Machine,
    nth: u64,
    timeout: Duration,
) -> Result<bool, String> {
    machine.expect_fault();
    machine.card.disk().fail(Fault::power_loss(nth));
    machine.start();
    let leads = || cluster.leader().filter(|_| machine.live().is_some());
    let settled = || {
        let lost_power = machine.card.disk().has_failed();
        let done =
            leads().is_some() && cluster.statuses().iter().all(|s| s.applied == s.last_index);
        (lost_power || done).then_some(lost_power)
    };
    let lost_power = cluster
        .wait(timeout, settled)
        .await
        .ok_or("the start neither finished nor reached the power cut")?;
    machine.power_cut();
    machine.clear_fault();
    machine.start();
    match cluster.wait(timeout, leads).await {
        Some(_) => Ok(lost_power),
        None => Err(format!("power cut at write {nth}: no leader within {timeout:?}")),
    }
}
