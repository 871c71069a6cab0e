//! The `member` command, which lists, removes and promotes members.
//!
//! The member list comes from one server. Only a member itself can report that it is alive and how
//! far it has replicated, so all members are then queried in parallel. A member that does not
//! respond is still online if its reports reach that server on the peer port.

mod node;
mod volumes;

use std::fmt;
use std::io::{self, Write};
use std::time::Duration;

use clap::Subcommand;
use futures_util::future::join_all;
use serde_json::json;
use tonic::Status;
use tonic::transport::Channel;

use self::node::NodeOfMember;
use super::admin::MemberError;
use super::admin::{AdminError, majority};
use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::{AFTER_HELP, OutputFormat, TableOrJson, TargetFlags};
use super::prompt::confirm_while_connected;
use super::rollout::BudgetsFlag;
use super::table;
use k3s_server_appliance::boards::{self, silence};
use k3s_server_appliance::conditions::missing_servers;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::cluster_client::ClusterClient;
use k3s_server_base::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{NodeRecord, NodesRequest};
use k3s_server_base::types::NodeId;
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::worker::link::firewall_fix;
use k3s_server_raft as raft;

/// The time after which a member that has not responded counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// List, remove or promote the servers of the cluster
#[derive(Subcommand)]
pub(super) enum MemberCommand {
    /// List the members with their role, reachability and replication lag, and show whether the
    /// cluster has a quorum
    #[command(after_help = AFTER_HELP)]
    List {
        #[command(flatten)]
        target: TargetFlags,
        #[command(flatten)]
        format: TableOrJson,
    },
    /// Permanently remove a member, its Kubernetes Node and its containers; the board can join
    /// again as a new member
    #[command(after_help = AFTER_HELP)]
    Remove {
        #[command(flatten)]
        target: TargetFlags,
        /// Name or id of the member
        member: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        budgets: BudgetsFlag,
        /// Remove a running member even if its volumes cannot be backed up first
        #[arg(long)]
        without_last_copy: bool,
    },
    /// Promote a learner to a voter now; the leader does this automatically once the learner has
    /// caught up
    #[command(after_help = AFTER_HELP)]
    Promote {
        #[command(flatten)]
        target: TargetFlags,
        /// Name or id of the member
        member: String,
    },
}

pub(super) fn run(
    command: MemberCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let done = match command {
        MemberCommand::List { target, format } => {
            block_on(list(&call.connection(&target)?, format.output, call.out))
        }
        MemberCommand::Remove { target, member, yes, budgets, without_last_copy } => {
            let connection = call.connection(&target)?;
            let ignores_budgets = budgets.ignore_budgets;
            block_on(remove(
                &connection,
                &member,
                yes,
                ignores_budgets,
                without_last_copy,
                call.out,
            ))
        }
        MemberCommand::Promote { target, member } => {
            block_on(promote(&call.connection(&target)?, &member, call.out))
        }
    };
    Ok(done??)
}

/// The Raft status that a member reports about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MemberStatus {
    leader: u64,
    last: u64,
    applied: u64,
}

/// A member, with its recorded and its current status.
#[derive(Clone, Debug)]
struct MemberEntry {
    member: pb::Member,
    /// The record that the member wrote at its last start.
    record: Option<NodeRecord>,
    /// The member's current status, or `None` if it does not respond on its client port.
    live_status: Option<MemberStatus>,
    /// Whether the member responds only on its peer port, which is all that a quorum needs.
    is_only_on_peer_port: bool,
}

/// All members of the cluster, with their status.
#[derive(Clone, Debug)]
pub(super) struct ClusterMembers {
    rows: Vec<MemberEntry>,
    /// Whether the list may be out of date, because no quorum confirmed it.
    may_be_old: bool,
}

/// The number of voters, and the number of those that are reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Quorum {
    voters: usize,
    reachable: usize,
}

impl Quorum {
    const fn needed(self) -> usize {
        raft::majority(self.voters)
    }
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let voters = if self.voters == 1 { "voter" } else { "voters" };
        let Self { voters: count, reachable } = self;
        write!(f, "{count} {voters}, {} needed for a quorum, {reachable} online", self.needed())
    }
}

