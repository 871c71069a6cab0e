//! Deliberate bugs, which prove that the simulator detects them. A build without the feature
//! `mutants` contains none of them.
//!
//! Each [`Mutant`] is a mistake that is easy to make in this kind of code. With the feature, a run
//! enables one of them, and at least one simulation must then fail. Without the feature,
//! [`is_planted`] is `false` at compile time.

macro_rules! mutants {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        /// A deliberate bug that a simulation run can enable.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[$doc])* $variant,)+
        }

        impl Mutant {
            /// Every mutant.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)+];

            /// Returns the mutant's name on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }
        }
    };
}

mutants! {
    /// An appended entry is acknowledged before its fsync.
    AckEarly = "ack-early",
    /// A vote is granted before its fsync.
    VoteNotSynced = "vote-not-synced",
    /// A failed fsync is treated as successful.
    SyncErrorIgnored = "sync-error-ignored",
    /// A damaged frame in the middle of the log ends the log, as if it were torn.
    DamageTakenForTear = "damage-taken-for-tear",
    /// Opening the log does not repeat the last frame, which may be in the page cache only.
    LastFrameNotRepeated = "last-frame-not-repeated",
    /// A truncation is not written to the log.
    TruncationLost = "truncation-lost",
    /// The log purges entries that no checkpoint covers.
    PurgeBeyondCheckpoint = "purge-beyond-checkpoint",
    /// After a restart, entries that the state has are applied again.
    AppliedTwice = "applied-twice",
    /// A restarted leader starts an election at once, even if it has lost entries.
    LeaderRestored = "leader-restored",
    /// A vote is granted to a candidate whose log is shorter.
    VoteForShorterLog = "vote-for-shorter-log",
    /// A follower treats entries as committed as soon as it receives them.
    CommittedEarly = "committed-early",
    /// Compaction removes the newest revision of a key as well.
    CompactionRemovesLive = "compaction-removes-live",
    /// The name of a new slot is not made durable.
    NameNotSynced = "name-not-synced",
    /// A command whose outcome is unknown is proposed again.
    UnknownProposedAgain = "unknown-proposed-again",
    /// A command is proposed again as soon as another leader is known.
    ProposedAgainWithoutProof = "proposed-again-without-proof",
    /// A proposal is identified by its bytes, so another client's equal request is taken for it.
    EqualRequestTakenForOwn = "equal-request-taken-for-own",
    /// A leader appends a command that was bound to one of its earlier terms.
    BoundTermIgnored = "bound-term-ignored",
    /// A leader appends a command from a stream that the sender has closed.
    ClosedStreamAccepted = "closed-stream-accepted",
    /// A linearizable read does not confirm the leadership with a quorum.
    ReadWithoutQuorum = "read-without-quorum",
    /// A linearizable read does not wait until what is committed is applied.
    ReadBeforeApplied = "read-before-applied",
    /// A snapshot is installed without the membership in it.
    SnapshotWithoutMembership = "snapshot-without-membership",
    /// A former leader that has lost entries votes for a candidate that lacks them, including
    /// itself.
    LostLeadIgnored = "lost-lead-ignored",
    /// A node that starts from an old image of its card wrongly keeps that data.
    RollbackAccepted = "rollback-accepted",
    /// A node accepts entries from an unknown peer.
    UnknownPeerAccepted = "stranger-heard",
    /// A restore keeps only the members of the data that it replaces, not its resets and former
    /// nodes.
    RestoreForgetsPast = "restore-forgets-past",
    /// A node trusts a peer that a reset has excluded from the cluster.
    ExcludedPeerAccepted = "left-behind-heard",
    /// A node does not carry out its order to replace its data.
    RestoreNotFollowed = "restore-not-followed",
    /// A starting node takes the data of any restore that it encounters, without an order.
    RestoreAlwaysFollowed = "restore-always-followed",
    /// A node accepts an order without comparing the nonce.
    OrderReplayed = "order-replayed",
    /// A rollout moves on to the next board although the current one has not come back.
    TurnExpires = "turn-expires",
    /// A board starts its rollout step without checking the other servers.
    TurnUnchecked = "turn-unchecked",
    /// A rollout that is stopped or cancelled leaves a node cordoned.
    CordonLeft = "cordon-left",
}

#[cfg(feature = "mutants")]
mod planted {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::Mutant;

    /// The active mutant's index in [`Mutant::ALL`] plus one, or 0 for none.
    static PLANTED: AtomicUsize = AtomicUsize::new(0);

    /// Enables a mutant in this process.
    pub fn plant(mutant: Mutant) {
        let position = Mutant::ALL.iter().position(|one| *one == mutant);
        PLANTED.store(position.map_or(0, |position| position + 1), Relaxed);
    }

    /// Returns whether this mutant is active.
    pub fn is_planted(mutant: Mutant) -> bool {
        let planted = PLANTED.load(Relaxed).checked_sub(1);
        planted.and_then(|position| Mutant::ALL.get(position)) == Some(&mutant)
    }
}

#[cfg(feature = "mutants")]
pub use planted::{is_planted, plant};

/// Returns `false`, because this build contains no mutants.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is_planted(_mutant: Mutant) -> bool {
    false
}
