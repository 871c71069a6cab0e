//! Summarizes the state of the cluster address for display, from the servers' reports.

use std::fmt;
use std::net::Ipv4Addr;

use super::election::{AddressReport, SILENCE};
use super::protocol::{AddressObstacle, MacAddress};
use crate::boards::ReportedBoard;

/// The state of the cluster address, as seen by one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressOverview {
    pub address: Ipv4Addr,
    /// The name of the server that holds the address. It is briefly `None` whenever the address
    /// moves.
    pub holder: Option<String>,
    /// The MAC address of another device that is using the address.
    pub conflict: Option<MacAddress>,
    /// The servers that cannot hold the address, each with the reason.
    pub obstacles: Vec<(String, AddressObstacle)>,
    /// The servers that could hold the address, and get none of the holder's announcements.
    pub isolated: Vec<String>,
    /// The number of servers that are not known to be outside the address's network. It includes
    /// unreachable ones, so that it stays the same during a reboot.
    pub servers_in_network: usize,
}

impl AddressOverview {
    /// The fix for [`Self::isolation`].
    pub const ISOLATION_FIX: &str = "if these servers are at different sites, change the network \
        in the router of each site that is not to have the address\n\
        or, if they are in one network, turn off port isolation in the switch, or client \
        isolation in the access point";

    /// Builds the overview, or returns `None` if the cluster has no address. Ignores the reports of
    /// unreachable servers.
    pub fn of(boards: &[ReportedBoard]) -> Option<Self> {
        let address =
            boards.iter().find(|board| board.is_own)?.section::<AddressReport>()?.address?;
        let mut overview = Self {
            address,
            holder: None,
            conflict: None,
            obstacles: Vec::new(),
            isolated: Vec::new(),
            servers_in_network: boards.iter().filter(|board| !is_outside(board)).count(),
        };
        for board in boards.iter().filter(|board| board.silent_for < SILENCE) {
            let report = board.section::<AddressReport>();
            let Some(report) = report.filter(|one| one.address == Some(address)) else {
                continue;
            };

            let name = &board.member.name;
            if report.holds && overview.holder.is_none() {
                overview.holder = Some(name.clone());
            } else if report.is_isolated_from_holder {
                overview.isolated.push(name.clone());
            }
            overview.conflict = overview.conflict.or(report.conflict);
            if let Some(obstacle) = report.obstacle {
                overview.obstacles.push((name.clone(), obstacle));
            }
        }
        Some(overview)
    }

    /// Returns the sentence about servers that the holder's announcements do not reach, if there
    /// are any.
    pub fn isolation(&self) -> Option<String> {
        let holder = self.holder.as_ref()?;
        if self.isolated.is_empty() {
            return None;
        }

        Some(format!(
            "{holder} holds the cluster address {}, but its ARP announcements do not reach {}, so \
             the address may not respond there",
            self.address,
            self.isolated.join(" and ")
        ))
    }
}

/// Returns whether a server has last reported that the address is in none of its networks.
fn is_outside(board: &ReportedBoard) -> bool {
    let obstacle = board.section::<AddressReport>().and_then(|report| report.obstacle);
    matches!(obstacle, Some(AddressObstacle::Outside(_)))
}

impl fmt::Display for AddressOverview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, held by {}", self.address, self.holder.as_deref().unwrap_or("no server"))?;
        self.conflict.map_or(Ok(()), |mac| write!(f, "; the device {mac} is also using it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_raft::Member;

    #[test]
    fn holder_is_never_an_unreachable_server_or_one_with_a_previous_address() {
        let board = |name: &str, last, holds| {
            let member = Member { name: name.to_owned(), ..Member::default() };
            let address = Some(Ipv4Addr::new(10, 0, 0, last));
            ReportedBoard::new(member, name == "own").with(&AddressReport {
                address,
                holds,
                ..<_>::default()
            })
        };
        let mut boards =
            vec![board("own", 50, false), board("behind", 49, true), board("off", 50, true)];
        boards[2].silent_for = SILENCE;
        let line = |boards: &[ReportedBoard]| {
            AddressOverview::of(boards).map(|overview| overview.to_string())
        };
        assert_eq!(line(&boards).unwrap(), "10.0.0.50, held by no server");

        boards.push(board("pi-4", 50, true));
        assert_eq!(line(&boards).unwrap(), "10.0.0.50, held by pi-4");
        assert_eq!(line(&[ReportedBoard::new(Member::default(), true)]), None);
    }
}
