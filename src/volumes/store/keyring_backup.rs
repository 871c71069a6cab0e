//! Backs up the datastore before a disk or a bucket loses its previous password.
//!
//! Those copies outlive the cards. Without this backup, a cluster that is restored after a fire
//! would know only a password that no longer opens them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::secrets::Keyring;
use k3s_server_appliance::boards;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{
    BackupsReply, BackupsRequest, DeleteBackups, Nothing, SaveBackup,
};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_data::backup::places::{CARDS, DIRECTORY};

const NAME: &str = "volume-password";
const SAVE_TIMEOUT: Duration = Duration::from_hours(1);

/// The time until the next attempt after one that has written to a card in vain.
const RETRY_DELAY: Duration = Duration::from_mins(30);

/// The progress of the backups for one password.
#[derive(Default)]
pub(super) struct KeyringBackup {
    password: String,
    /// The buckets and the directories that have a backup with it.
    places: BTreeSet<String>,
    failed: Option<(Instant, VolumeFailure)>,
}

async fn call(
    server: &ClientTarget,
    operation: Operation,
    passed_on: bool,
) -> Result<BackupsReply> {
    let channel = server.open_for(SAVE_TIMEOUT).await.cannot("reach that server")?;
    let request =
        BackupsRequest { operation: Some(operation), passed_on, ..BackupsRequest::default() };
    let reply = AdminClient::new(channel).backups(request).await;
    Ok(reply.map_err(|status| VolumeFailure::other(status.message()))?.into_inner())
}

impl KeyringBackup {
    /// Succeeds once the datastore's backup targets have the current password. A server that is off
    /// is waited for only if no other one has a disk or a bucket.
    pub(super) async fn ensure(
        &mut self,
        datastore: &ClientTarget,
        keyring: &Keyring,
    ) -> Result<()> {
        if self.password != keyring.current {
            *self = Self { password: keyring.current.clone(), ..Self::default() };
        }
        if let Some((_, failure)) = self.failed.as_ref().filter(|it| Instant::now() < it.0) {
            return Err(failure.clone());
        }
        let mut listed = Ok(());
        for report in boards::fetch_reports(datastore).await.cannot("read the servers' reports")? {
            let name = &report.member.name;
            let server = datastore.to(&report.member.client_urls);
            let action = format!("back up the datastore with the new password on {name}");
            match call(&server, Operation::List(Nothing {}), false).await {
                Ok(reply) => {
                    let mut places = BTreeSet::from_iter(reply.retention.into_keys());
                    if places.remove(DIRECTORY) {
                        places.insert(format!("{DIRECTORY} of {name}"));
                    }
                    self.save(&server, places, &action).await?;
                }
                Err(failure) => listed = Err(failure).cannot(action),
            }
        }
        if self.places.iter().any(|place| place != CARDS) { Ok(()) } else { listed }
    }

    async fn save(
        &mut self,
        server: &ClientTarget,
        places: BTreeSet<String>,
        action: &str,
    ) -> Result<()> {
        if places.is_subset(&self.places) {
            return Ok(());
        }
        // With `passed_on`, the server first catches up, and does not delegate the backup.
        let save = SaveBackup { name: NAME.to_owned(), ..SaveBackup::default() };
        let BackupsReply { files, trouble, .. } =
            call(server, Operation::Save(save), true).await.cannot(action)?;
        if trouble.is_empty() {
            self.places.extend(places);
            return Ok(());
        }
        // The upload has failed, and the files of repeated attempts must not fill the card.
        let names = files.into_iter().map(|file| file.name).collect();
        drop(call(server, Operation::Delete(DeleteBackups { names }), false).await);
        let retry_at = Instant::now() + Timings::of_process().pause(RETRY_DELAY);
        Err(trouble).cannot(action).inspect_err(|it| self.failed = Some((retry_at, it.clone())))
    }
}