/// The number of log entries by which a member is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lag {
    /// The entries that the member has not applied.
    entries: u64,
    /// The part of `entries` that the member has not received, which points to its network link or
    /// its disk. If this is zero, the member is only slow to apply entries.
    not_received: u64,
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.entries)?;
        if 0 < self.not_received {
            write!(f, " ({} not received)", self.not_received)?;
        }
        Ok(())
    }
}

impl MemberEntry {
    fn id(&self) -> NodeId {
        NodeId::new(self.member.id)
    }

    const fn is_online(&self) -> bool {
        self.live_status.is_some() || self.is_only_on_peer_port
    }

    /// Returns the member's name, or a placeholder if it was added but has not started yet.
    fn name(&self) -> &str {
        if self.member.name.is_empty() { "(not started)" } else { &self.member.name }
    }
}

impl ClusterMembers {
    /// Returns whether the member is unreachable.
    pub(super) fn misses(&self, id: NodeId) -> bool {
        self.rows.iter().any(|row| row.id() == id && !row.is_online())
    }

    /// Returns the member's replication lag as text, or `None` if it is unreachable.
    pub(super) fn lag_of(&self, id: NodeId) -> Option<String> {
        Some(self.lag(self.rows.iter().find(|row| row.id() == id)?)?.to_string())
    }

    /// Returns the leader's id, as reported by the reachable members.
    fn leader(&self) -> Option<u64> {
        let reported_leader = |row: &MemberEntry| {
            row.live_status.map(|live_status| live_status.leader).filter(|id| *id != 0)
        };
        // Prefer a member that reports itself as the leader.
        let own = self
            .rows
            .iter()
            .find(|row| reported_leader(row) == Some(row.member.id))
            .map(|row| row.member.id);
        own.or_else(|| self.rows.iter().find_map(reported_leader))
    }

    fn role(&self, row: &MemberEntry) -> &'static str {
        match (row.member.is_learner, row.is_online()) {
            (true, _) => "learner",
            (false, _) if self.leader() == Some(row.member.id) => "leader",
            (false, true) => "follower",
            (false, false) => "voter",
        }
    }

    /// Returns how far a member is behind the member with the longest log.
    fn lag(&self, row: &MemberEntry) -> Option<Lag> {
        let last = self
            .rows
            .iter()
            .filter_map(|row| row.live_status)
            .map(|live_status| live_status.last)
            .max()?;
        let MemberStatus { last: received, applied, .. } = row.live_status?;
        Some(Lag {
            entries: last.saturating_sub(applied),
            not_received: last.saturating_sub(received),
        })
    }

    fn quorum(&self) -> Quorum {
        let voters = || self.rows.iter().filter(|row| !row.member.is_learner);
        let reachable = voters().filter(|row| row.is_online()).count();
        Quorum { voters: voters().count(), reachable }
    }

    /// Returns the voter counts that would remain after removing this member.
    fn without(&self, id: NodeId) -> Quorum {
        let rows = self.rows.iter().filter(|row| row.id() != id).cloned().collect();
        Self { rows, ..*self }.quorum()
    }

    fn find(&self, wanted: &str) -> Result<&MemberEntry, MemberError> {
        let wanted_id = u64::from_str_radix(wanted.trim_start_matches("0x"), 16).ok();
        let named: Vec<&MemberEntry> =
            self.rows.iter().filter(|row| row.member.name == wanted).collect();
        match named.as_slice() {
            [one] => return Ok(one),
            [] => {}
            several => {
                let ids = several.iter().map(|row| row.id().to_string()).collect();
                return Err(MemberError::Ambiguous { name: wanted.to_owned(), ids });
            }
        }
        let by_id = self.rows.iter().find(|row| Some(row.member.id) == wanted_id);
        by_id.ok_or_else(|| MemberError::Unknown(wanted.to_owned()))
    }

    pub(super) async fn gather(
        connection: &ClientTarget,
        channel: Channel,
    ) -> Result<Self, AdminError> {
        let linearizable = majority(&channel).await.is_ok();
        let mut cluster = ClusterClient::new(channel.clone());
        let (list, may_be_old) =
            match cluster.member_list(pb::MemberListRequest { linearizable }).await {
                Ok(list) => (list, !linearizable),
                Err(_) => {
                    let request = pb::MemberListRequest { linearizable: false };
                    (cluster.member_list(request).await?, true)
                }
            };
        let records = match AdminClient::new(channel.clone()).nodes(NodesRequest {}).await {
            Ok(reply) => reply.into_inner().nodes,
            // A real etcd, or a server without a store, has no records. Those cells stay empty.
            Err(_) => Vec::new(),
        };
        let members = list.into_inner().members;
        let statuses =
            join_all(members.iter().map(|member| query_status(connection, member))).await;
        let row = |(member, live_status): (pb::Member, _)| {
            let record = records.iter().find(|known| known.id == member.id);
            MemberEntry {
                record: record.and_then(|known| known.record.clone()),
                live_status,
                is_only_on_peer_port: false,
                member,
            }
        };
        let mut rows: Vec<MemberEntry> = members.into_iter().zip(statuses).map(row).collect();
        rows.sort_by(|a, b| (a.name(), a.member.id).cmp(&(b.name(), b.member.id)));

        let silent = rows.iter().filter(|row| row.live_status.is_none()).map(MemberEntry::id);
        let reporting = still_reporting(channel, silent.collect()).await;
        for row in &mut rows {
            row.is_only_on_peer_port = reporting.contains(&row.id());
        }
        Ok(Self { rows, may_be_old })
    }
}

