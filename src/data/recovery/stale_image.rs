//! Stops a running server whose card turns out to be an old image or that receives an order, and
//! later reports the writes that only the quarantined data has.
//!
//! An image from before the other servers joined is alone in its cluster, so it serves without
//! asking any peer. It finds out when a peer calls. It then stops serving, quarantines its data,
//! and resyncs.

use std::path::{Path, PathBuf};

use tokio::sync::watch;

use super::diverged_writes;
use super::instance_end::RecoveryError;
use super::instance_end::{AfterInstance, stopped};
use super::rejoin::Rejoin;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::start_check::{DataProblem, OutdatedData, RunningCheck};
use k3s_server_raft::Node;
use k3s_server_store::mvcc::Store;

/// The number of keys that the log message names.
const KEYS_NAMED: usize = 5;

/// The inputs of [`leave_when_outdated`].
pub struct StaleImageCheck {
    /// The running node.
    pub node: Node,
    /// The check that queries the peers.
    pub running_check: RunningCheck,
    /// The handle that gives the node a new id.
    pub rejoin: Rejoin,
}

/// Ends this instance when a peer proves that the card is an old image, or when an order arrives.
pub async fn leave_when_outdated(
    stale_image_check: StaleImageCheck,
    stopping: watch::Receiver<bool>,
) -> Result<AfterInstance, RecoveryError> {
    let StaleImageCheck { node, running_check, rejoin } = stale_image_check;
    let finding = tokio::select! {
        finding = running_check.run(&node) => finding,
        () = stopped(stopping) => return Ok(AfterInstance::Stop),
    };
    match finding {
        DataProblem::Ordered => Ok(AfterInstance::Restart),
        DataProblem::Outdated(OutdatedData { what, who, membership }) => {
            announce!(
                EventId::Quarantined,
                { fields::PEER } = %who,
                "node {who} shows that this server's card is an old image: {what}. This server \
                 stops serving, quarantines its data, and resyncs"
            );
            rejoin.begin_with_members(membership).await
        }
    }
}

/// Compares each new quarantine directory with the cluster's data, and logs the writes that the
/// cluster lacks.
pub async fn log_diverged_writes(env: Env, path: PathBuf, store: Store) {
    let reported = async {
        for quarantine_dir in diverged_writes::not_compared(&env, &path)? {
            let (reading, from, store) = (env.clone(), quarantine_dir.clone(), store.clone());
            let compared = tokio::task::spawn_blocking(move || {
                diverged_writes::compare(&reading, &from, &store)
            });
            // The process is stopping, and the next start repeats the comparison.
            let Ok(found) = compared.await else { return Ok(()) };
            let found = found?;
            let report = diverged_writes::report(&env, &quarantine_dir, &found).await?;
            log_result(&quarantine_dir, &report, &found);
        }
        Ok::<_, diverged_writes::CompareError>(())
    };
    if let Err(error) = reported.await {
        tracing::warn!(
            %error,
            "cannot read the quarantined data to check whether it has writes that the cluster \
             lacks; every acknowledged write is on a majority of the servers"
        );
    }
}

fn log_result(quarantine_dir: &Path, report: &Path, found: &diverged_writes::OnlyHere) {
    let quarantine_dir = quarantine_dir.display();
    if found.writes == 0 {
        tracing::info!("the cluster has every write of the data in {quarantine_dir}");
        return;
    }
    let keys: Vec<&str> = found.lines.iter().take(KEYS_NAMED).map(|(_, key)| &**key).collect();
    announce!(
        EventId::SetAside,
        "{} writes were only on this card, and the cluster does not have them: {}{}. They are \
         listed in {}",
        found.writes,
        keys.join(", "),
        if keys.len() < found.lines.len() { ", …" } else { "" },
        report.display()
    );
}
