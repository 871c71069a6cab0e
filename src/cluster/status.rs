//! The status of a running server, shared by `status` (over gRPC), D-Bus, the metrics page and
//! systemd's status line.
//!
//! [`NodeStatus`] is cheap and does not read the store, so it can be collected on every change.
//! [`StoreStatus`] adds the store's figures. Each consumer chooses its own units and wording,
//! except that [`Outage`] provides one common sentence for blocked writes. Any value that two
//! consumers show is read here, so that they cannot disagree.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Instant, SystemTime};

use k3s_server_base::env::{Clock, host};
use k3s_server_base::events::trouble::{self, LoggedError};
use k3s_server_base::fix_steps;
use k3s_server_base::metrics::MICROS;
use k3s_server_base::metrics::backups;
use k3s_server_base::metrics::today::{BytesWritten, TODAY};
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::types::{LogIndex, NodeId, Revision};
use k3s_server_raft::majority;
use k3s_server_raft::{self as raft, Member, Node, Role};
use k3s_server_settings::critical_flags::date;
use k3s_server_store::mvcc::{Counts, Store, StoreError, StoreSize};
use k3s_server_store::wal;

/// The fix for a board in another network. It may join and report at other addresses of a server,
/// but all other traffic uses the server's own.
pub const NODE_IP_FIX: &str = "connect all boards with a VPN such as Tailscale, write each \
    server's VPN address as `node-ip` into its /etc/k3s/config.yaml, and run `systemctl restart \
    k3s-server` on one server after the other";

/// The status of a running server, without the figures of its store.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// The node's role, the membership and its log positions.
    pub status: raft::Status,
    /// The Raft counters since the start.
    pub raft: raft::NodeStats,
    /// The log's counters and fsync latencies.
    pub log: wal::WalStats,
    /// The bytes written to the card today.
    pub written: BytesWritten,
    /// The last logged error that is still unresolved.
    pub last_error: Option<LoggedError>,
    /// A notice for the operator that applies for as long as this server runs.
    pub notice: Option<String>,
    /// The known state of the cluster's backups.
    pub backups: backups::BackupsSeen,
    /// The current loss of quorum, if writes have been blocked for a while.
    pub outage: Option<Outage>,
    /// Broken links to and from this server.
    pub broken_links: Vec<raft::BrokenLink>,
}

/// A period in which writes are blocked because there is no leader with a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The start of the outage.
    pub since: Instant,
    /// The number of voters.
    pub voters: usize,
    /// The name and address of each voter that does not respond.
    pub silent: Vec<(String, String)>,
    /// The address of this server, if none of its interfaces has it.
    pub missing_address: Option<IpAddr>,
}

/// The size, revisions and alarms of the store at one moment.
#[derive(Clone, Debug)]
pub struct StoreStatus {
    /// The size of the state file.
    pub size: StoreSize,
    /// The counts of stored items.
    pub counts: Counts,
    /// The newest revision.
    pub revision: Revision,
    /// The revision of the last compaction.
    pub compacted: Revision,
    /// The index of the last applied entry.
    pub applied: LogIndex,
    /// Alarms anywhere in the cluster.
    pub alarms: Vec<(NodeId, AlarmType)>,
    /// Whether writes to the state file are blocked by a full card.
    pub starved: bool,
}

/// Whether clients can write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteStatus {
    /// A leader accepts writes.
    Served,
    /// There is no leader, so writes wait until their deadlines.
    Wait,
}

/// Returns the node's Raft status for display. A leader without a quorum is shown as a candidate.
pub fn status(node: &Node) -> raft::Status {
    let mut status = node.status();
    if node.watch_quorum_loss().borrow().is_some() {
        status.leader = None;
        if status.role == Role::Leader {
            status.role = Role::Candidate;
        }
    }
    status
}

/// Returns the name of this node's member.
pub fn own_name(node: &Node) -> String {
    let status = node.status();
    let own = status.members.iter().find(|member| member.id == status.node);
    own.map_or_else(|| "a running server".to_owned(), |member| member.name.clone())
}

/// Returns the address of the local member, if no interface of this host has it.
pub fn missing_address(own: &Member) -> Option<IpAddr> {
    let peer: SocketAddr = own.peer_urls.first()?.strip_prefix("https://")?.parse().ok()?;
    // Binding sends nothing, and also succeeds for the loopback addresses that no interface lists.
    match UdpSocket::bind((peer.ip(), 0)) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Some(peer.ip()),
        Ok(_) | Err(_) => None,
    }
}

impl Outage {
    /// Returns the current outage of a running node, if there is one.
    pub fn of(node: &Node) -> Option<Self> {
        let silence = node.watch_quorum_loss().borrow().clone()?;
        let status = node.status();
        let own = status.members.iter().find(|member| member.id == status.node);

        let outage = Self::among(&status.members, silence.since, &silence.silent);
        Some(Self { missing_address: own.and_then(missing_address), ..outage })
    }

