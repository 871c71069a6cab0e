//! Collects the statistics of a running node's components when the metrics page is requested.
//!
//! Metrics have etcd's names where its dashboards and alerts use them. Metrics that etcd lacks,
//! mainly those about the log's disk writes, have our own names. If an etcd name has a slightly
//! different meaning here, its help text says so.
//!
//! # Out of scope
//!
//! Metrics that are counted as events occur: requests, connections and health checks (`metrics`).

use std::fmt;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use k3s_server_api::etcd::{LeaseStatistics, Leases};
use k3s_server_base::env::host;
use k3s_server_base::metrics::Page;
use k3s_server_base::metrics::backups::BackupsSeen;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::types::Revision;
use k3s_server_cluster::status::{NodeStatus, StoreStatus};
use k3s_server_raft::{self as raft, Node, Role};
use k3s_server_store::wal;
use k3s_server_store::watch::{self, Hub};

/// The lowest bucket bound of etcd's disk histograms, in microseconds. No SD card is faster.
const ETCD_FIRST_MICROS: u64 = 1_000;

/// The metrics collector of a running node.
#[derive(Clone, Debug)]
pub(crate) struct NodeMetrics {
    pub(crate) node: Node,
    pub(crate) hub: Hub,
    pub(crate) leases: Arc<Leases>,
    /// The value of `quota-backend-bytes`, or `None` if there is no quota.
    pub(crate) quota_bytes: Option<u64>,
}

impl Collector for NodeMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut page = Page::new(encoder);
        let (node_status, stored) = NodeStatus::with_store(&self.node);
        log(&mut page, &node_status.log)?;
        page.counters(&[(
            "k3s_server_written_bytes",
            "Bytes written to the datastore's files: the log, the state, snapshots",
            host::written_bytes(),
        )])?;
        consensus(&mut page, &node_status.status, &node_status.raft)?;
        apply(&mut page, &node_status.raft)?;
        page.gauges(&[(
            "k3s_server_cluster_format",
            "Version of the cluster's data format, which is raised once every server supports a \
             newer one",
            u64::from(self.node.format()),
        )])?;
        page.gauges(&[(
            "etcd_server_quota_backend_bytes",
            "Current backend storage quota size in bytes, 0 without a quota",
            self.quota_bytes.unwrap_or(0),
        )])?;
        // A store read failure is reported elsewhere. Omit its metrics rather than report false
        // values.
        if let Ok(stored) = &stored {
            store(&mut page, stored)?;
        }
        backups(&mut page, &node_status.backups)?;
        watchers(&mut page, &self.hub.statistics())?;
        leases(&mut page, &self.leases.statistics())
    }
}

fn log(page: &mut Page<'_>, stats: &wal::WalStats) -> fmt::Result {
    page.counters(&[
        ("k3s_server_wal_records", "Records appended to the log", stats.records),
        (
            "k3s_server_wal_record_bytes",
            "Bytes of log records before compression and padding",
            stats.record_bytes,
        ),
        ("k3s_server_wal_barriers", "Completed fsyncs of the log, one per frame", stats.barriers),
        (
            "k3s_server_wal_written_bytes",
            "Bytes of frames and segment headers written by the log, padding included",
            stats.bytes_written,
        ),
        (
            "k3s_server_wal_fill_bytes",
            "Bytes written to preallocate log segments",
            stats.fill_bytes,
        ),
        (
            "k3s_server_wal_fill_failures",
            "Failed attempts to preallocate a log segment, most likely for lack of disk space",
            stats.fill_failures,
        ),
        (
            "k3s_server_wal_lingered_records",
            "Records that waited to be batched instead of starting an fsync",
            stats.lingered,
        ),
        ("k3s_server_wal_segments_started", "Log segments started", stats.segments_started),
    ])?;
    page.gauges(&[
        (
            "k3s_server_wal_segments_live",
            "Log segments that contain entries which may still be needed",
            stats.live_segments,
        ),
        ("k3s_server_wal_segments_spare", "Log segments ready for use", stats.spare_slots),
    ])?;
    let stalled = stats.stalled_for.unwrap_or_default();
    page.gauges(&[(
        "k3s_server_wal_stalled_seconds",
        "Duration so far of the log fsync in progress, or 0 if there is none",
        stalled.as_secs_f64(),
    )])?;
    page.counts((
        "k3s_server_wal_batch_records",
        "Records per fsync of the log",
        &stats.batch_records,
    ))?;
    page.seconds((
        "k3s_server_wal_barrier_seconds",
        "Time of one write and fsync of the log",
        &stats.fsync_latency_micros,
    ))?;
    page.seconds((
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsync called by WAL; here of write and flush",
        &stats.fsync_latency_micros.from_bound(ETCD_FIRST_MICROS),
    ))
}

