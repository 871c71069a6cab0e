//! Which address the cluster has.
//!
//! The key `cluster-address` gives it one if it has never had any. From then on the record counts,
//! so that servers with different files agree, and only `k3s-server address` changes it.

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

/// Between two looks at the record.
const INTERVAL: Duration = Duration::from_secs(1);

/// The record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressSetting {
    /// `None`: it was removed, and a line that is left in a file does not bring it back.
    pub address: Option<Ipv4Addr>,
}

impl ClusterRecord for AddressSetting {
    const NAME: &'static str = "cluster-address";
}

/// The address on this card, before the node runs. What cannot be read is reported elsewhere.
pub fn stored(store: &Store) -> Option<Ipv4Addr> {
    record::get_stored::<AddressSetting>(store).ok()?.value?.address
}

/// The address that this host's server knows, or is about to give its cluster.
pub async fn ask(config: &Config) -> Result<Option<Ipv4Addr>, RecordError> {
    let found = record::get_local_through::<AddressSetting>(&ClientTarget::of(config)).await?;
    Ok(found.value.map_or(config.cluster_address, |setting| setting.address))
}

/// Tells of every change of the record. A task of its own, because it may wait for the card.
pub(super) async fn follow(
    node: Node,
    written: Option<Ipv4Addr>,
    to: watch::Sender<Option<IpAddr>>,
) {
    let mut compared = None;
    loop {
        match record::get::<AddressSetting>(&node).map(|found| found.value) {
            Ok(Some(setting)) => {
                tell(setting.address, &to);
                if compared.replace(setting) != Some(setting) {
                    compare(written, setting.address);
                }
            }
            Ok(None) => {
                tell(None, &to);
                // Only the first write succeeds. After a failure the next round tries again.
                let first = AddressSetting { address: written };
                if written.is_some() && record::swap(&node, 0, Some(&first)).await.unwrap_or(false)
                {
                    tell(written, &to);
                }
            }
            Err(error) => task_health::failed(error),
        }
        task_health::rest(&*node.env().clock, INTERVAL).await;
    }
}

fn tell(address: Option<Ipv4Addr>, to: &watch::Sender<Option<IpAddr>>) {
    let address = address.map(IpAddr::V4);
    if to.send_if_modified(|known| std::mem::replace(known, address) != address) {
        announce!(EventId::ClusterAddressChanged, "the cluster address is {} now", word(address));
    }
}

fn word(address: Option<impl ToString>) -> String {
    address.map_or_else(|| "none".to_owned(), |address| address.to_string())
}

fn compare(written: Option<Ipv4Addr>, address: Option<Ipv4Addr>) {
    if let Some(written) = written.filter(|_| written != address) {
        announce!(
            EventId::ConfigurationWarning,
            fix: "remove `cluster-address` from the file, or run `k3s-server address set` with its value",
            { fields::ADDRESS } = %written,
            "cluster-address is {written} on this server, and has no effect: the cluster remembers {}",
            word(address)
        );
    }
}
