//! Compares a server's critical flags with the cluster's, at bootstrap, join and start.
//!
//! A bootstrap compares nothing: its flags become the record. These files below `src` compare a
//! server's flags:
//!
//! | when | file | compared with |
//! |---|---|---|
//! | join, before anything is written | `server/start/bootstrap_or_join.rs` | the record sent with the credentials |
//! | admission, on the leader | `cluster/join/admission.rs` | the leader's record |
//! | admission, after a refusal | `server/start/admission.rs` | the record in the leader's response |
//! | start, before the store is opened | `server/start/early_flags_check.rs` | the record that this server saw last, and a current one if that differs |
//! | start of the only voter, before Raft runs | `server/start/before_raft.rs` | the record on disk |
//! | start, and each change of the record | `cluster/join/flags.rs` | the record that a quorum has; without a quorum, the start continues |
//! | `k3s-server check` | `cli/check/outcome.rs` | the record that a start or a join would find |
//!
//! Before a listed cluster has a record, `cluster/join/server_list/decision.rs` compares the flags
//! of its servers with each other.
//!
//! A member that still has a value from before an operator changed the flag starts with a warning
//! ([`start`]), because the power may fail before every configuration is updated. A joining server
//! needs the current values. A member's edited flags replace the record's while K3s has stored
//! nothing ([`super::correction()`]).
//!
//! Where K3s gets its flags from the record, a member also starts with an edited flag, unless that
//! flag can never change.
//!
//! This module performs no I/O. Its callers treat a record as opaque bytes.
//!
//! # Out of scope
//!
//! Changing a flag ([`super::change`]).

use bytes::Bytes;
use thiserror::Error;

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::fix_steps::Fixable;
use k3s_server_base::proto::node::AdmitReply;
use k3s_server_base::proto::node::admit_reply::Result as Answer;

use super::compare::{ClusterFlags, CriticalFlags, MatchedFlags, Mismatches};
use super::flag::Flag;
use super::format::FlagsDecodeError;

