//! The catalog of log events, each with an id that never changes.
//!
//! The id becomes the journal's `MESSAGE_ID`. `journalctl -x` uses it to find the explanation in
//! `systemd/k3s-server.catalog`, and `journalctl MESSAGE_ID=…` finds every occurrence. A test
//! checks that this table and the catalog agree. The ids are random; never reuse or change one.
//!
//! Log an event with [`announce!`](crate::announce), which adds its level, id and suggested fix.
//! [`fields`] names the structured fields.
//!
//! # Out of scope
//!
//! Log output and formatting are in `telemetry`. This module is in the lowest layer so that every
//! other module can use it.

pub mod fields;
pub mod trouble;

use std::fmt;

use tracing::Level;

use crate::versions::INCOMPATIBLE_FIX;

/// The fix for a card that is failing. Its backups and volumes may exist nowhere else.
pub const FAILING_CARD_REMEDY: &str = "save the backups and the volumes from that card, and replace it; \
    see \"Replace a failing card\" in /usr/share/doc/k3s-server/docs/troubleshooting.md";

/// Declares the events, each with a name, an id, a level and an optional suggested fix.
macro_rules! events {
    ($($(#[$doc:meta])* $name:ident = $id:literal, $level:ident $(, $remedy:expr)?;)+) => {
        /// The stable name of a log event.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum EventId {
            $($(#[$doc])* $name,)+
        }

        impl EventId {
            /// Every event.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// Returns the event's stable 128-bit id.
            pub const fn number(self) -> u128 {
                match self {
                    $(Self::$name => $id,)+
                }
            }

            /// Returns the level at which the event is logged.
            pub const fn level(self) -> Level {
                match self {
                    $(Self::$name => Level::$level,)+
                }
            }

            /// Returns the suggested fix for the operator. Every warning and error has one.
            pub const fn fix(self) -> Option<&'static str> {
                match self {
                    $(Self::$name => events!(@remedy $($remedy)?),)+
                }
            }
        }
    };
    (@remedy) => { None };
    (@remedy $remedy:expr) => { Some($remedy) };
}

events! {
    /// The daemon is starting.
    Starting = 0xca1f8d0efc574880b1c63112fa1bf2a7, INFO;
    /// An existing datastore was opened.
    DatastoreFound = 0xffbc4ab792404c24815db1e96f127322, INFO;
    /// A new, empty datastore was created.
    DatastoreCreated = 0xcc0f554a8e314032b03e86198064aa51, INFO;
    /// This server's critical flags match the cluster's.
    FlagsMatch = 0x3b3485eabf8c47529cc73deca4a120c7, INFO;
    /// At least one critical flag differs from the cluster's.
    FlagsMismatch = 0x8cdfe6312ba24edb85203ec6469ccfaf, ERROR,
        "set the listed flags to the cluster's values in /etc/k3s/config.yaml on this node, then run `systemctl restart k3s-server`";
    /// An operator changed a critical flag.
    FlagChanged = 0xf934e4d2eb8b4c22a21a8a9f937c662e, INFO;
    /// A critical flag was changed in the cluster, and this server still uses the old value.
    FlagsOutdated = 0x431adee2a0434079b57ac34f098ae912, WARN,
        "run `k3s-server config apply` on this node to give its value to the cluster; or write the cluster's value into /etc/k3s/config.yaml, and run `systemctl restart k3s-server`";
    /// A new leader was elected.
    LeaderChanged = 0xf6a82f8a3b37480fb7fe895ed1703acc, INFO;
    /// The cluster has no leader, so writes are blocked.
    LeaderLost = 0x0cc445a7fbf44b31be27b4a8600f8a9d, WARN,
        "check that a majority of the servers is running and that port 2380 is reachable between them";
    /// A member was added, promoted or removed, or changed its address.
    MembersChanged = 0xfa4b21403b6c4ce78bb1e8138fcc974d, INFO;
    /// A membership change was rejected because it would have lost the quorum.
    ChangeRefused = 0xfd0a4ce0b96b456b8fe51e770c666a05, WARN,
        "bring the unreachable servers back first (`k3s-server member list` shows them), or remove one of those servers instead";
    /// The cluster has an even number of voters.
    EvenVoters = 0x8145e432337d4451bced691939d90235, WARN,
        "add one more server, or remove one: three servers tolerate one failure, and five tolerate two";
    /// A joining server made no progress and was removed.
    LearnerGivenUp = 0xddff2bd9799e48fb87834ce6657e5098, WARN,
        "check the journal of that server; once it is running and can reach port 2380 of the other servers, it rejoins automatically with a new id";
    /// The leader transferred leadership because its SD card stalled.
    LeaderHandedOver = 0x48e1df866078482aaf692228b4ece67f, WARN,
        "look for `mmc` errors in `journalctl -k` on this node; if the SD card stalls again, replace it";
    /// A link between two running servers works in one direction only, or drops large packets.
    LinkBroken = 0x9c4e7a1f52b84d06a3e1d87f60c5b92e, WARN,
        "allow TCP port 2380 in the firewall of each server, and compare the MTU in `ip link` on all of them; `k3s-server status` shows the affected link";
    /// The server is ready and serves the etcd API.
    Ready = 0xd997da6130b745d6af392af6d8f1ca03, INFO;
    /// A failed board and its pods were marked as not ready in Kubernetes.
    NodeLost = 0x4525c0972e916ad1a36beada30e6b190, INFO;
    /// The leader election lease of a Kubernetes controller was released because its holder is
    /// gone.
    LeaseReleased = 0xb8de641bbc86bef557ceb50f468231db, INFO;
    /// The server has begun to shut down.
    Stopping = 0x406aae4579e74fffb9b4db371e1a3f2a, INFO;
    /// The server has stopped, and all data is on disk.
    Stopped = 0xd3518a9da89e4614b5f7cc42929bdae2, INFO;
    /// The server is stopping because one of its components failed.
    Failed = 0x29a85f7cec4e4b6bb58c60379aaf7c0b, ERROR,
        "read the reason above; systemd restarts the service, and `systemctl status k3s-server` shows whether it has recovered";
    /// A checkpoint wrote the state to disk.
    Checkpoint = 0x289c044e93614c50b5bf530cccba3e8f, DEBUG;
    /// A checkpoint failed. The log keeps the entries that it should have covered.
    CheckpointFailed = 0xe5fd18d0636440b4f3d87bb6628d5163, WARN,
        "the message names the cause; if the disk is full, free some space; otherwise check `journalctl -k -g mmc`";
    /// An fsync took unusually long.
    SlowBarrier = 0x63c35a417ee447298c9754bf48625f91, WARN,
        "an occasional stall is normal for an SD card; if this repeats, look for `mmc` errors in `journalctl -k`, and consider a card of application class A2 or an SSD";
    /// An fsync failed, so the server stops.
    BarrierFailed = 0xf8f0deeccafc41a789e5a07b030e0846, ERROR,
        "check `journalctl -k -g mmc`; if the card reports errors, replace it, remove this node from the cluster and join it again";
    /// An incomplete batch at the end of the log was dropped. It held no acknowledged write.
    TornTailCut = 0x62b09b167db1447f9e71a3dd02e8d73c, INFO;
    /// A damaged log was replaced without data loss, because the state covered the damaged part.
    LogStartedOver = 0x799d718727c1694e5918a8394c8d7cd3, WARN,
        "no action is needed now, but a card that has corrupted data once will do so again: see \"Replace a failing card\" in /usr/share/doc/k3s-server/docs/troubleshooting.md";
    /// A small file in the data directory was damaged, and has been rebuilt or taken out of use.
    FileDamaged = 0x8e42c7d1b96a4f03a5d80c3f71e6b249, WARN,
        "no action is needed now, but a card that has corrupted data once will do so again: see \"Replace a failing card\" in /usr/share/doc/k3s-server/docs/troubleshooting.md";
    /// The log is damaged before its end, so acknowledged writes may be missing on this server.
    LogCorrupt = 0x3bfd1ef16889441a92006a1a01599b4a, ERROR,
        "do not delete anything; if other servers are running, this one resyncs from them automatically; on a single server, restore the last backup, or see `k3s-server wal repair --help`";
    /// The state and all closed log segments were read from disk and verified.
    ScrubCompleted = 0x5237731a2c5dde3042f5c2bb202447f2, INFO;
    /// A read failed its checksum, and succeeded when it was retried past the page cache.
    ReadHealed = 0x835f07c6906313f3d7d2b811e68f0bcf, WARN,
        "no data was lost; if this repeats, check the power supply (`vcgencmd get_throttled`), the memory and `journalctl -k -g mmc`";
    /// The state file is damaged.
    StateDamaged = 0x6607024824534aacb39c6a8b8b2ecc2d, ERROR,
        "if other servers are running, this one resyncs from them automatically; on a single server, restore the last backup; replace the card if this happens again";
    /// The file system that holds the datastore is full.
    DiskFull = 0x7435732f0d224cce8cb0292270047388, ERROR,
        "free space on the file system that holds the datastore; until then only reads, deletes and compaction work";
    /// An etcd alarm was raised.
    AlarmRaised = 0xc3530229a6bc4c7e963ec839dcc9dfec, WARN,
        "NOSPACE: free up space on full cards, delete objects or raise `quota-backend-bytes`, and writes resume by themselves; CORRUPT: find the member that differs, remove it and join it again";
    /// An etcd alarm was cleared.
    AlarmCleared = 0x12cb5e43306e4228bffe3c4f335a1555, INFO;
    /// A certificate was issued or renewed.
    CertificateRenewed = 0xfe87f8243bdd4fe0b39ec43679a72189, INFO;
    /// A certificate or key cannot be used or renewed.
    CertificateProblem = 0xaf6b83159bb24860a950e0cf49ba6a55, ERROR,
        "the message names the file and the problem; restore that file from a backup of this node, or move the damaged server, peer or client certificate and key away and restart to generate new ones";
    /// The configuration has errors.
    ConfigurationError = 0x63699df9adad440aa38d5ee090c7da92, ERROR,
        "correct the listed lines, verify them with `k3s-server check`, then run `systemctl restart k3s-server`";
    /// The configuration is usable, but a setting is probably a mistake.
    ConfigurationWarning = 0x9418bcfdf37a4dba96fbcd85bb2923dc, WARN,
        "the message names the key and the file; `k3s-server check` shows the warning again without starting the server";
    /// The wall clock shows a date before this release was built.
    ClockUnset = 0xc929a8c08540400ab6ee7b44f04014b5, WARN,
        "no action is needed if the clock is synchronized soon; otherwise check `timedatectl`";
    /// The wall clock was set, or is now synchronized with a time server.
    ClockSet = 0x63fe87d19c60da5691ed570cae0399d3, INFO;
    /// The kernel lacks a feature that K3s needs or that protects the SD card.
    PrerequisiteMissing = 0x8086056bd47e9f96e973bbeabce00695, WARN,
        "run `k3s-server status` to see each problem with the kernel or the SD card, and its fix";
    /// K3s' embedded etcd uses this daemon's ports, or is configured to.
    UpstreamConflict = 0xb85775ea9e9f8f45c56d43691328a337, ERROR,
        "to switch to k3s-server, import K3s' data first: preview it with `k3s-server import --dry-run`, run `systemctl stop k3s`, and start k3s-server with `cluster-init: true` (see /usr/share/doc/k3s-server/docs/import.md); a K3s that you configure yourself then needs `datastore-endpoint: https://127.0.0.1:2379` and no `cluster-init` or `server`; to keep the embedded etcd instead, run `systemctl disable --now k3s-server`";
    /// The server transferred leadership and wrote a checkpoint before a system shutdown.
    ShutdownPrepared = 0x0d60dc3b1db8cb3f926e64039741de93, INFO;
    /// The configuration was reloaded.
    Reloaded = 0x17c0bf08ccbb808c1df2243878a1e273, INFO;
    /// A rollout started, moved on to another board, or ended.
    RolloutStep = 0xfcd6e798378a2d70dfd7cdfda000afb1, INFO;
    /// A rollout stopped because a board failed its step or did not come back.
    RolloutStopped = 0x97a3ee29e4cab150153f110e24edaab0, ERROR,
        "repair that board (`journalctl -u k3s-server-turn` on it has the details), then run `k3s-server rollout resume` on a server; or end the rollout with `k3s-server rollout cancel`";
    /// A backup was written.
    BackupWritten = 0x58bf8ec73f2756bd556ba9e7fd3ceb13, INFO;
    /// A backup of this cluster was deleted.
    BackupDeleted = 0x6c1e4b7fa93d48e2b05a7d31c8f2e964, INFO;
    /// A backup could not be created.
    BackupFailed = 0x911311d2ea09ee6c58c2607739c0b4ff, ERROR,
        "the message names the file; its directory must exist, belong to the user k3s-server and have free space, and its disk must be mounted; outside `db-dir`, the service can write only if `etcd-snapshot-dir` is set; the backup is retried automatically";
    /// A scheduled backup is several hours overdue.
    BackupMissing = 0x490fde00a7aee170679be50906400234, WARN,
        "look for the reason in the journal of the leader (`k3s-server member list` shows it); `k3s-server etcd-snapshot save` creates a backup now";
    /// A consistent copy of a volume was stored.
    VolumeBackedUp = 0x3d1f7be0a5c94e6b8a42d97c15e0f368, INFO;
    /// A volume's directory was restored, or renamed after the volume was moved.
    VolumeDirectoryChanged = 0xb84a09e6d27f41c59d3e60a1f8c7254b, INFO;
    /// The expired or superseded copies of a volume were deleted.
    VolumeCopiesDeleted = 0x57c2e91b04ad4f83b6f1a8d3902e7c45, INFO;
    /// A backup or a restore of a volume failed.
    VolumeJobFailed = 0xe09b6a4c81f3472da75c3b1e64d8f092, WARN,
        "remove the cause that the message names; a scheduled backup is retried automatically, and `k3s-server volume list` shows the existing copies";
    /// The server cannot listen on one of its addresses.
    ListenFailed = 0xf9e81f43f2ff479191ceff00eb790381, ERROR,
        "the message names the address and, if known, the process that uses it; stop that process or change the address";
    /// New connections are refused because the connection limit was reached.
    ConnectionsRefused = 0xf335a5a68204491986923ad2c47f8097, WARN,
        "look for a client that opens connections without closing them: `ss -tn sport = :2379`";
    /// A client's requests are rejected because their HTTP/2 `:authority` header is invalid.
    ClientOutdated = 0x07a128bd1c2deffa3730e5e25c5e321d, WARN,
        "upgrade K3s to 1.23.2 or later, and other programs from etcd client 3.5.0 to 3.5.1; with etcdctl 3.4, omit `http://` from `--endpoints`";
    /// A client's connection was closed because the client cancelled too many requests at once.
    ClientCutOff = 0xc0098b44e153be3597e139761b50d151, WARN,
        "no action is needed if this happened once after this server stalled, because clients reconnect automatically; if it repeats, look for a client that cancels thousands of requests";
    /// A file that contains a secret is readable by other users.
    SecretExposed = 0x2267d7dba8b8413382b44b47f58689f5, WARN,
        "run `chgrp k3s-server` and `chmod 640` on the file, and check `k3s-server member list` for servers that you do not recognize";
    /// The Raft loop is not responding, so the server has stopped notifying the watchdog.
    LoopSilent = 0x3bab740b159645f484d8b9a60882f8a1, ERROR,
        "systemd restarts the service if this persists; if it repeats, look for `mmc` errors in `journalctl -k`, and keep the surrounding log entries for a bug report";
    /// Log entries were dropped because the journal did not keep up.
    LinesLost = 0xa96db72faa874f05a82941b6b39fffa8, WARN,
        "look for `mmc` errors in `journalctl -k`; if the journal is stored on a slow card, set `Storage=volatile` in /etc/systemd/journald.conf";
    /// A request to join the cluster was rejected.
    JoinRefused = 0xab1c914ed99b003262110c9f51ed4f55, WARN,
        "if this server should join, give it the contents of the file `token` from a member; otherwise find out which device has that address";
    /// This server is requesting to join a cluster.
    Joining = 0xdd661696eb9bc4b571bd54d6c9dfb9da, INFO;
    /// The leader added this server as a member.
    Admitted = 0xc870551d1f083b60b6bad92584500b02, INFO;
    /// This server's previous data was moved to a quarantine directory.
    SetAside = 0xa013f34e85fae21d48d0eb74b273dad3, INFO;
    /// The join token was written to its file.
    TokenKept = 0xd33d7532541888f5613cc1387390ad95, INFO;
    /// This server has lost state that it had acknowledged, so it stops voting and rejoins with a
    /// new id.
    Quarantined = 0xc6b3f8e0194d4907b8833fe7b777ef60, ERROR,
        "no action is needed while a majority of the other servers is running: this server resyncs automatically; the cause is an old image, a copied card or a card that loses flushed writes, so replace the card if this happens again";
    /// Too many servers have lost acknowledged state, so no leader can be elected.
    MajorityForgot = 0x5c1b8d3e7f0a4c62a94fd17be08c6235, ERROR,
        "put the newest cards back in if you still have them; otherwise, on the server with the newest data, stop k3s-server, remove `server` from the configuration file, run `runuser -u k3s-server -- k3s-server server --cluster-reset`, and start it again";
    /// The cluster has a split brain: its servers have different data after a restore or reset.
    SplitCluster = 0x2f6d1c0b97e84f0aa45be3d8716c90f2, ERROR,
        "decide which data to keep, and run `k3s-server resolve-split --keep-local` on a server that has it";
    /// An operator's command has ordered this server to replace its data.
    OrderReceived = 0x3d9a47c1e6b84f02a75c08f1b2de9463, INFO;
    /// This server quarantines its data and resyncs, as ordered.
    RestoreFollowed = 0x6e41b7d2a90c4f35b8d7c1e05a3f9264, INFO;
    /// This server forms its own cluster, although its configuration names a server of another
    /// cluster.
    LoneCluster = 0x8a17c5e09b3d4c62b0fd24e7a6915c3b, WARN,
        "to join the server named in the configuration, run `k3s-server join`, which keeps the old data in quarantine; otherwise remove `server` from the file";
    /// This server was started after it had been removed from the cluster.
    NodeRetired = 0x7e0701907fa6e3afd7c4ab4cb5c2d261, ERROR,
        "to make this server a member again, move its data directory away and start it with `server` and the token";
    /// Another running server has this server's identity, because an SD card was copied.
    NodeDuplicate = 0x947f5b54987b2031cc063f8a39b0ce63, ERROR,
        "stop one of the two servers; to make the copy a separate server, move its data directory away and start it with `server` and the token";
    /// This server's data was on a different SD card when the server last ran.
    CardCopied = 0x233e31bdea726f20301b3987ba180be3, WARN,
        "no action is needed if the old card is no longer used; never start both cards: to use the old one for a separate server, empty its data directory first";
    /// The cluster address was set or removed, or this server acquired or released it.
    ClusterAddressChanged = 0x9dcf86d826ab7ab338d2e1f258e61786, INFO;
    /// Another device on the network uses the cluster address.
    ClusterAddressConflict = 0xf45baed8c0b858912a62429c3ff5877b, WARN,
        "give that device another address, or run `k3s-server address set ADDRESS` with an unused address outside the router's DHCP range";
    /// This server cannot hold the cluster address.
    ClusterAddressUnusable = 0x3c955d2aad98d34aeb50e0791820e331, WARN,
        "run `k3s-server address set ADDRESS` with a free address in the network that the servers share";
    /// A notification or a heartbeat could not be delivered.
    MessageUndelivered = 0x3c9e51a7d0b84f62a15d7e8c40b9f236, WARN,
        "run `k3s-server notify test`, which shows the receiver's response";
    /// Some servers have no `notify-url`, so they cannot report the failure of the others.
    MessagesUneven = 0xa2d7046be91c4d38b6f3c5091e7a8d54, WARN,
        "write the same `notify-url` into /etc/k3s/config.yaml on every server, and restart k3s-server there";
    /// The cluster has switched to a newer data format.
    FormatRaised = 0x5b1d0f6c3a8e4d27917c46e2f0ab83d4, INFO;
    /// The `auto-upgrade` window has opened, and an upgrade is starting.
    AutoUpgradeBegun = 0xa0f8c54de354b2f8b6656a24a145cf1a, INFO;
    /// All or part of an automatic upgrade was skipped.
    AutoUpgradeSkipped = 0x9263d5679a8994cf22f85a21e0ba794f, WARN,
        "fix the problem that the message names; the upgrade is retried in the next window, or run `k3s-server upgrade` to upgrade now";
    /// The other members run a release that is incompatible with this one.
    Incompatible = 0x2fd8b947ad137a10b6aeb8acfaa38676, ERROR, INCOMPATIBLE_FIX;
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.number())
    }
}