    /// Describes an outage in which the `silent` ones among `members` do not respond.
    pub fn among(members: &[Member], since: Instant, silent: &BTreeSet<NodeId>) -> Self {
        let voters = || members.iter().filter(|member| !member.learner);
        let address = |member: &Member| {
            let url = member.peer_urls.first().map_or("", String::as_str);
            (member.name.clone(), url.trim_start_matches("https://").to_owned())
        };
        let silent = voters().filter(|member| silent.contains(&member.id)).map(address);
        let mut silent: Vec<_> = silent.collect();
        silent.sort();
        Self { since, voters: voters().count(), silent, missing_address: None }
    }

    /// Returns one line that states which servers writes are waiting for, and since when.
    pub fn sentence(&self, clock: &dyn Clock) -> String {
        // Derive the date from the current wall clock, which may have been set in the meantime.
        let ago = clock.now().saturating_duration_since(self.since);
        let since = date(clock.wall().checked_sub(ago).unwrap_or(SystemTime::UNIX_EPOCH));
        format!("writes have been blocked since {since}, waiting for {}", self.awaited())
    }

    /// Describes the servers that writes are waiting for.
    pub fn awaited(&self) -> String {
        let names: Vec<String> =
            self.silent.iter().map(|(name, address)| format!("{name} ({address})")).collect();
        match self.missing() {
            0 => "the servers to elect a leader".to_owned(),
            _ if names.is_empty() => "a majority of the servers".to_owned(),
            _ if names.len() == 1 => names.join(""),
            missing => format!("{missing} of {}", names.join(", ")),
        }
    }

    /// Returns how many more voters must respond to form a quorum.
    fn missing(&self) -> usize {
        (self.silent.len() + majority(self.voters)).saturating_sub(self.voters)
    }

    /// Returns the fix to suggest to the operator of the running server `name`. The safest
    /// choice comes first.
    pub fn fix(&self, name: &str) -> String {
        let changed_addresses = |whose: &str| {
            format!(
                "or, if {whose} addresses have changed, set `server: https://ADDRESS:6443` in \
                 /etc/k3s/config.yaml on {name} to the current address of one of them, and run \
                 `systemctl restart k3s-server` there"
            )
        };

        if let Some(address) = self.missing_address {
            return fix_steps::numbered([
                format!(
                    "no interface of {name} has its address {address}: check its network cable, \
                     and correct `node-ip` if its configuration has that key"
                ),
                "or, if that is the address of a VPN, start the VPN and renew its key if that has \
                 expired; `tailscale status` shows this for Tailscale"
                    .to_owned(),
                changed_addresses("the other servers'"),
            ]);
        }
        if self.missing() == 0 {
            return "wait; if the outage continues, check that each server can reach port 2380 of \
                    the others"
                .to_owned();
        }

        let names: Vec<&str> = self.silent.iter().map(|(name, _)| name.as_str()).collect();
        let servers = if names.is_empty() { "the other servers" } else { &names.join(" and ") };
        fix_steps::numbered([
            format!("start {servers}, and check that port 2380 is reachable between the servers"),
            changed_addresses("their"),
            format!(
                "or, if the other servers are permanently lost, stop k3s-server on {name}, remove \
                 `server` from the configuration file, run \
                 `runuser -u k3s-server -- k3s-server server --cluster-reset`, and start \
                 k3s-server again"
            ),
        ])
    }

    /// Returns [`Self::fix`] for a log entry or a field of etcd's API.
    pub fn remedy_in_one_line(&self, name: &str) -> String {
        fix_steps::steps(&self.fix(name)).join("; ")
    }
}

impl NodeStatus {
    /// Collects the current status of a node, without reading its store.
    pub fn of(node: &Node) -> Self {
        Self {
            outage: Outage::of(node),
            broken_links: node.broken_links(),
            status: status(node),
            raft: node.stats(),
            log: node.wal().stats(),
            written: written_today(node.env().clock.wall()),
            last_error: trouble::last(),
            notice: trouble::current_notice(),
            backups: backups::seen(),
        }
    }

    /// Collects the current status of a node and of its store.
    pub fn with_store(node: &Node) -> (Self, Result<StoreStatus, StoreError>) {
        let stored = StoreStatus::read(node.store());
        let mut node_status = Self::of(node);
        if let Ok(stored) = &stored {
            // Raft's status lags slightly behind the store.
            let status = &mut node_status.status;
            status.applied = status.applied.max(stored.applied);
            status.committed = status.committed.max(stored.applied);
        }
        (node_status, stored)
    }

    /// Returns whether clients can write.
    pub const fn writes(&self) -> WriteStatus {
        if self.status.leader.is_some() { WriteStatus::Served } else { WriteStatus::Wait }
    }

