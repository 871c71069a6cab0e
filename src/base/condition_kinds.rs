//! Lists all kinds of conditions. The configuration names them too.
//!
//! An id never changes its meaning, because alert rules and automations refer to it.
//!
//! # Classify a new kind
//!
//! A kind that is in none of these lists is independent of all others. The paths are below
//! `src/appliance`, except the first.
//!
//! | list | file | question |
//! |---|---|---|
//! | [`Kind::can_be_silenced`] | this one | May `silence-notices` hide it? |
//! | `OF_A_LOST_BOARD` | `conditions/condition.rs` | Does a board raise it just by being off? |
//! | `is_past_event` | `conditions/condition.rs` | Is it notified once, without an end? |
//! | `EXPECTED_DURING_ROLLOUT` | `conditions/overview.rs` | Is it only a notice while a rollout works on its board? |
//! | `EFFECTS` | `notify/causes.rs` | Does its notification cover other kinds on its board? |
//! | `OF_A_FAILED_K3S` | `notify/causes.rs` | Does it follow from a K3s that fails? |
//! | `SHARED` | `notify/causes.rs` | Does one cause raise it on several boards, minutes apart? |
//! | `SLOW_TO_DETECT` | `notify/delivery_state.rs` | Does a restarted server need minutes to detect it again? |
//! | `HIDE_PODS` | `notify/delivery_state.rs` | Is the state of its board's pods unknown while it lasts? |
//! | `OF_FEATURE_PROCESS` | `notify/delivery_state.rs` | Does the feature process find it? |
//!
//! A fault of a board's own hardware or system is also raised for workers, in
//! `conditions/worker_checks.rs`.

/// Declares the condition kinds together with their ids.
macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $id:literal,)+) => {
        /// A kind of problem that this release can detect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $($(#[$doc])* $name,)+
        }

        impl Kind {
            /// All kinds, in display order.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// Returns the stable id, such as `no-quorum`.
            pub const fn id(self) -> &'static str {
                match self {
                    $(Self::$name => $id,)+
                }
            }
        }
    };
}

