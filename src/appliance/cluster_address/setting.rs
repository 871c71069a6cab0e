//! Stores which address the cluster uses.
//!
//! The configuration key `cluster-address` sets the address only if the cluster has never had one.
//! From then on the stored record is authoritative, so that servers with different configuration
//! files agree, and only `config apply` and `address` change it.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::boards::record::{self, ClusterRecord, RecordError};
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::task_health;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_raft::Node;
use k3s_server_settings::config::Config;
use k3s_server_store::mvcc::Store;

/// The interval at which the record is read.
const INTERVAL: Duration = Duration::from_secs(1);

/// The record that holds the cluster address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressSetting {
    /// The address, or `None` if it was removed. A leftover line in a configuration file does not
    /// bring it back.
    pub address: Option<Ipv4Addr>,
    /// The address before the last change, by which an old file is recognized.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<Ipv4Addr>,
}

impl ClusterRecord for AddressSetting {
    const NAME: &'static str = "cluster-address";
}

/// Reads the address from the local store, before the node runs. Read errors are reported
/// elsewhere.
pub fn stored(store: &Store) -> Option<Ipv4Addr> {
    record::get_stored::<AddressSetting>(store).ok()?.value?.address
}

/// Returns the address that the local server has stored or, if there is no record yet, the
/// configured one that it is about to store.
pub async fn fetch(config: &Config) -> Result<Option<Ipv4Addr>, RecordError> {
    let found = record::get_local_through::<AddressSetting>(&ClientTarget::of(config)).await?;
    Ok(found.value.map_or(config.cluster_address, |setting| setting.address))
}

/// Replaces the address `from` with `to`. Returns whether the cluster then has `to`, which is false
/// if another command has changed the address.
pub async fn replace(
    connection: &ClientTarget,
    from: Option<Ipv4Addr>,
    to: Option<Ipv4Addr>,
) -> Result<bool, RecordError> {
    let found = record::get_through::<AddressSetting>(connection).await?;
    let AddressSetting { address, previous } = found.value.unwrap_or_default();
    if address != from {
        return Ok(address == to);
    }
    let next = AddressSetting { address: to, previous: from.or(previous) };
    record::swap_through(connection, found.revision, Some(&next)).await
}

/// Publishes every change of the record to `to`, and stores the configured address if there is no
/// record. It is a separate task because it may block on the card.
pub(super) async fn follow(
    node: Node,
    written: Option<Ipv4Addr>,
    to: watch::Sender<Option<IpAddr>>,
) {
    let mut compared = None;
    loop {
        match record::get::<AddressSetting>(&node).map(|found| found.value) {
            Ok(Some(setting)) => {
                publish(setting.address, &to);
                if compared.replace(setting) != Some(setting) {
                    compare(written, setting.address);
                }
            }
            Ok(None) => {
                publish(None, &to);
                // Only the first server's write succeeds. After an error, the next iteration
                // retries.
                let first = AddressSetting { address: written, previous: None };
                if written.is_some() && record::swap(&node, 0, Some(&first)).await.unwrap_or(false)
                {
                    publish(written, &to);
                }
            }
            Err(error) => task_health::failed(error),
        }
        task_health::rest(&*node.env().clock, INTERVAL).await;
    }
}

fn publish(address: Option<Ipv4Addr>, to: &watch::Sender<Option<IpAddr>>) {
    let address = address.map(IpAddr::V4);
    if to.send_if_modified(|known| std::mem::replace(known, address) != address) {
        announce!(
            EventId::ClusterAddressChanged,
            "the cluster address is now {}",
            describe(address)
        );
    }
}

fn describe(address: Option<impl ToString>) -> String {
    address.map_or_else(|| "none".to_owned(), |address| address.to_string())
}

fn compare(written: Option<Ipv4Addr>, address: Option<Ipv4Addr>) {
    if let Some(written) = written.filter(|_| written != address) {
        announce!(
            EventId::ConfigurationWarning,
            fix: "run `k3s-server config apply` on this server; or write the stored address into its file",
            { fields::ADDRESS } = %written,
            "cluster-address is set to {written} on this server but has no effect: the \
             cluster's stored address is {}",
            describe(address)
        );
    }
}