/// Returns those of `members` whose reports keep arriving at the server behind `channel`.
async fn still_reporting(channel: Channel, members: Vec<NodeId>) -> Vec<NodeId> {
    let recent = recently_reporting(channel.clone(), members).await;
    if !recent.is_empty() {
        // The report may be the last one of a member that has just died.
        tokio::time::sleep(silence::REACHABLE).await;
    }
    recently_reporting(channel, recent).await
}

async fn recently_reporting(channel: Channel, mut members: Vec<NodeId>) -> Vec<NodeId> {
    if members.is_empty() {
        return members;
    }

    // A real etcd has no reports. Only the members' own responses count then.
    let mut reports = boards::fetch_reports_on(channel, &[]).await.unwrap_or_default();
    reports.retain(|report| report.has_reported && report.silent_for < silence::REACHABLE);
    members.retain(|id| reports.iter().any(|report| report.member.id == *id));
    members
}

/// Queries a member for its own status.
async fn query_status(connection: &ClientTarget, member: &pb::Member) -> Option<MemberStatus> {
    let query_status = async {
        let channel = connection.to(&member.client_ur_ls).open().await.ok()?;
        let mut client = MaintenanceClient::new(channel);
        let status = client.status(pb::StatusRequest {}).await.ok()?.into_inner();
        // The address may now belong to a different member.
        let itself = status.header.is_some_and(|header| header.member_id == member.id);
        itself.then_some(MemberStatus {
            leader: status.leader,
            last: status.raft_index,
            applied: status.raft_applied_index,
        })
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, query_status).await.ok().flatten()
}

/// Runs `member list`.
async fn list(
    connection: &ClientTarget,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let roll = ClusterMembers::gather(connection, connection.open().await?).await?;
    match format {
        OutputFormat::Json | OutputFormat::Yaml => writeln!(out, "{:#}", as_json(&roll))?,
        OutputFormat::Text => print(&roll, out)?,
    }
    Ok(())
}

pub(super) fn print(roll: &ClusterMembers, out: &mut dyn Write) -> io::Result<()> {
    let unknown = || "-".to_owned();
    let row = |row: &MemberEntry| {
        let release = row.record.as_ref().map(|record| record.release.clone());
        [
            row.id().to_string(),
            row.name().to_owned(),
            roll.role(row).to_owned(),
            if row.is_online() { "yes" } else { "NO" }.to_owned(),
            roll.lag(row).map_or_else(unknown, |lag| lag.to_string()),
            addresses(&row.member),
            release.filter(|release| !release.is_empty()).unwrap_or_else(unknown),
        ]
    };
    let head = ["ID", "NAME", "ROLE", "ONLINE", "LAG", "ADDRESS", "VERSION"];
    let rows: Vec<_> = roll.rows.iter().map(row).collect();
    table::draw(head, &rows, out)?;
    print_quorum(roll, |id| !roll.misses(id), out)
}