    /// Returns the quantile `share` of the log's fsync latency in microseconds, or 0 before the
    /// first fsync.
    pub fn fsync_latency_micros(&self, share: f64) -> u64 {
        let barriers = &self.log.fsync_latency_micros;
        if barriers.count == 0 { 0 } else { barriers.quantile(share) }
    }

    /// Returns the quantile `share` of the log's fsync latency in seconds, capped at the largest
    /// bucket.
    pub fn barrier_seconds(&self, share: f64) -> f64 {
        let last = MICROS[MICROS.len() - 1];
        #[allow(clippy::cast_precision_loss, reason = "far below 2^52 microseconds")]
        let seconds = self.fsync_latency_micros(share).min(last) as f64 / 1e6;
        seconds
    }
}

impl StoreStatus {
    fn read(store: &Store) -> Result<Self, StoreError> {
        let view = store.read()?;
        let alarms = view.alarms()?.into_iter();
        let known = |(member, kind)| Some((member, AlarmType::try_from(kind).ok()?));
        Ok(Self {
            size: store.size()?,
            counts: view.counts()?,
            revision: view.revision(),
            compacted: view.compacted(),
            applied: view.applied().map_or(LogIndex::new(0), |id| id.index),
            alarms: alarms.filter_map(known).collect(),
            starved: *store.starved().borrow(),
        })
    }
}

/// Returns the bytes written to the card today. Call this periodically, so that midnight is
/// detected.
pub fn written_today(wall: SystemTime) -> BytesWritten {
    TODAY.update(wall, host::written_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::metrics::Histogram;
    use k3s_server_base::testkit::ManualClock;

    #[test]
    fn outage_message_names_the_missing_servers_and_the_start_time() {
        let clock = ManualClock::new();
        let member = |id: u64| Member {
            id: NodeId::new(id),
            name: format!("pi-{id}"),
            peer_urls: vec![format!("https://10.0.0.{id}:2380")],
            ..Member::default()
        };
        let text = |voters: u64, silent: &[u64]| {
            let members: Vec<Member> = (1..=voters).map(member).collect();
            let silent = silent.iter().copied().map(NodeId::new).collect();
            Outage::among(&members, clock.now(), &silent).sentence(&clock)
        };
        let since = date(clock.wall());
        for (voters, silent, expected) in [
            (2, &[2][..], "pi-2 (10.0.0.2:2380)"),
            (3, &[2, 3], "1 of pi-2 (10.0.0.2:2380), pi-3 (10.0.0.3:2380)"),
            (4, &[2, 3], "1 of pi-2 (10.0.0.2:2380), pi-3 (10.0.0.3:2380)"),
            (
                5,
                &[2, 3, 4],
                "1 of pi-2 (10.0.0.2:2380), pi-3 (10.0.0.3:2380), pi-4 (10.0.0.4:2380)",
            ),
            (3, &[3], "the servers to elect a leader"),
            (3, &[], "the servers to elect a leader"),
            // A joining node knows no members yet.
            (0, &[], "a majority of the servers"),
        ] {
            assert_eq!(
                text(voters, silent),
                format!("writes have been blocked since {since}, waiting for {expected}")
            );
        }
    }

    #[test]
    fn server_that_lacks_its_own_address_is_told_so_and_not_to_reset_the_cluster() {
        let member = |host: &str| Member {
            peer_urls: vec![format!("https://{host}:2380")],
            ..Member::default()
        };
        assert_eq!(missing_address(&member("127.0.0.2")), None);

        // No host has this address, which is reserved for documentation.
        let missing_address = missing_address(&member("203.0.113.255"));
        let silent = vec![("pi-2".to_owned(), "100.64.0.2:2380".to_owned())];
        let outage = Outage { since: Instant::now(), voters: 2, silent, missing_address };
        let fix = outage.fix("pi-1");

        assert!(fix.contains("203.0.113.255") && fix.contains("VPN"), "{fix}");
        assert!(fix.contains("`server: ") && !fix.contains("--cluster-reset"), "{fix}");
    }

    #[test]
    fn fsync_latency_is_reported_in_seconds_and_is_finite() {
        let barriers = Histogram::new(&MICROS);
        let node_status = |barriers: &Histogram| NodeStatus {
            log: wal::WalStats {
                fsync_latency_micros: barriers.snapshot(),
                ..wal::WalStats::default()
            },
            ..NodeStatus::default()
        };
        assert!(node_status(&barriers).barrier_seconds(0.99).abs() < f64::EPSILON);
        barriers.observe(900);
        assert!((node_status(&barriers).barrier_seconds(0.5) - 0.001).abs() < 1e-9);
        barriers.observe(u64::MAX / 2);
        assert!(node_status(&barriers).barrier_seconds(0.99) < 60.0);
    }
}
