//! Determines from which release of K3s the operator has gone back. It does no I/O.
//!
//! A release is *withdrawn* while a card that has had it has an earlier patch release. That covers
//! every way of replacing the binary, and ends when the release is installed again.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use k3s_server_k3s::release::K3sVersion;

/// The releases that one card has had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct K3sHistory {
    /// The newest release of each minor version.
    newest: BTreeSet<K3sVersion>,
}

impl K3sHistory {
    /// Records a release that the board has kept. One that a failed step rolls back must not be
    /// recorded, because that is not the operator's decision.
    pub fn note(&mut self, version: K3sVersion) {
        if self.withdrawn(version).is_none() {
            self.newest.retain(|known| !known.has_minor_of(version));
            self.newest.insert(version);
        }
    }

    /// Returns the newest release from which the board has gone back to `installed`.
    pub fn withdrawn(&self, installed: K3sVersion) -> Option<K3sVersion> {
        self.newest.iter().copied().find(|it| it.has_minor_of(installed) && *it > installed)
    }
}

/// Returns whether a withdrawal keeps `release` from being installed automatically. It includes the
/// earlier patch releases, which the operator has passed over on the way back.
pub fn excludes(withdrawn: Option<K3sVersion>, release: K3sVersion) -> bool {
    withdrawn.is_some_and(|withdrawn| withdrawn.has_minor_of(release) && release <= withdrawn)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> K3sVersion {
        format!("1.{text}+k3s1").parse().unwrap()
    }

    #[test]
    fn release_is_withdrawn_until_it_or_a_later_one_is_installed() {
        for (releases, expected) in [
            ("36.3 36.4", None),
            ("36.4 36.3", Some("36.4")),
            ("36.5 36.4 36.3", Some("36.5")),
            ("36.5 36.3 36.4", Some("36.5")),
            ("36.4 36.3 36.4", None),
            ("36.4 36.3 36.5", None),
            ("36.4 36.3 37.0", None),
            ("36.3 37.0 36.3", None),
            ("36.4 36.3 37.0 36.3", Some("36.4")),
        ] {
            let mut history = K3sHistory::default();
            let mut withdrawn = None;
            for installed in releases.split(' ').map(version) {
                history.note(installed);
                withdrawn = history.withdrawn(installed);
            }
            assert_eq!(withdrawn, expected.map(version), "{releases}");
        }
    }

    #[test]
    fn stored_form_never_changes() {
        let mut history = K3sHistory::default();
        history.note(version("36.4"));
        assert_eq!(serde_json::to_string(&history).unwrap(), r#"{"newest":["v1.36.4+k3s1"]}"#);
    }
}