/// Prints the quorum summary below the table. `is_reachable` must agree with the table about which
/// members are reachable.
pub(super) fn print_quorum(
    roll: &ClusterMembers,
    is_reachable: impl Fn(NodeId) -> bool,
    out: &mut dyn Write,
) -> io::Result<()> {
    let voters = roll.rows.iter().filter(|row| !row.member.is_learner);
    let reachable = voters.filter(|row| is_reachable(row.id())).count();
    let quorum = Quorum { reachable, ..roll.quorum() };
    writeln!(out, "{quorum}")?;
    for advice in advice(quorum) {
        writeln!(out, "{advice}")?;
    }
    write!(out, "{}", closed_client_ports(roll))?;
    if roll.leader().is_none() {
        writeln!(out, "there is no leader")?;
    }
    if roll.may_be_old {
        writeln!(out, "no quorum confirmed this list, so it may be out of date")?;
    }
    Ok(())
}

/// Returns the lines on the servers that respond only on the peer port; empty if there are none.
pub(super) fn closed_client_ports(roll: &ClusterMembers) -> String {
    let affected = roll.rows.iter().filter(|row| row.is_only_on_peer_port);
    let names: Vec<&str> = affected.map(MemberEntry::name).collect();
    if names.is_empty() {
        return String::new();
    }

    let problem = format!(
        "no response on port 2379 from {}; the servers need that port to copy each other's backups",
        names.join(", ")
    );
    format!("{}\n{}\n", hanging("", &problem), hanging("  fix: ", &firewall_fix(2379)))
}