/// Writes the leadership metrics for a server that has no running node, because alerts depend on
/// them.
pub(crate) fn encode_without_node(page: &mut Page<'_>) -> fmt::Result {
    leadership(page, &raft::Status::default())
}

fn leadership(page: &mut Page<'_>, status: &raft::Status) -> fmt::Result {
    page.gauges(&[
        (
            "etcd_server_has_leader",
            "Whether or not a leader exists. 1 is existence, 0 is not",
            u64::from(status.leader.is_some()),
        ),
        (
            "etcd_server_is_leader",
            "Whether or not this member is a leader. 1 if is, 0 otherwise",
            u64::from(status.role == Role::Leader),
        ),
    ])
}

fn consensus(page: &mut Page<'_>, status: &raft::Status, stats: &raft::NodeStats) -> fmt::Result {
    leadership(page, status)?;
    page.gauges(&[
        (
            "etcd_server_is_learner",
            "Whether or not this member is a learner. 1 if is, 0 otherwise",
            u64::from(status.role == Role::Learner),
        ),
        (
            "etcd_server_proposals_pending",
            "The current number of pending proposals to commit",
            stats.proposals_pending,
        ),
        ("k3s_server_raft_term", "The newest Raft term this node knows", status.term.get()),
        ("k3s_server_raft_members", "Members of the cluster", status.members.len() as u64),
    ])?;
    page.counters(&[
        (
            "etcd_server_leader_changes_seen",
            "The number of leader changes seen",
            stats.leader_changes,
        ),
        (
            "k3s_server_raft_snapshots_installed",
            "Snapshots that this node has received from a leader and installed",
            stats.snapshots_received,
        ),
        (
            "etcd_server_proposals_committed",
            "The total number of consensus proposals committed",
            status.committed.get(),
        ),
        (
            "etcd_server_proposals_applied",
            "The total number of consensus proposals applied",
            status.applied.get(),
        ),
        (
            "etcd_server_proposals_failed",
            "The total number of failed proposals seen",
            stats.proposals_failed,
        ),
        (
            "etcd_server_slow_read_indexes",
            "The total number of linearizable reads confirmed later than an election takes",
            stats.reads_slow,
        ),
        (
            "etcd_server_read_indexes_failed",
            "The total number of failed read indexes seen",
            stats.reads_failed,
        ),
    ])?;
    interrupted_proposals(page, stats.proposals_interrupted)
}

fn interrupted_proposals(page: &mut Page<'_>, counts: raft::InterruptedProposals) -> fmt::Result {
    let row = |outcome: &str, count| (vec![("outcome", outcome.to_owned())], count);
    page.counters_by(
        "k3s_server_proposals_interrupted",
        "Writes through this server that lost their leader or its response, by outcome",
        &[
            row("applied", counts.applied),
            row("proposed_again", counts.proposed_again),
            row("unknown", counts.unknown),
        ],
    )
}

fn apply(page: &mut Page<'_>, stats: &raft::NodeStats) -> fmt::Result {
    page.counters(&[
        (
            "etcd_server_slow_apply",
            "The total number of slow apply requests; here of batches that took over 100 ms",
            stats.slow_applies,
        ),
        (
            "k3s_server_checkpoints",
            "Durable checkpoints of the state",
            stats.checkpoint_micros.count,
        ),
        (
            "k3s_server_checkpoints_failed",
            "Checkpoints of the state that failed",
            stats.checkpoints_failed,
        ),
        ("etcd_mvcc_put", "Total number of puts seen by this member", stats.operations.puts),
        (
            "etcd_mvcc_delete",
            "Total number of deletes seen by this member",
            stats.operations.deletes,
        ),
        ("etcd_mvcc_range", "Total number of ranges seen by this member", stats.operations.ranges),
        ("etcd_mvcc_txn", "Total number of txns seen by this member", stats.operations.txns),
    ])?;
    page.gauges(&[
        (
            "k3s_server_checkpoint_index",
            "Log index that the last checkpoint covers",
            stats.checkpoint_index.get(),
        ),
        ("k3s_server_replayed_entries", "Log entries replayed at startup", stats.replayed_entries),
    ])?;
    page.counts((
        "k3s_server_apply_batch_entries",
        "Entries applied together",
        &stats.apply_entries,
    ))?;
    page.seconds((
        "k3s_server_apply_seconds",
        "Time to apply one batch of entries",
        &stats.apply_micros,
    ))?;
    page.seconds((
        "etcd_disk_backend_commit_duration_seconds",
        "The latency distributions of commit called by backend; here of checkpoints",
        &stats.checkpoint_micros.from_bound(ETCD_FIRST_MICROS),
    ))
}