kinds! {
    /// Writes are blocked because the cluster has no quorum.
    NoQuorum = "no-quorum",
    /// The cluster has split into two clusters that both keep running.
    SplitCluster = "split-cluster",
    /// An etcd alarm is active, so the datastore rejects writes.
    DatastoreAlarm = "datastore-alarm",
    /// The datastore is close to its quota, or grows fast towards it.
    DatastoreNearlyFull = "datastore-nearly-full",
    /// A server is not responding.
    ServerAway = "server-away",
    /// A worker that runs k3s-server is not responding.
    WorkerAway = "worker-away",
    /// A board is refused as a worker, because another board has its name.
    WorkerNameTaken = "worker-name-taken",
    /// One running server cannot connect to another.
    LinkBroken = "link-broken",
    /// An SD card is full or nearly full.
    CardFull = "card-full",
    /// Another file system that the logs, K3s or a volume need is full or nearly full.
    DiskFull = "disk-full",
    /// A file system that K3s, a volume or the datastore needs cannot be written.
    DiskUnwritable = "disk-unwritable",
    /// A card's fsyncs are slow, or one is stuck.
    CardSlow = "card-slow",
    /// The scrub found corrupt data on a card, or the card reports that it is worn out.
    CardDamaged = "card-damaged",
    /// The power supply's voltage is too low, or was within the last hour.
    UnderVoltage = "under-voltage",
    /// The CPU is hot enough to be throttled.
    TooHot = "too-hot",
    /// containerd or the kubelet cannot load its local state.
    K3sStateDamaged = "k3s-state-damaged",
    /// The kernel killed a pod within the last hour, because the board had no memory left for pods.
    OutOfMemory = "out-of-memory",
    /// A board keeps no memory reserve from its pods, although it is configured to.
    MemoryUnreserved = "memory-unreserved",
    /// K3s is installed but not ready.
    K3sNotReady = "k3s-not-ready",
    /// A Kubernetes Node is not ready.
    NodeNotReady = "node-not-ready",
    /// Pods that cannot run elsewhere are waiting for a Node.
    PodsWaiting = "pods-waiting",
    /// A Node is ready, but does not start its pods, or an add-on fails on it.
    PodsNotStarting = "pods-not-starting",
    /// An app was ready before a rollout drained its board, and has not been ready since.
    AppNotReturned = "app-not-returned",
    /// A board has no `registries.yaml`, although another board has one.
    RegistriesMissing = "registries-missing",
    /// K3s cannot use a board's `registries.yaml`, or a part of it.
    RegistriesInvalid = "registries-invalid",
    /// A board's configuration file has lost its settings, and its last copy is in force.
    ConfigLost = "config-lost",
    /// systemd keeps restarting K3s.
    K3sRestarting = "k3s-restarting",
    /// A board's K3s has another minor version than the cluster, outside a rollout.
    K3sVersionsMixed = "k3s-versions-mixed",
    /// The cluster's minor version of K3s gets no more security fixes, or soon will not.
    K3sEndOfSupport = "k3s-end-of-support",
    /// A board's release of Debian gets no more security fixes, or soon will not.
    DebianEndOfSupport = "debian-end-of-support",
    /// The scheduled backup is hours overdue.
    BackupOld = "backup-old",
    /// A server's last attempt to make or upload a backup failed.
    BackupFailed = "backup-failed",
    /// The newest backup is on one card only.
    BackupWithoutCopy = "backup-without-copy",
    /// The backup directory or the bucket has backups of a cluster that this one may replace.
    BackupsOfOtherCluster = "backups-of-other-cluster",
    /// The last backup of a volume failed.
    VolumeBackupFailed = "volume-backup-failed",
    /// The last backup of a volume was discarded, because it is not the state of one instant.
    VolumeBackupInconsistent = "volume-backup-inconsistent",
    /// A volume has no copy, or its newest copy is older than the schedule allows.
    VolumeBackupOverdue = "volume-backup-overdue",
    /// A volume on a board is neither backed up nor excluded.
    VolumeNotCopied = "volume-not-copied",
    /// An annotation for volume backups has an invalid name or value.
    VolumeAnnotationInvalid = "volume-annotation-invalid",
    /// Copies of volumes are stored in memory.
    VolumeCopiesVolatile = "volume-copies-volatile",
    /// The password of the volume backups is unencrypted, unreadable, or not changed everywhere.
    VolumePassword = "volume-password",
    /// A volume's directory is missing or empty, or its disk or its node is gone.
    VolumeDirectoryMissing = "volume-directory-missing",
    /// The cluster has newer data than a volume's directory, or data that has diverged from it.
    VolumeDirectoryStale = "volume-directory-stale",
    /// A directory that a volume no longer uses has changes that were never copied.
    VolumeDirectoryLeftBehind = "volume-directory-left-behind",
    /// A claim was created again, and the data of its earlier volume can be restored.
    VolumeClaimRecreated = "volume-claim-recreated",
    /// A restore or a move waits for a board that is unreachable.
    VolumeRestoreWaiting = "volume-restore-waiting",
    /// A target has copies of volumes that this cluster cannot read, such as a lost cluster's.
    VolumeCopiesUnreadable = "volume-copies-unreadable",
    /// Old copies of volumes take the space that new backups need.
    VolumeOldCopies = "volume-old-copies",
    /// A server's setting for volume backups is not in effect.
    VolumeSettingIgnored = "volume-setting-ignored",
    /// K3s' certificates on a node expire soon or have expired.
    CertificateEnding = "certificate-ending",
    /// K3s' certificates on a node are not valid yet, according to its clock.
    CertificateNotYetValid = "certificate-not-yet-valid",
    /// A rollout has stopped because a step failed.
    RolloutStopped = "rollout-stopped",
    /// A rollout is paused, is waiting for a node, or is stuck in one step.
    RolloutWaiting = "rollout-waiting",
    /// A board's job hangs, or keeps running after its rollout has ended.
    JobStuck = "job-stuck",
    /// An upgrade may have harmed a board, and is kept from the others.
    UpgradeBarred = "upgrade-barred",
    /// A board lacks an upgrade that other boards have.
    UpgradeMissed = "upgrade-missed",
    /// An upgrade within the last day has left out a part of the check around its steps.
    UpgradeUnchecked = "upgrade-unchecked",
    /// Two windows of `auto-upgrade` have not updated a board, or could not look for a K3s patch.
    AutoUpgradeOverdue = "auto-upgrade-overdue",
    /// Another device on the network is using the cluster address.
    AddressConflict = "address-conflict",
    /// A server cannot hold the cluster address, or no server holds it.
    AddressUnusable = "address-unusable",
    /// A board's clock is not set, or differs widely from the other boards' clocks.
    ClockWrong = "clock-wrong",
    /// A background task of a server is stuck or keeps failing.
    TaskFailing = "duty-failing",
    /// A server cannot renew the datastore's own certificates.
    RenewalFailed = "renewal-failed",
    /// A board's configuration has errors, so it runs without some of its settings.
    ConfigurationWrong = "configuration-wrong",
    /// Information that is needed to call the cluster healthy is unavailable.
    Unknown = "unknown",
    /// One of the package's systemd units, or a file under `/run`, is missing.
    FilesMissing = "files-missing",
    /// One of the package's path units keeps failing.
    UnitFailed = "unit-failed",
    /// The last upgrade had to leave out an apt repository.
    RepositoryFailing = "repository-failing",
    /// apt kept back some updates during the last upgrade.
    UpdatesKeptBack = "updates-kept-back",
    /// A board that was installed from the image has had no update for a long time.
    UpdatesOverdue = "updates-overdue",
    /// A backup was restored within the last day.
    Restored = "restored",
    /// A server quarantined its data automatically within the last day.
    DataSetAside = "data-set-aside",
    /// A server's datastore is on tmpfs or on a volatile overlay.
    DatastoreVolatile = "datastore-volatile",
    /// A setting in K3s' own configuration contradicts k3s-server's.
    K3sConfigConflict = "k3s-config-conflict",
    /// A board lacks a file that one of its settings names.
    InputFileMissing = "input-file-missing",
    /// A changed setting is fully in effect only after some boards have rebooted.
    RebootNeeded = "reboot-needed",
    /// A previous `servicelb-namespace` still has the pods of ServiceLB.
    OldServiceLb = "old-servicelb-pods",
    /// A setting that changes what the cluster does has different values on the servers.
    SettingsDiffer = "settings-differ",
    /// A server's file has a critical flag or a cluster address that is not the cluster's.
    EditNotApplied = "edit-not-applied",
    /// A server that has proved the token cannot join or start.
    ServerRefused = "server-refused",
    /// A board's files lack settings that `config apply` has given to the cluster.
    SettingsOutdated = "settings-outdated",
    /// A worker's K3s has not restarted since a critical flag that it uses was changed.
    WorkerFlagsOutdated = "worker-flags-outdated",
    /// A server lacks an encryption key, or Secrets are unencrypted although the flag is on.
    EncryptionUnfinished = "encryption-unfinished",
    /// A board's file or its running K3s has a token that is not the cluster's.
    TokenOutdated = "token-outdated",
    /// The cluster's token was changed within the last day.
    TokenChanged = "token-changed",
    /// A board has joined an established cluster within the last day.
    BoardJoined = "board-joined",
    /// The cluster's token is an example from the manual.
    TokenPublished = "token-published",
    /// A CA that the operator has given K3s lacks the key usage `keyCertSign`.
    AuthorityUnusable = "ca-unusable",
    /// A worker with k3s-server runs pods, but has never reported to a server.
    WorkerNotReporting = "worker-not-reporting",
    /// A worker has an agent token, so the servers do not manage it.
    WorkerUnmanaged = "worker-unmanaged",
}

/// The ids of conditions that earlier releases had. `silence-notices` still accepts them.
pub const RETIRED_IDS: [&str; 1] = ["backup-secrets-readable"];

impl Kind {
    /// Returns whether `silence-notices` accepts this kind. The others are always critical.
    pub const fn can_be_silenced(self) -> bool {
        !matches!(
            self,
            Self::NoQuorum
                | Self::SplitCluster
                | Self::DatastoreAlarm
                | Self::DatastoreVolatile
                | Self::AddressConflict
        )
    }
}
