//! Keeps the record of the board's subnet up to date while the daemon runs.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use super::address_choice::HostNetwork;
use super::record::Record;
use k3s_server_base::timings::Timings;

/// The longest time for which a new subnet is not recorded while a plugged cable has no address.
/// The port of a bridge never gets one.
const CABLE_TIMEOUT: Duration = Duration::from_mins(5);

/// The writer of the record, for as long as the board uses one address.
pub struct SubnetRecorder {
    address: IpAddr,
    cable_deadline: Instant,
    /// The record on the card. It is not written again, so that the operator can delete the file.
    written: Option<Record>,
}

impl SubnetRecorder {
    pub fn new(address: IpAddr, now: Instant) -> Self {
        let cable_deadline = now + Timings::of_process().pause(CABLE_TIMEOUT);
        Self { address, cable_deadline, written: None }
    }

    pub const fn address(&self) -> IpAddr {
        self.address
    }

    /// Records the address's subnet and interface once that is due. `is_listed` returns whether the
    /// cluster lists the address, and is called only if there is something to record.
    pub async fn update(
        &mut self,
        db_dir: &Path,
        network: &HostNetwork,
        now: Instant,
        is_listed: impl FnOnce() -> bool,
    ) {
        if network.record_of(self.address) == self.written {
            return;
        }

        let network = HostNetwork::with_record(db_dir);
        let Some(record) = network.record_after_use_of(self.address) else { return };
        let is_early = now < self.cable_deadline && network.should_await_cable(&record);
        if is_early || !is_listed() {
            return;
        }

        match record.write(db_dir).await {
            Ok(()) => self.written = Some(record),
            Err(error) => tracing::debug!(%error, "cannot record this board's subnet; retrying"),
        }
    }
}