/// Formats a member's addresses without the scheme and the default ports. The JSON output has the
/// full URLs.
fn addresses(member: &pb::Member) -> String {
    let bare = |url: &String, port| {
        let address = url.trim_start_matches("https://");
        address.trim_suffix(port).to_owned()
    };
    let mut all: Vec<String> = member.peer_ur_ls.iter().map(|url| bare(url, ":2380")).collect();
    for address in member.client_ur_ls.iter().map(|url| bare(url, ":2379")) {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all.join(", ")
}

/// Returns warnings about a lost quorum, missing redundancy or an even number of voters.
fn advice(quorum: Quorum) -> Vec<String> {
    let Quorum { voters, reachable } = quorum;
    if reachable < quorum.needed() {
        let advice = "writes are blocked without a quorum: start the unreachable servers";
        return vec![advice.to_owned()];
    }
    let thin = reachable == quorum.needed() && voters > 1;
    let even = (voters % 2 == 0).then(|| {
        format!(
            "{voters} voters tolerate no more failures than {} would: add one, or remove one",
            voters - 1
        )
    });
    thin.then(|| "the cluster cannot tolerate another voter failure".to_owned())
        .into_iter()
        .chain(even)
        .collect()
}

pub(super) fn as_json(roll: &ClusterMembers) -> serde_json::Value {
    let members = roll.rows.iter().map(|row| {
        json!({
            "id": row.id().to_string(),
            "name": row.member.name,
            "role": roll.role(row),
            "learner": row.member.is_learner,
            "answers": row.live_status.is_some(),
            "online": row.is_online(),
            "lag": roll.lag(row).map(|lag| lag.entries),
            "not_received": roll.lag(row).map(|lag| lag.not_received),
            "peer_urls": row.member.peer_ur_ls,
            "client_urls": row.member.client_ur_ls,
            "release": row.record.as_ref().map(|record| &record.release),
            "starts": row.record.as_ref().map(|record| record.epoch),
        })
    });
    let quorum = roll.quorum();
    let voters = roll.rows.iter().filter(|row| !row.member.is_learner);
    json!({
        "members": members.collect::<Vec<_>>(),
        "leader": roll.leader().map(|id| NodeId::new(id).to_string()),
        "voters": quorum.voters,
        "needed": quorum.needed(),
        "answering": voters.filter(|row| row.live_status.is_some()).count(),
        "online": quorum.reachable,
        "may_be_old": roll.may_be_old,
    })
}

/// Runs `member remove`.
async fn remove(
    connection: &ClientTarget,
    wanted: &str,
    is_certain: bool,
    ignores_budgets: bool,
    without_last_copy: bool,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let channel = connection.open().await?;
    majority(&channel).await?;
    let roll = ClusterMembers::gather(connection, channel).await?;

    if roll.find(wanted).is_err()
        && missing_servers::give_up(connection, wanted)
            .await
            .map_err(|error| AdminError::Refused(error.to_string()))?
    {
        return Ok(writeln!(
            out,
            "{wanted} was dropped by a cluster reset, and is no longer reported as missing"
        )?);
    }

    let row = roll.find(wanted)?;
    // While a replacement joins, two members have the same name.
    let unique_name = if roll.find(row.name()).is_ok() { Some(row.name()) } else { None };
    let node = NodeOfMember::find(connection, row.id(), unique_name, out).await?;
    let volumes = volumes::VolumesOfMember::find(connection, row.id(), out).await?;

    let numbers = consequence(&roll, row);
    let question = format!(
        "{numbers}\n{} cannot return with its current data; it can only join again as a new \
         member. Remove it?",
        row.name()
    );
    if !is_certain && !confirm_while_connected(&question).await {
        return Err(AdminError::NotConfirmed);
    }

    let after = roll.without(row.id());
    // Skip the drain if the cluster will reject the removal, or if the board is down and cannot
    // stop its pods.
    let is_orderly = row.is_online() && after.needed() <= after.reachable;
    let makes_last_copies = is_orderly && !without_last_copy;
    if makes_last_copies {
        volumes.wait_for_board(connection, out).await?;
    }
    if let Err(error) = node.prepare(is_orderly, ignores_budgets, out) {
        if makes_last_copies {
            volumes.release_board(connection, out).await;
        }
        return Err(error);
    }

    let removal = async {
        if makes_last_copies {
            volumes.make_last_copies(connection, out).await?;
        }
        // Reconnect, because the connection may have timed out during the prompt and the drain.
        let mut client = ClusterClient::new(connection.open().await?);
        let removed = client.member_remove(pb::MemberRemoveRequest { id: row.member.id }).await;
        removed.map_err(|status| refused(&status, &numbers))
    };
    let responding_member = match removal.await {
        Ok(reply) => reply.into_inner().header.map(|header| header.member_id),
        Err(error) => {
            node.undo_cordon(out)?;
            return Err(error);
        }
    };

    writeln!(out, "{} ({}) was removed from the cluster", row.name(), row.id())?;
    node.finish(responding_member == Some(row.member.id), out)?;
    volumes.print_moves(out)?;
    writeln!(out, "{after}")?;
    Ok(())
}

/// Describes the member, and the quorum before and after its removal.
fn consequence(roll: &ClusterMembers, row: &MemberEntry) -> String {
    let reachability = if row.is_online() { "is online" } else { "is unreachable" };
    format!(
        "{} ({}) is a {} and {reachability}.\nnow:   {}\nafter: {}",
        row.name(),
        row.id(),
        roll.role(row),
        roll.quorum(),
        roll.without(row.id())
    )
}

fn refused(status: &Status, numbers: &str) -> AdminError {
    let text = format!("{}\n{numbers}", status.message());
    // etcd's API also has the code `Unavailable` for a change that would cost the quorum.
    if ["unhealthy cluster", "not enough started"].iter().any(|it| text.contains(it)) {
        return AdminError::Refused(text);
    }
    AdminError::of_change("member list")(Status::new(status.code(), text))
}

/// Runs `member promote`.
async fn promote(
    connection: &ClientTarget,
    wanted: &str,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let channel = connection.open().await?;
    let roll = ClusterMembers::gather(connection, channel.clone()).await?;
    let row = roll.find(wanted)?;
    let behind = roll.lag(row).map_or_else(
        || "it does not respond on port 2379".to_owned(),
        |lag| format!("it is {} entries behind", lag.entries),
    );
    let numbers = format!("{} ({}) is a {}; {behind}", row.name(), row.id(), roll.role(row));
    let request = pb::MemberPromoteRequest { id: row.member.id };
    let mut client = ClusterClient::new(channel);
    client.member_promote(request).await.map_err(|status| refused(&status, &numbers))?;
    writeln!(out, "{} ({}) is now a voter", row.name(), row.id())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn row(id: u64, name: &str, live_status: Option<(u64, u64, u64)>) -> MemberEntry {
        let urls = |port| vec![format!("https://10.0.0.{id}:{port}")];
        let member = pb::Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: urls(2380),
            client_ur_ls: urls(2379),
            is_learner: false,
        };
        let record =
            NodeRecord { epoch: id + 4, release: "0.2.0".to_owned(), ..NodeRecord::default() };
        let live_status =
            live_status.map(|(leader, last, applied)| MemberStatus { leader, last, applied });
        MemberEntry { member, record: Some(record), live_status, is_only_on_peer_port: false }
    }

    fn roll() -> ClusterMembers {
        let mut learner = row(0xc, "pi-4", Some((1, 100, 40)));
        learner.member.is_learner = true;
        learner.record = None;
        let rows = vec![
            row(1, "pi-1", Some((1, 120, 120))),
            row(2, "pi-2", Some((1, 120, 117))),
            row(3, "pi-3", None),
            learner,
        ];
        ClusterMembers { rows, may_be_old: false }
    }

    #[test]
    fn table_shows_reachability_and_lag() {
        let mut out = Vec::new();
        print(&roll(), &mut out).unwrap();
        expect![[r#"
            +----+------+----------+--------+----------------------+-----------+---------+
            | ID | NAME | ROLE     | ONLINE | LAG                  | ADDRESS   | VERSION |
            +----+------+----------+--------+----------------------+-----------+---------+
            | 1  | pi-1 | leader   | yes    | 0                    | 10.0.0.1  | 0.2.0   |
            | 2  | pi-2 | follower | yes    | 3                    | 10.0.0.2  | 0.2.0   |
            | 3  | pi-3 | voter    | NO     | -                    | 10.0.0.3  | 0.2.0   |
            | c  | pi-4 | learner  | yes    | 80 (20 not received) | 10.0.0.12 | -       |
            +----+------+----------+--------+----------------------+-----------+---------+
            3 voters, 2 needed for a quorum, 2 online
            the cluster cannot tolerate another voter failure
        "#]]
        .assert_eq(&String::from_utf8(out).unwrap());
    }

    #[test]
    fn json_lists_the_members_and_the_quorum() {
        let json = as_json(&roll());

        assert_eq!(
            (&json["voters"], &json["needed"], &json["answering"]),
            (&json!(3), &json!(2), &json!(2))
        );
        assert_eq!((&json["leader"], &json["members"][3]["id"]), (&json!("1"), &json!("c")));
        assert_eq!(json["members"][2]["lag"], json!(null));
        assert_eq!(
            (&json["members"][3]["lag"], &json["members"][3]["not_received"]),
            (&json!(80), &json!(20))
        );
        assert_eq!(json["members"][1]["starts"], json!(6));
    }

    #[test]
    fn members_are_found_by_name_first_and_then_by_id() {
        let mut roll = roll();
        roll.rows[2].member.name = "c".to_owned();
        assert_eq!(roll.find("pi-2").unwrap().member.id, 2);
        assert_eq!(roll.find("2").unwrap().member.id, 2);
        assert_eq!(roll.find("c").unwrap().member.id, 3, "a name wins over an id");
        assert_eq!(roll.find("0xc").unwrap().member.id, 12);
        assert_eq!(roll.find("pi-9").unwrap_err(), MemberError::Unknown("pi-9".to_owned()));
        roll.rows[0].member.name = "pi-2".to_owned();
        let error = roll.find("pi-2").unwrap_err().to_string();
        assert_eq!(error, "several members are named \"pi-2\"; use one of their ids: 1 or 2");
    }

    #[test]
    fn consequence_has_the_numbers_before_and_after() {
        let roll = roll();
        expect![[r#"
            pi-2 (2) is a follower and is online.
            now:   3 voters, 2 needed for a quorum, 2 online
            after: 2 voters, 2 needed for a quorum, 1 online"#]]
        .assert_eq(&consequence(&roll, &roll.rows[1]));
    }

    #[test]
    fn advice_warns_of_lost_quorum_no_redundancy_and_even_voters() {
        let of = |voters, reachable| advice(Quorum { voters, reachable });

        let thin = "the cluster cannot tolerate another voter failure";
        let even = |voters: usize| {
            let fewer = voters - 1;
            format!(
                "{voters} voters tolerate no more failures than {fewer} would: add one, or remove one"
            )
        };
        assert!(of(1, 1).is_empty());
        assert!(of(3, 3).is_empty());
        assert!(of(3, 1)[0].contains("without a quorum"));
        assert_eq!(of(3, 2), [thin]);
        assert_eq!(of(2, 2), [thin, even(2).as_str()]);
        assert_eq!(of(4, 4), [even(4)]);
    }
}
