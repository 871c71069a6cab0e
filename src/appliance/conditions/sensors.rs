//! Measures the local hardware. It reads only values that the kernel has in memory, so a stalled
//! card cannot block it.

use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::sys::statvfs::statvfs;

use super::sections::{BackupSummary, BoardMeasurements, IoCounters};
use crate::boards::faults;
use k3s_server_base::env::host;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::formatting::{one_line, unix};
use k3s_server_base::hardware::{self, Card};
use k3s_server_base::metrics::backups;
use k3s_server_base::run_dir;
use k3s_server_host::undervoltage::PowerSupply;
use k3s_server_raft::Node;

/// The kernel's block statistics use this sector size, regardless of the device.
const SECTOR_BYTES: u64 = 512;

/// A reader for the local temperature, power supply and card statistics.
pub(super) struct Sensors {
    directory: PathBuf,
    runtime_dir: PathBuf,
    model: Option<String>,
    card: Option<Card>,
    /// Whether the data directory is stored in memory.
    pub(super) is_volatile: bool,
    run: u64,
    started: Instant,
}

impl Sensors {
    /// Detects the hardware of a node whose data is in `directory`.
    pub(super) fn find(node: &Node, directory: PathBuf) -> Self {
        let hardware::BoardHardware { model, card, .. } =
            blocking(|| hardware::inspect(Path::new("/"), &directory));
        let runtime_dir = run_dir::own().map(PathBuf::from).unwrap_or_default();
        let run = node.env().entropy.next_u64();
        let started = node.env().clock.now();
        let is_volatile = blocking(|| hardware::is_volatile(&directory));
        Self { directory, runtime_dir, model, card, is_volatile, run, started }
    }

    /// Returns the card's end-of-life warning, if it reports one.
    pub(super) fn worn(&self) -> Option<String> {
        self.card.as_ref()?.warning().as_deref().map(one_line)
    }

    pub(super) fn supply(&self) -> Option<PowerSupply> {
        PowerSupply::read(Path::new("/"), &self.runtime_dir)
    }

    pub(super) fn measurements(
        &self,
        node: &Node,
        backup: Option<BackupSummary>,
    ) -> BoardMeasurements {
        let clock = &node.env().clock;
        let file_system = statvfs(&self.directory).ok();
        let fsyncs = node.wal().stats().fsync_latency_micros;
        let running = clock.now().saturating_duration_since(self.started);
        BoardMeasurements {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            model: self.model.as_deref().map(one_line),
            clock: unix(clock.wall()),
            is_synchronized: clock.is_synchronized() == Some(true),
            celsius: faults::read_celsius(),
            card: self.card.as_ref().map(|card| {
                one_line(&format!("{} {}", card.medium.words(), card.name.as_deref().unwrap_or("")))
            }),
            free_bytes: file_system
                .map(|file_system| file_system.blocks_available() * file_system.fragment_size()),
            total_bytes: file_system
                .map(|file_system| file_system.blocks() * file_system.fragment_size()),
            counters: IoCounters {
                run: self.run,
                millis: running.as_millis().try_into().unwrap_or(u64::MAX),
                fsyncs: fsyncs.buckets,
                fsync_micros: fsyncs.sum,
                datastore_bytes: host::written_bytes(),
                card_bytes: self.card_bytes(),
            },
            backup,
            in_s3: backups::seen().in_s3,
        }
    }

    fn card_bytes(&self) -> Option<u64> {
        let path = format!("/sys/class/block/{}/stat", self.card.as_ref()?.device);
        written_bytes(&std::fs::read_to_string(path).ok()?)
    }
}

/// Parses the bytes written from a block device's `stat` file, whose seventh field counts written
/// sectors.
fn written_bytes(stat: &str) -> Option<u64> {
    stat.split_whitespace().nth(6)?.parse::<u64>().ok()?.checked_mul(SECTOR_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_written_are_the_seventh_number_in_sectors() {
        let stat = "   21554     7045  1650346    66113    90817    61218  2394880  1180344   0\n";
        assert_eq!(written_bytes(stat), Some(2_394_880 * 512));
        assert_eq!(written_bytes("1 2 3"), None);
    }
}
