//! Records the hardware ids of the SD card and the board, and detects that the data has moved to
//! other hardware.
//!
//! The ids inform the operator, and reveal a copy that was given another name. Apart from that,
//! the peers' records decide whether this node may start ([`start_check`](crate::start_check)),
//! which also works on hardware without serial numbers. A card in another board is the same node,
//! and a copy may replace a dead card. But only the hardware ids show which of two cards is the
//! copy, so a change is logged at every start, before the two can meet, until this node has
//! rejoined the cluster.
//!
//! [`hardware`] reads the ids from `/sys` and `/proc`.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file;
use k3s_server_base::env::small_file;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::hardware;

/// The name of the file in the data directory that holds the hardware ids.
const FILE: &str = "bearer";

/// The serial numbers of the card and the board that a node runs on. Unavailable ones are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardwareId {
    /// The card's name and serial number, or a disk's own identifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    card: Option<String>,
    /// The board's serial number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    board: Option<String>,
}

/// The way in which a node's data moved to other hardware.
#[derive(Clone, Debug, PartialEq, Eq)]
enum HardwareChange {
    /// The data was copied to another card.
    DataCopied { from: String, to: String },
    /// The card was put into another board.
    CardMoved { from: String, to: String },
}

impl HardwareId {
    /// Reads the ids of the board and of the card that holds `directory`. `root` is `/` except in
    /// tests.
    pub fn of(root: &Path, directory: &Path) -> Self {
        let name = |card: hardware::Card| match (card.name, card.identity) {
            (Some(name), Some(number)) => Some(format!("{name} {number}")),
            (name, number) => number.or(name),
        };
        Self { card: hardware::card(root, directory).and_then(name), board: hardware::serial(root) }
    }

    /// Logs a message if the data was on other hardware when this node last took part in the
    /// cluster.
    pub fn log_if_moved(&self, env: &Env, directory: &Path) {
        let before = Self::load(env, directory).unwrap_or_default();
        match before.change_to(self) {
            Some(HardwareChange::DataCopied { from, to }) => announce!(
                EventId::CardCopied,
                { fields::PATH } = %directory.display(),
                "this server's data is a copy: it was on the card {from} and is now on the card \
                 {to}"
            ),
            Some(HardwareChange::CardMoved { from, to }) => {
                tracing::info!(
                    "this server's card was moved from the board {from} to the board {to}"
                );
            }
            None => {}
        }
    }

    /// Returns whether the data was last used in another board, or `None` without serial numbers.
    pub fn is_other_board(&self, env: &Env, directory: &Path) -> Option<bool> {
        Some(Self::load(env, directory)?.board? != *self.board.as_ref()?)
    }

    /// Writes the hardware ids to the data directory if they have changed. A failure is only
    /// logged, because a start works without the file.
    pub async fn store(&self, env: &Env, directory: &Path) {
        if let Err(error) = self.try_store(env, directory).await {
            tracing::info!("{}: {error}", directory.join(FILE).display());
        }
    }

    async fn try_store(&self, env: &Env, directory: &Path) -> io::Result<()> {
        if Self::load(env, directory).unwrap_or_default() == *self {
            return Ok(());
        }
        let text = serde_json::to_vec(self)?;
        small_file::replace(env, &directory.join(FILE), &text).await
    }

    fn load(env: &Env, directory: &Path) -> Option<Self> {
        kept_file::read(&*env.disk, &directory.join(FILE), kept_file::json).hint()
    }

    fn change_to(&self, now: &Self) -> Option<HardwareChange> {
        let both = |from: &Option<String>, to: &Option<String>| {
            from.clone().zip(to.clone()).filter(|(from, to)| from != to)
        };
        let copied =
            both(&self.card, &now.card).map(|(from, to)| HardwareChange::DataCopied { from, to });
        copied.or_else(|| {
            both(&self.board, &now.board).map(|(from, to)| HardwareChange::CardMoved { from, to })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::disk::DiskOperation;
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};

    fn hardware_id(card: &str, board: &str) -> HardwareId {
        let known = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        HardwareId { card: known(card), board: known(board) }
    }

    #[test]
    fn copied_data_is_distinguished_from_a_moved_card() {
        let copied =
            || Some(HardwareChange::DataCopied { from: "a".to_owned(), to: "b".to_owned() });
        let card_moved =
            || Some(HardwareChange::CardMoved { from: "1".to_owned(), to: "2".to_owned() });
        for (before, now, expected) in [
            (("a", "1"), ("a", "1"), None),
            (("a", "1"), ("a", "2"), card_moved()),
            (("a", "1"), ("b", "1"), copied()),
            (("a", "1"), ("b", "2"), copied()),
            // An unknown id does not count as a change.
            (("", ""), ("a", "1"), None),
            (("a", "1"), ("", ""), None),
            (("a", ""), ("b", "1"), copied()),
            (("", "1"), ("a", "2"), card_moved()),
        ] {
            let found = hardware_id(before.0, before.1).change_to(&hardware_id(now.0, now.1));
            assert_eq!(found, expected, "{before:?} {now:?}");
        }
    }

    #[test]
    fn ids_are_written_only_on_change_and_a_damaged_file_is_ignored() {
        let dir = Path::new("/db");
        let disk = FaultDisk::with_dir(dir);
        let env = testkit::env(&disk, &ManualClock::new(), 1);
        let load = || HardwareId::load(&env, dir);
        testkit::wait(HardwareId::default().store(&env, dir));
        assert_eq!(load(), None, "no file is written if no id is known");

        let first = hardware_id("SC32G 0353", "10000000");
        testkit::wait(first.store(&env, dir));
        assert_eq!(load(), Some(first.clone()));
        let written =
            || disk.operations(|kind| matches!(kind, DiskOperation::Write | DiskOperation::Sync));
        let before = written();
        testkit::wait(first.store(&env, dir));
        assert_eq!(written(), before, "a start writes nothing if the ids are unchanged");

        testkit::wait(small_file::replace(&env, &dir.join(FILE), b"{")).unwrap();
        assert_eq!(load(), None);
    }
}
