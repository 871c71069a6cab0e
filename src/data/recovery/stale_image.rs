//! Stops a running server whose card turns out to be an old image or that receives an order, and
//! later reports the writes that only the quarantined data has.
//!
//! An image from before the other servers joined is alone in its cluster, so it serves without
//! asking any peer. It finds out when a peer calls. It then stops serving, quarantines its data,
//! and resyncs.

use std::path::{Path, PathBuf};

use tokio::sync::watch;

use super::diverged_writes::{self, OnlyHere, Reference};
use super::instance_end::RecoveryError;
use super::instance_end::{AfterInstance, stopped};
use super::last_write;
use super::rejoin::Rejoin;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::client::block_on;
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
        finding = running_check.run(&node) => Some(finding),
        () = stopped(stopping) => None,
    };
    last_write::save_before_close(&node, &rejoin.path).await;
    match finding {
        None => Ok(AfterInstance::Stop),
        Some(DataProblem::Ordered) => Ok(AfterInstance::Restart),
        Some(DataProblem::Outdated(OutdatedData { what, who, membership })) => {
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

/// Compares each quarantine directory with the cluster's data unless that has been done, and logs
/// the writes that the cluster lacks.
pub async fn log_diverged_writes(env: Env, path: PathBuf, store: Store) {
    // A read error is ignored, because the store reports it and stops the node.
    let Ok(reference) = blocking(|| Reference::of(&store)) else { return };
    let all = blocking(|| diverged_writes::not_compared(&env, &path, reference));
    for one in all.unwrap_or_default() {
        let quarantine_dir = path.join(&one.name);
        // The operator who has restored a backup expects to lose writes, and has been warned.
        let is_news = one.is_quarantine() && !diverged_writes::has_report(&env, &quarantine_dir);
        let env = env.clone();
        let from = quarantine_dir.clone();
        let store = store.clone();
        let work = async move {
            let found = diverged_writes::compare(&env, &from, &store).await?;
            let report = diverged_writes::report(&env, &from, reference, &found).await;
            Ok::<_, String>((report.map_err(|error| error.to_string())?, found))
        };
        // The process is stopping, and the next start repeats the comparison.
        let Ok(Ok(compared)) = tokio::task::spawn_blocking(|| block_on(work)).await else { return };
        match compared {
            Ok((report, found)) => log_result(&quarantine_dir, &report, &found, is_news),
            Err(error) => tracing::warn!(
                %error,
                "cannot read {} to check whether it has writes that the cluster lacks",
                quarantine_dir.display()
            ),
        }
    }
}

fn log_result(quarantine_dir: &Path, report: &Path, found: &OnlyHere, is_news: bool) {
    let quarantine_dir = quarantine_dir.display();
    if let Some(error) = &found.log_error {
        tracing::warn!(
            %error,
            "the log in {quarantine_dir} is damaged, so its last writes were not compared with the \
             cluster's data"
        );
    } else if found.writes == 0 {
        tracing::info!("the cluster has every write of the data in {quarantine_dir}");
    }
    if found.writes == 0 {
        return;
    } else if !is_news {
        let writes = found.writes;
        let report = report.display();
        return tracing::info!("{report} lists {writes} writes that the cluster does not have");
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
