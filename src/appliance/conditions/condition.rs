//! What a condition is, and which ones there are.
//!
//! # Invariants
//!
//! - An id never changes its meaning: alert rules and automations name it.
//! - A condition carries its id as text, so one of a later release is shown and passed on.

use serde::{Deserialize, Serialize};

/// How urgent a condition is. Ordered: the most urgent is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Expected, such as a board that restarts in its turn. The cluster still counts as well.
    Notice,
    /// The cluster works, and needs its owner within days.
    Warning,
    /// The cluster does not work, or is about to stop.
    Critical,
}

impl Severity {
    /// All of them, the least urgent first.
    pub const ALL: [Self; 3] = [Self::Notice, Self::Warning, Self::Critical];

    /// As it is written in JSON, in labels and on D-Bus.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Notice => "notice",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// Declares the kinds with their ids.
macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $id:literal,)+) => {
        /// What this release can find wrong.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $($(#[$doc])* $name,)+
        }

        impl Kind {
            /// Every kind.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// The stable name.
            pub const fn id(self) -> &'static str {
                match self {
                    $(Self::$name => $id,)+
                }
            }
        }
    };
}

kinds! {
    /// Writes wait for a quorum.
    NoQuorum = "no-quorum",
    /// Two clusters go on where there was one.
    SplitCluster = "split-cluster",
    /// An alarm of the datastore refuses writes.
    DatastoreAlarm = "datastore-alarm",
    /// A server does not answer.
    ServerAway = "server-away",
    /// A worker with k3s-server does not answer.
    WorkerAway = "worker-away",
    /// The link from one running server to another fails.
    LinkBroken = "link-broken",
    /// A card is nearly full, or full.
    CardFull = "card-full",
    /// A card's fsyncs take long, or one hangs.
    CardSlow = "card-slow",
    /// The check of a card has found damage, or the card reports the end of its life.
    CardDamaged = "card-damaged",
    /// The supply's voltage is too low, or was within the last hour.
    UnderVoltage = "under-voltage",
    /// The processor is too hot for its full speed.
    TooHot = "too-hot",
    /// K3s is installed and does not answer as ready.
    K3sNotReady = "k3s-not-ready",
    /// Kubernetes does not call a Node ready.
    NodeNotReady = "node-not-ready",
    /// Pods that can run nowhere else wait for a Node that is not ready.
    PodsWaiting = "pods-waiting",
    /// systemd has to start K3s again and again.
    K3sRestarting = "k3s-restarting",
    /// The schedule has been waiting for a backup for hours.
    BackupOld = "backup-old",
    /// A server's last attempt to make or upload a backup failed.
    BackupFailed = "backup-failed",
    /// The newest backup is on one card only.
    BackupWithoutCopy = "backup-without-copy",
    /// K3s' certificates on a board end soon, or have ended.
    CertificateEnding = "certificate-ending",
    /// A rollout has stopped at a board.
    RolloutStopped = "rollout-stopped",
    /// A rollout is paused, waits for a board, or has a turn that does not end.
    RolloutWaiting = "rollout-waiting",
    /// Another device answers for the cluster's address.
    AddressConflict = "address-conflict",
    /// A server cannot hold the cluster's address, or none holds it.
    AddressUnusable = "address-unusable",
    /// A board's clock is unset, or far from those of the others.
    ClockWrong = "clock-wrong",
    /// A task of a server hangs, or fails again and again.
    DutyFailing = "duty-failing",
    /// A server cannot renew the datastore's own certificates.
    RenewalFailed = "renewal-failed",
    /// A server runs without a setting that it cannot read.
    ConfigurationWrong = "configuration-wrong",
    /// Something that "all is well" would promise cannot be found out.
    Unknown = "unknown",
    /// A unit of the package, or a file under `/run`, is gone.
    FilesMissing = "files-missing",
    /// apt has kept updates back in the last upgrade.
    UpdatesKeptBack = "updates-kept-back",
    /// A backup was restored within the last day.
    Restored = "restored",
    /// A server has set its data aside by itself within the last day.
    DataSetAside = "data-set-aside",
}

/// One thing that is wrong. `id` and `board` identify it, and are equal on every server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// [`Kind::id`].
    pub id: String,
    /// The name of the board that it is about; `None`: the whole cluster.
    pub board: Option<String>,
    /// May change while the condition lasts.
    pub severity: Severity,
    /// When it began, in seconds since 1970.
    pub since: i64,
    /// One sentence that names the board, without a full stop. Its numbers may change.
    pub sentence: String,
    /// What helps.
    pub remedy: String,
}

impl Condition {
    /// What identifies it.
    pub fn key(&self) -> (&str, Option<&str>) {
        (&self.id, self.board.as_deref())
    }

    /// Whether it is of this kind.
    pub fn is(&self, kind: Kind) -> bool {
        self.id == kind.id()
    }

    /// Whether it tells of something that has happened: the owner hears of it once, and of no end.
    pub fn is_news(&self) -> bool {
        self.is(Kind::Restored) || self.is(Kind::DataSetAside)
    }

    /// Whether the owner has to act.
    pub fn is_alarm(&self) -> bool {
        Severity::Notice < self.severity
    }
}