/// The reason why a server's critical flags keep it out of the cluster.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum FlagsError {
    /// The server's flags differ from the cluster's.
    #[error(transparent)]
    Differ(#[from] Mismatches),
    /// The cluster's record cannot be read.
    #[error(transparent)]
    Record(#[from] FlagsDecodeError),
    /// The cluster is being bootstrapped, and its first server has not written the record yet.
    #[error("the cluster has not recorded its critical flags yet")]
    Unrecorded,
}

impl FlagsError {
    /// Returns whether a restart would fail in the same way until the operator changes the
    /// configuration.
    pub const fn is_configuration(&self) -> bool {
        matches!(self, Self::Differ(_))
    }

    /// Logs the error, with one event per flag so that `journalctl K3S_FLAG=service-cidr` finds it.
    pub fn announce(&self) {
        let mismatches = match self {
            Self::Differ(mismatches) => mismatches,
            Self::Record(_) | Self::Unrecorded => {
                tracing::error!("critical flags cannot be compared: {self}");
                return;
            }
        };
        for mismatch in mismatches.iter() {
            announce!(
                EventId::FlagsMismatch,
                { fields::FLAG } = mismatch.flag.name(),
                { fields::VALUE_HERE } = %mismatch.here,
                { fields::VALUE_CLUSTER } = %mismatch.cluster.value(),
                { fields::PATH } = %mismatch.origin,
                { fields::BY } = mismatch.cluster.set_by(),
                { fields::SINCE } = mismatch.cluster.since().as_deref(),
                "{}",
                mismatch.sentence()
            );
        }
    }
}

impl Fixable for FlagsError {
    fn fix(&self) -> Option<String> {
        let fix = match self {
            Self::Differ(_) => None,
            Self::Record(FlagsDecodeError::Version { .. }) => {
                Some("the cluster runs a newer release; install it on this server too")
            }
            Self::Record(FlagsDecodeError::Damaged { .. }) => {
                Some("if other servers are running, remove this node and join it again")
            }
            Self::Unrecorded => Some("wait until the first server is ready, then start this one"),
        };
        fix.map(str::to_owned)
    }
}

impl Mismatches {
    /// Logs that the cluster's flags were changed and that this server still uses the old values.
    pub fn announce_outdated(&self, own: &CriticalFlags) {
        for mismatch in self.iter() {
            // The value is not marked as outdated if a release that does not track previous values
            // made the change.
            let what = match (own.is_overruled, mismatch.outdated) {
                (true, _) => "K3s gets the cluster's value, and not the one in this server's file",
                (false, true) => "this server still runs with an outdated value",
                (false, false) => {
                    "this server still runs with an outdated value and will not restart with it"
                }
            };
            announce!(
                EventId::FlagsOutdated,
                { fields::FLAG } = mismatch.flag.name(),
                { fields::VALUE_HERE } = %mismatch.here,
                { fields::VALUE_CLUSTER } = %mismatch.cluster.value(),
                { fields::PATH } = %mismatch.origin,
                { fields::BY } = mismatch.cluster.set_by(),
                { fields::SINCE } = mismatch.cluster.since().as_deref(),
                "{what}: {}",
                mismatch.sentence()
            );
        }
    }
}

/// Compares this server's flags with an encoded record. An empty record means that the cluster has
/// none yet.
pub fn against(own: &CriticalFlags, record: &[u8]) -> Result<MatchedFlags, FlagsError> {
    if record.is_empty() {
        return Err(FlagsError::Unrecorded);
    }
    Ok(own.matches(&ClusterFlags::decode(record)?)?)
}

/// Compares a starting member's flags with the record. Returns the mismatches if they are only
/// outdated values, or edits that do not reach K3s. The member may start with those.
pub fn start(own: &CriticalFlags, record: &[u8]) -> Result<Option<Mismatches>, FlagsError> {
    match against(own, record) {
        Ok(_matched) => Ok(None),
        Err(FlagsError::Differ(mismatches))
            if mismatches.are_outdated() || (own.is_overruled && mismatches.are_changeable()) =>
        {
            Ok(Some(mismatches))
        }
        Err(error) => Err(error),
    }
}

/// The reason why the leader does not admit a joining server.
#[derive(Clone, Debug, PartialEq)]
pub enum NotAdmitted {
    /// The rejection to send to the joining server.
    Rejected(AdmitReply),
    /// The joining server's flags cannot be decoded.
    Malformed(FlagsDecodeError),
    /// The leader's own record cannot be decoded.
    Damaged(FlagsDecodeError),
}

/// Compares a joining server's flags with the leader's record.
pub fn admission(record: &Bytes, joiner: &[u8]) -> Result<MatchedFlags, NotAdmitted> {
    let reject = |result: Answer, detail: String| {
        let flags = record.clone();
        Err(NotAdmitted::Rejected(AdmitReply { result: result.into(), flags, detail }))
    };
    if record.is_empty() {
        return reject(Answer::Later, FlagsError::Unrecorded.to_string());
    }
    let cluster = ClusterFlags::decode(record).map_err(NotAdmitted::Damaged)?;
    let joiner = ClusterFlags::decode(joiner).map_err(NotAdmitted::Malformed)?;
    match cluster.agrees_with(&joiner) {
        Ok(matched) => Ok(matched),
        Err(differing) => {
            let names: Vec<&str> = differing.into_iter().map(Flag::name).collect();
            reject(Answer::FlagsDiffer, names.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::super::tests::flags;
    use super::*;

    fn record(text: &str) -> Bytes {
        let at = UNIX_EPOCH + Duration::from_secs(1);
        flags(text).found(at, "pi-1").0.encode().into()
    }

    #[test]
    fn a_start_is_compared_with_the_record_it_carries() {
        let own = flags("disable: traefik\n");

        assert!(against(&own, &record("disable: [traefik]\n")).is_ok());
        let differs = against(&own, &record("")).unwrap_err();
        assert!(differs.is_configuration() && differs.to_string().contains("disable"));
    }

    #[test]
    fn no_record_and_an_unreadable_one_are_not_a_match_and_not_the_configurations_fault() {
        let own = flags("");
        for (bytes, text) in [
            (&[][..], "the cluster has not recorded its critical flags yet"),
            (
                &[9, 0, 0],
                "the record of critical flags has an unknown version: found 9, expected 1",
            ),
            (&[1, 1], "the record of critical flags is damaged: it ends too early"),
        ] {
            let error = against(&own, bytes).unwrap_err();
            assert_eq!(error.to_string(), text);
            assert!(!error.is_configuration() && error.fix().is_some(), "{error}");
        }
    }

    #[test]
    fn bootstrap_records_flags_that_a_restart_matches() {
        let own = flags("disable: [servicelb, traefik]\ncluster-domain: k8s.local\n");
        let (record, _proof) = own.found(UNIX_EPOCH, "pi-1");

        assert!(against(&own, &record.encode()).is_ok());
    }

    #[test]
    fn member_starts_with_what_the_cluster_had_before_a_change_and_a_joiner_does_not() {
        let mut changed = ClusterFlags::decode(&record("")).unwrap();
        let value = crate::critical_flags::FlagValue::Set(["traefik".to_owned()].into());
        changed.change(Flag::Disable, value, UNIX_EPOCH + Duration::from_secs(9), "pi-2");
        let changed: Bytes = changed.encode().into();

        assert_eq!(start(&flags("disable: traefik\n"), &changed), Ok(None));
        assert!(start(&flags(""), &changed).unwrap().is_some());
        assert!(start(&flags("disable: servicelb\n"), &changed).is_err());
        assert!(against(&flags(""), &changed).is_err());
        assert!(admission(&changed, &record("")).is_err());
    }

    #[test]
    fn leader_names_all_flags_in_which_a_joiner_differs_and_sends_its_record() {
        let ours = record("disable: traefik\n");
        let joiner = record("cluster-domain: k8s.local\n");

        assert!(admission(&ours, &ours).is_ok());
        let Err(NotAdmitted::Rejected(response)) = admission(&ours, &joiner) else { panic!() };
        assert_eq!(response.result(), Answer::FlagsDiffer);
        assert_eq!(response.detail, "cluster-domain, disable");
        assert_eq!(response.flags, ours);
    }

    #[test]
    fn leader_without_a_record_postpones_admission() {
        let Err(NotAdmitted::Rejected(response)) = admission(&Bytes::new(), &record("")) else {
            panic!()
        };
        assert_eq!(response.result(), Answer::Later);
        assert!(matches!(admission(&record(""), &[7]), Err(NotAdmitted::Malformed(_))));
        assert!(matches!(
            admission(&Bytes::from_static(&[7]), &record("")),
            Err(NotAdmitted::Damaged(_))
        ));
    }
}
