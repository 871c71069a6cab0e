//! Takes a member's edited critical flags into the cluster's record, while K3s has stored nothing
//! that depends on them.
//!
//! The first start records the flags before K3s has tried them. If K3s exits with them, the
//! operator edits the file of any member and restarts it. The other members then have outdated
//! values, as after `flags set`, and their K3s gets the new ones.
//!
//! # Invariants
//!
//! - A member that still has an outdated value does not undo a correction. Only the member whose
//!   file made the correction can return to an earlier value.
//! - Networks that would prevent a bootstrap are never recorded.

use std::time::SystemTime;

use super::compare::{ClusterFlags, CriticalFlags};
use super::flag::Flag;
use super::value::FlagValue;

/// The data that K3s, or any other client, has stored in the datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredData {
    Nothing,
    /// Only K3s' CAs and keys, which it stores before it validates most of its settings.
    Credentials,
    Objects,
}

impl StoredData {
    const fn depends_on(self, flag: Flag) -> bool {
        match self {
            Self::Nothing => false,
            Self::Credentials => {
                matches!(flag, Flag::SecretsEncryption | Flag::SecretsEncryptionProvider)
            }
            Self::Objects => true,
        }
    }
}

/// A record that has taken over a member's edited flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Correction {
    /// The new record.
    pub record: ClusterFlags,
    /// Each corrected flag, with its previous and its new value.
    pub changes: Vec<(Flag, FlagValue, FlagValue)>,
}

/// Returns the correction that a start with these flags makes. Returns `None` if no flag was
/// edited, or if the stored data depends on one that was.
pub fn correction(
    own: &CriticalFlags,
    record: &[u8],
    stored: StoredData,
    now: SystemTime,
) -> Option<Correction> {
    let mut record = ClusterFlags::decode(record).ok()?;
    // A file with invalid networks has no author, so nothing of it is recorded.
    let author = own.author.as_deref()?;

    let mut changes = Vec::new();
    for flag in Flag::ALL {
        let Some(old) = record.value(flag) else { continue };
        let Some(new) = own.value(flag) else { continue };
        let is_author = record.recorded(flag).is_some_and(|recorded| recorded.set_by == author);
        let is_outdated = !is_author && record.had(flag, new);
        if old == *new || is_outdated {
            continue;
        }

        if stored.depends_on(flag) {
            return None;
        }
        changes.push((flag, old, new.clone()));
    }
    if changes.is_empty() {
        return None;
    }

    for (flag, _, new) in &changes {
        record.change(*flag, new.clone(), now, author);
    }
    Some(Correction { record, changes })
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::super::matching;
    use super::super::tests::flags;
    use super::*;

    fn record(text: &str) -> Vec<u8> {
        flags(text).found(UNIX_EPOCH, "pi-1").0.encode()
    }

    fn corrected(record: &[u8], text: &str, stored: StoredData) -> Option<Vec<u8>> {
        correction(&flags(text), record, stored, UNIX_EPOCH).map(|it| it.record.encode())
    }

    #[test]
    fn flag_is_corrected_unless_stored_data_depends_on_it() {
        use StoredData::{Credentials, Nothing, Objects};
        for (text, stored, is_corrected) in [
            ("", Nothing, false),
            ("service-cidr: 10.99.0.0/16", Credentials, true),
            ("service-cidr: 10.99.0.0/16", Objects, false),
            ("secrets-encryption: true", Nothing, true),
            ("secrets-encryption: true\ndisable: traefik", Credentials, false),
            ("cluster-cidr: 10.42.0.0/16,fd00:42::/56", Nothing, false),
        ] {
            let new = corrected(&record(""), text, stored);
            assert_eq!(new.is_some(), is_corrected, "{text} {stored:?}");
            assert!(new.is_none_or(|new| matching::against(&flags(text), &new).is_ok()), "{text}");
        }
    }

    #[test]
    fn only_the_author_of_a_correction_can_undo_it() {
        let new =
            corrected(&record(""), "service-cidr: 10.99.0.0/16", StoredData::Nothing).unwrap();

        assert_eq!(corrected(&new, "node-name: pi-2", StoredData::Nothing), None);
        assert!(matching::start(&flags("node-name: pi-2"), &new).unwrap().is_some());
        let undone = corrected(&new, "", StoredData::Nothing).unwrap();
        assert!(matching::against(&flags(""), &undone).is_ok());
    }

    #[test]
    fn unchanged_file_does_not_undo_flags_set() {
        let record = ClusterFlags::decode(&record("")).unwrap();
        let set = super::super::change(&record, "disable", "traefik", UNIX_EPOCH, "pi-1").unwrap();

        assert_eq!(corrected(&set.record.encode(), "", StoredData::Nothing), None);
    }
}