/// Logs a catalogued event: `announce!(EventId::Ready, { fields::TERM } = 5, "ready to serve")`.
///
/// The event must be written as a path, because its level and id are fixed at compile time. An
/// optional `fix: "…"` after the event replaces the catalog's fix with a more specific one.
#[macro_export]
macro_rules! announce {
    ($id:path, fix: $remedy:expr, $($rest:tt)+) => {
        ::tracing::event!(
            $id.level(),
            { $crate::events::fields::MESSAGE_ID } = %$id,
            { $crate::events::fields::REMEDY } = $remedy,
            $($rest)+
        )
    };
    ($id:path, $($rest:tt)+) => {
        ::tracing::event!(
            $id.level(),
            { $crate::events::fields::MESSAGE_ID } = %$id,
            { $crate::events::fields::REMEDY } = $id.fix(),
            $($rest)+
        )
    };
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    const CATALOG: &str = include_str!("../../../systemd/k3s-server.catalog");

    struct Entry {
        subject: String,
        body: String,
    }

    /// Parses the catalog as systemd does: `-- <id>`, headers up to an empty line, then the text.
    fn catalog() -> BTreeMap<u128, Entry> {
        let mut entries = BTreeMap::new();
        for section in CATALOG.split("\n-- ").skip(1) {
            let (id, rest) = section.split_once('\n').unwrap();
            let id = u128::from_str_radix(id.trim(), 16).unwrap();
            let (headers, body) = rest.split_once("\n\n").unwrap();
            let header = |name: &str| {
                headers
                    .lines()
                    .find_map(|line| line.strip_prefix(name))
                    .unwrap_or_else(|| panic!("{id:032x} has no {name}"))
                    .trim()
                    .to_owned()
            };
            assert_eq!(header("Defined-By:"), "k3s-server");
            let entry = Entry { subject: header("Subject:"), body: words(body) };
            assert!(entries.insert(id, entry).is_none(), "{id:032x} is in the catalog twice");
        }
        entries
    }

    fn words(text: &str) -> String {
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn catalog_explains_exactly_the_events_there_are() {
        let explained: BTreeSet<u128> = catalog().into_keys().collect();
        let known: BTreeSet<u128> = EventId::ALL.iter().map(|event| event.number()).collect();
        assert_eq!(known.len(), EventId::ALL.len(), "two events share a number");
        assert_eq!(known, explained);
    }

    #[test]
    fn warnings_and_errors_have_a_fix_that_matches_the_catalog() {
        let catalog = catalog();
        for event in EventId::ALL {
            let entry = &catalog[&event.number()];
            assert!(!entry.subject.is_empty(), "{event:?}");
            assert!(entry.body.len() > 40, "{event:?} is not explained");
            let urgent = event.level() <= Level::WARN;
            assert_eq!(event.fix().is_some(), urgent, "{event:?}");
            if let Some(remedy) = event.fix() {
                let expected_fix = format!("Remedy: {}", words(remedy));
                assert!(
                    entry.body.contains(&expected_fix),
                    "{event:?}: {}\n{expected_fix}",
                    entry.body
                );
            }
        }
    }

    /// systemd substitutes `@NAME@` only if the name consists of capitals and underscores. Our
    /// field names contain a digit, so users would see the raw placeholder.
    #[test]
    fn catalog_has_no_placeholders() {
        assert_eq!(CATALOG.matches('@').count(), 0);
    }

    #[test]
    fn fields_are_in_the_man_page() {
        let page = include_str!("../../../man/k3s-server.8");
        for field in fields::ALL.iter().filter(|field| **field != fields::MESSAGE_ID) {
            let name = field.to_uppercase().replace('.', "_");
            assert!(page.split([' ', ',', '\n']).any(|word| word == name), "{name}");
        }
    }
}
