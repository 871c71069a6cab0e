//! Names of the structured fields that log events carry.
//!
//! In the journal, `k3s.term` becomes `K3S_TERM`, so queries such as `journalctl K3S_PEER=pi-2`
//! work. The names are a stable interface, because users write queries against them. Use them as `{
//! fields::TERM } = term.get()`.

/// The event id. It becomes the journal's `MESSAGE_ID`, which `journalctl -x` looks up in the
/// catalog.
pub const MESSAGE_ID: &str = "message_id";
/// A stable name for a message that has no event id, or shares one with other messages.
pub const CODE: &str = "k3s.code";
/// The suggested fix for a warning or an error.
pub const REMEDY: &str = "k3s.remedy";
/// This node's id.
pub const NODE: &str = "k3s.node";
/// The cluster's id.
pub const CLUSTER: &str = "k3s.cluster";
/// The other node that an event concerns.
pub const PEER: &str = "k3s.peer";
/// The leader's node id.
pub const LEADER: &str = "k3s.leader";
/// Raft's term.
pub const TERM: &str = "k3s.term";
/// A log index.
pub const INDEX: &str = "k3s.index";
/// A configuration key, as the user writes it.
pub const FLAG: &str = "k3s.flag";
/// A flag's value on this server.
pub const VALUE_HERE: &str = "k3s.value_here";
/// A flag's value in the cluster.
pub const VALUE_CLUSTER: &str = "k3s.value_cluster";
/// The name of the server that made a change.
pub const BY: &str = "k3s.by";
/// The time at which a value was set.
pub const SINCE: &str = "k3s.since";
/// A file or directory.
pub const PATH: &str = "k3s.path";
/// A network address.
pub const ADDRESS: &str = "k3s.address";
/// The text of the underlying error.
pub const REASON: &str = "k3s.reason";
/// A duration in milliseconds.
pub const MILLIS: &str = "k3s.millis";
/// A count of bytes.
pub const BYTES: &str = "k3s.bytes";
/// A count of the items that the message names.
pub const COUNT: &str = "k3s.count";
/// An alarm: `NOSPACE` or `CORRUPT`.
pub const ALARM: &str = "k3s.alarm";
/// A certificate's role.
pub const ROLE: &str = "k3s.role";
/// A version of the daemon.
pub const VERSION: &str = "k3s.version";
/// Log lines that were dropped because the journal did not keep up.
pub const LINES_LOST: &str = "k3s.lines_lost";

#[cfg(test)]
pub(super) const ALL: &[&str] = &[
    MESSAGE_ID,
    CODE,
    REMEDY,
    NODE,
    CLUSTER,
    PEER,
    LEADER,
    TERM,
    INDEX,
    FLAG,
    VALUE_HERE,
    VALUE_CLUSTER,
    BY,
    SINCE,
    PATH,
    ADDRESS,
    REASON,
    MILLIS,
    BYTES,
    COUNT,
    ALARM,
    ROLE,
    VERSION,
    LINES_LOST,
];