fn store(page: &mut Page<'_>, stored: &StoreStatus) -> fmt::Result {
    let raised = |kind| stored.alarms.iter().filter(|(_, raised)| *raised == kind).count() as u64;
    let revision = |revision: Revision| u64::try_from(revision.get()).unwrap_or(0);
    page.gauges(&[
        (
            "etcd_mvcc_db_total_size_in_bytes",
            "Total size of the underlying database physically allocated in bytes",
            stored.size.total,
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Total size of the underlying database logically in use in bytes",
            stored.size.in_use,
        ),
        (
            "etcd_debugging_mvcc_keys_total",
            "Total number of keys, those deleted since the last compaction included",
            stored.counts.keys,
        ),
        (
            "k3s_server_store_changes",
            "Key changes retained in the history since the last compaction",
            stored.counts.changes,
        ),
        (
            "etcd_debugging_mvcc_current_revision",
            "The current revision of store",
            revision(stored.revision),
        ),
        (
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction in store",
            revision(stored.compacted),
        ),
    ])?;
    page.gauges(&[(
        "k3s_server_store_starved",
        "Whether writes to the state file are blocked by a full disk. 1 is yes, 0 is no",
        u64::from(stored.starved),
    )])?;
    page.labelled(
        ("k3s_server_alarms", "Members that have raised an alarm", "alarm"),
        &[("NOSPACE", raised(AlarmType::Nospace)), ("CORRUPT", raised(AlarmType::Corrupt))],
    )
}

fn backups(page: &mut Page<'_>, seen: &BackupsSeen) -> fmt::Result {
    let newest = seen.newest.as_ref().and_then(|one| one.made.duration_since(UNIX_EPOCH).ok());
    page.counters(&[
        ("k3s_server_backups", "Backups that this server has made", seen.made),
        ("k3s_server_backups_failed", "Backups that failed on this server", seen.failed),
    ])?;
    page.gauges(&[
        (
            "k3s_server_backup_last_timestamp_seconds",
            "When the cluster's newest backup was made, in seconds since 1970, 0 if none is known",
            newest.map_or(0, |since| since.as_secs()),
        ),
        (
            "k3s_server_backup_overdue_seconds",
            "Time by which the scheduled backup is overdue, or 0 if it is not",
            seen.overdue.as_secs(),
        ),
    ])
}

fn watchers(page: &mut Page<'_>, watch: &watch::Statistics) -> fmt::Result {
    page.gauges(&[
        (
            "etcd_debugging_mvcc_watch_stream_total",
            "Total number of watch streams",
            watch.streams as u64,
        ),
        ("etcd_debugging_mvcc_watcher_total", "Total number of watchers", watch.watchers as u64),
        (
            "etcd_debugging_mvcc_slow_watcher_total",
            "Total number of unsynced slow watchers: those that still read history",
            watch.behind as u64,
        ),
        (
            "k3s_server_watch_queued_bytes",
            "Bytes of events that wait for clients to read them",
            watch.queued_bytes,
        ),
    ])?;
    page.counters(&[(
        "etcd_debugging_mvcc_events",
        "Total number of events sent by this member",
        watch.events_sent,
    )])
}

fn leases(page: &mut Page<'_>, leases: &LeaseStatistics) -> fmt::Result {
    page.gauges(&[("k3s_server_leases", "Active leases", leases.alive)])?;
    page.counters(&[
        ("etcd_debugging_lease_granted", "The total number of granted leases", leases.granted),
        ("etcd_debugging_lease_revoked", "The total number of revoked leases", leases.revoked),
        (
            "etcd_debugging_lease_renewed",
            "The number of renewed leases seen by the leader",
            leases.renewed,
        ),
        (
            "etcd_debugging_server_lease_expired",
            "The total number of expired leases",
            leases.expired,
        ),
    ])
}
