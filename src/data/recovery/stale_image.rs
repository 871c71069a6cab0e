//! Takes a server out of service whose card turns out to be an old image, and says afterwards which
//! writes only that card had.
//!
//! An image from before the others joined makes a server that is alone in its cluster: it serves at
//! once, because there is no peer to ask. It finds out as soon as one of the others calls. From
//! then on it answers no client, sets its data aside and is resynchronised by them.

use std::path::{Path, PathBuf};

use tokio::sync::watch;

use super::diverged_writes;
use super::instance_end::HealError;
use super::instance_end::{Next, stopped};
use super::rejoin::Rejoin;
use super::restored;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::start_check::{DataProblem, OutdatedData, RunningCheck};
use k3s_server_raft::Node;
use k3s_server_store::mvcc::Store;

/// Keys that a message names.
const KEYS_NAMED: usize = 5;

/// A running node, and what it takes to leave.
pub struct StaleImageCheck {
    /// The running node.
    pub node: Node,
    /// Asks the nodes that call.
    pub inquirer: RunningCheck,
    /// Gives the node a new id.
    pub rejoin: Rejoin,
}

/// Ends this instance when another server shows that the card is an old image, or that a backup
/// was restored; the next one begins without its data.
pub async fn leave_when_outdated(
    stale_image_check: StaleImageCheck,
    stopping: watch::Receiver<bool>,
) -> Result<Next, HealError> {
    let StaleImageCheck { node, inquirer, rejoin } = stale_image_check;
    let finding = tokio::select! {
        finding = inquirer.run(&node) => finding,
        () = stopped(stopping) => return Ok(Next::Stop),
    };
    match finding {
        DataProblem::Restored(restored) => restored::follow(&rejoin, restored).await,
        DataProblem::Outdated(OutdatedData { what, who, membership }) => {
            announce!(
                EventId::Quarantined,
                { fields::PEER } = %who,
                "this server's card is an old image: {what}, as node {who} shows. It stops serving, sets its data aside, and is resynchronised"
            );
            rejoin.begin_among(membership).await
        }
    }
}

/// Compares data that was set aside with the cluster's, once, and tells of writes that the cluster
/// does not have.
pub async fn tell_what_only_it_had(env: Env, path: PathBuf, store: Store) {
    let told = async {
        for aside in diverged_writes::not_compared(&env, &path)? {
            let (reading, from, store) = (env.clone(), aside.clone(), store.clone());
            let compared = tokio::task::spawn_blocking(move || {
                diverged_writes::compare(&reading, &from, &store)
            });
            // The process is stopping; the next start compares.
            let Ok(found) = compared.await else { return Ok(()) };
            let found = found?;
            let report = diverged_writes::report(&env, &aside, &found).await?;
            tell(&aside, &report, &found);
        }
        Ok::<_, diverged_writes::CompareError>(())
    };
    if let Err(error) = told.await {
        tracing::warn!(
            %error,
            "the data that was set aside cannot be read, so it is not known whether it had more than the cluster. A write that was acknowledged is on a majority of the servers"
        );
    }
}

fn tell(aside: &Path, report: &Path, found: &diverged_writes::OnlyHere) {
    let aside = aside.display();
    if found.writes == 0 {
        tracing::info!("the cluster has every write of the data in {aside}");
        return;
    }
    let keys: Vec<&str> = found.lines.iter().take(KEYS_NAMED).map(|(_, key)| &**key).collect();
    announce!(
        EventId::SetAside,
        "{} writes were on this card only, and the cluster does not have them: {}{}. They are listed in {}",
        found.writes,
        keys.join(", "),
        if keys.len() < found.lines.len() { ", …" } else { "" },
        report.display()
    );
}
