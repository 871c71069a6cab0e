//! Finds out whether a board is there that sends no reports: a worker, with or without this
//! program, or a server that was not heard since the start.
//!
//! A kernel that runs answers a connection, if only by refusing it. A firewall may not, so silence
//! counts only of a board that has answered before, or that does not even answer ARP.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::decision::Reach;
use k3s_server_base::env::Clock;

/// Between two knocks.
const INTERVAL: Duration = Duration::from_secs(2);

/// Wi-Fi that saves power takes some hundred milliseconds.
const PATIENCE: Duration = Duration::from_millis(700);

/// Nothing listens at the first on a worker, so no journal hears of it. The kubelet's is open in a
/// firewall that is set up for K3s.
const PORTS: [u16; 2] = [2380, 10250];

/// A board to knock at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Door {
    pub(super) address: IpAddr,
    /// The revision of its kubelet's lease.
    pub(super) kubelet: i64,
    /// It is a server, whose port is open for the others.
    pub(super) is_server: bool,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    door: Door,
    /// Its silence means something.
    has_answered: bool,
    /// The kubelet's revision at the first of the knocks that it has not answered.
    silent_since: Option<i64>,
    reach: Reach,
}

impl Known {
    const fn new(door: Door) -> Self {
        Self { door, has_answered: door.is_server, silent_since: None, reach: Reach::Unknown }
    }

    fn note(&mut self, answers: bool, lacks_arp: bool) {
        if answers {
            (self.has_answered, self.silent_since, self.reach) = (true, None, Reach::Answers);
            return;
        }
        // A kubelet that reports behind a silent door has a firewall before it.
        self.has_answered &=
            *self.silent_since.get_or_insert(self.door.kubelet) == self.door.kubelet;
        self.reach = if self.has_answered || lacks_arp { Reach::Off } else { Reach::Unknown };
    }
}

/// The boards that are knocked at, by their Nodes' names.
#[derive(Debug, Default)]
pub(super) struct Knocks(Mutex<BTreeMap<String, Known>>);

impl Knocks {
    fn known(&self) -> MutexGuard<'_, BTreeMap<String, Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Knocks at these from now on. Returns what the last knocks have shown.
    pub(super) fn at(&self, doors: BTreeMap<String, Door>) -> BTreeMap<String, Reach> {
        let mut known = self.known();
        known.retain(|name, one| doors.get(name).is_some_and(|it| it.address == one.door.address));
        for (name, door) in doors {
            known.entry(name).or_insert(Known::new(door)).door = door;
        }
        known.iter().map(|(name, one)| (name.clone(), one.reach)).collect()
    }

    pub(super) async fn run(&self, clock: &dyn Clock) {
        loop {
            let pause = clock.sleep(k3s_server_base::task_health::on_the_beat(INTERVAL));
            let addresses: Vec<_> = self.known().values().map(|one| one.door.address).collect();
            let answers = join_all(addresses.iter().copied().map(answers)).await;
            let neighbours = match answers.contains(&false) {
                true => std::fs::read_to_string("/proc/net/arp").unwrap_or_default(),
                false => String::new(),
            };
            for one in self.known().values_mut() {
                let address = one.door.address;
                if let Some(at) = addresses.iter().position(|knocked| *knocked == address) {
                    one.note(answers[at], lacks_arp(&neighbours, address));
                }
            }
            pause.await;
        }
    }
}

async fn answers(address: IpAddr) -> bool {
    for port in PORTS {
        match timeout(PATIENCE, TcpStream::connect((address, port))).await {
            Ok(Ok(_open)) => return true,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    false
}

/// Whether the kernel has asked for the address on its own network, and got no answer.
fn lacks_arp(table: &str, address: IpAddr) -> bool {
    let address = address.to_string();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let flags: Vec<_> = rows.filter(|row| row.first() == Some(&&*address)).collect();
    !flags.is_empty() && flags.iter().all(|row| row.get(2) == Some(&"0x0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_only_where_no_firewall_explains_it() {
        let door = Door { address: [10, 0, 0, 4].into(), kubelet: 1, is_server: false };
        let mut worker = Known::new(door);
        let mut see = |answers, lacks_arp, kubelet| {
            worker.door.kubelet = kubelet;
            worker.note(answers, lacks_arp);
            worker.reach
        };
        assert_eq!(see(false, false, 1), Reach::Unknown, "it has never answered");
        assert_eq!(see(false, true, 1), Reach::Off);
        assert_eq!(see(true, false, 2), Reach::Answers);
        assert_eq!(see(false, false, 3), Reach::Off);
        assert_eq!(see(false, false, 4), Reach::Unknown, "its kubelet has reported");
    }

    #[test]
    fn only_an_address_that_was_asked_for_in_vain_lacks_arp() {
        let table = "IP address HW type Flags HW address Mask Device\n\
                     10.0.0.4 0x1 0x0 00:00:00:00:00:00 * eth0\n\
                     10.0.0.40 0x1 0x2 02:00:00:00:00:04 * eth0\n";
        let lacks = [4, 40, 5].map(|last| lacks_arp(table, [10, 0, 0, last].into()));
        assert_eq!(lacks, [true, false, false]);
    }
}
